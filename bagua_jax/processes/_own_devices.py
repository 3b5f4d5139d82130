"""Make CPU devices that ``jax.devices()`` does not list, with a gloo of their own.

No collective of a user's program shares a channel with them. The processes meet through
JAX's coordinator, so only gloo opens a port, and no second heartbeat can expire.
"""

import itertools
import json
import math
import os
import socket
import time
from typing import Any

import jax

from bagua_jax._internal import warning
from bagua_jax._internal.patches import cpu_backend
from bagua_jax.processes import addresses, coordinator

_SILENT_SECONDS = 60  # of waiting for other processes
_meetings = itertools.count()
_alone: dict[int, list] = {}  # devices by their number
_joined: dict[tuple[Any, int], list] = {}  # by the store, and their number per process


def of_this_process(count: int) -> list:
    """Return devices for a mesh that has no other process."""
    if count not in _alone:
        _alone[count] = _client(count, node_id=jax.process_index()).devices()
    return _alone[count]


def of_all_processes(count: int) -> list:
    """Return ``count`` devices of each process; every process must call it.

    Raises:
        ValueError: in every process, if one has no private address that others reach.
    """
    store, _ = coordinator.store()
    if store is None:
        raise ValueError(
            "the processes must be joined. Call bagua_jax.processes.start or "
            "jax.distributed.initialize before the first use of JAX."
        )
    if (store, count) not in _joined:
        _joined[store, count] = _join(store, count)
    return _joined[store, count]


def meet(value: Any = None) -> list:
    """Wait for all processes, however late they are, and return each one's value."""
    store, folder = coordinator.store()[0], f"bagua_jax/meeting/{next(_meetings)}/"
    store.key_value_set(f"{folder}{jax.process_index()}", json.dumps(value))
    began, patience = time.monotonic(), _SILENT_SECONDS
    keys = [f"{folder}{k}" for k in range(jax.process_count())]
    while len(found := dict(store.key_value_dir_get(folder))) < len(keys):
        if (waited := time.monotonic() - began) > patience:
            late, patience = [k for k, x in enumerate(keys) if x not in found], math.inf
            warning.warn(
                "every process must call local_training with background=True, or make "
                f"its Rounds. This one is still waiting for the processes {late}."
            )
        time.sleep(min(1.0, 0.002 + waited / 10))  # Ctrl-C would not end a barrier
    return [json.loads(found[key]) for key in keys]


def _join(store: Any, count: int) -> list:
    # Gloo names a group in the store by its device ids, so no id is used twice.
    earlier = [d for (s, _), own in _joined.items() if s is store for d in own]
    ids = [d.local_hardware_id for d in earlier if d in d.client.local_devices()]
    used = (
        1 + max(ids) if ids else cpu_backend.first_device().client.local_device_count()
    )
    hosts, used = zip(*meet([socket.gethostname(), used]), strict=True)
    address, first = _address(len(set(hosts))), max(used)
    with coordinator.without_cpu_topology(meet):
        client = _client(first + count, address, node_id=jax.process_index())
    devices = sorted(client.devices(), key=lambda device: device.id)
    groups = itertools.groupby(devices, lambda device: device.process_index)
    return [device for _, own in groups for device in list(own)[first:]]


def _address(hosts: int) -> str:
    address, problem = "", ""
    try:
        address = addresses.listening(hosts, coordinator.address())
    except ValueError as error:
        problem = str(error).removeprefix("processes.start: ")
    for k, said in enumerate(meet(problem)):
        if said:
            raise ValueError(f"in process {k}, {said}")
    return address


def _client(count: int, address: str = "", *, node_id: int) -> Any:
    # With fewer than two threads per device, collectives can deadlock on CPUs.
    name = "PJRT_NPROC" if "PJRT_NPROC" in os.environ else "NPROC"  # as XLA chooses
    given = os.environ.get(name)
    usual = int(given) if given and given.isdigit() else os.cpu_count() or 1
    os.environ[name] = str(max(usual, 2 * count))
    try:
        return coordinator.cpu_client(count, node_id, address)
    finally:
        del os.environ[name]
        os.environ.update({} if given is None else {name: given})
