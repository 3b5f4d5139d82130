"""Choose the addresses on which the collectives of a process listen.

JAX opens gloo for its CPU backend on every platform, and NCCL for GPUs. Both do so when
they are first used, so call these functions before JAX starts a backend.
"""

import contextlib
import os
import socket

import jax

from bagua_jax._internal.patches import gloo_address
from bagua_jax.processes import _nccl, addresses, coordinator, devices, facts


def choose_alone() -> None:
    """Choose for a command whose collectives stay inside of its process."""
    if devices.may_use_gpus() and not jax.distributed.is_initialized():
        _nccl.stay_on_this_host()


def choose_together() -> str:
    """Choose in all processes that have just joined; every process must call it.

    Returns:
        Why the first process without a usable address has none, equal in all processes;
        empty if all have one.
    """
    meeting = coordinator.address()
    name = socket.gethostname()
    route = ""
    with contextlib.suppress(OSError):
        route = addresses.route_to(meeting)
    hosts = len(set(facts.gather("hosts", f"{name} {route}")))
    problem = ""
    try:
        listen_on(_own_address(meeting, hosts, route), is_one_host=hosts == 1)
    except ValueError as error:
        problem = f"on host {name}, {str(error).removeprefix('processes.start: ')}"
    return next(filter(None, facts.gather("addresses", problem)), "")


def listen_on(address: str, *, is_one_host: bool) -> None:
    """Give gloo a private address of this host, and keep NCCL off public ones.

    Raises:
        ValueError: if NCCL would listen on a public address.
    """
    gloo_address.listen_on(address)
    if devices.may_use_gpus():
        _nccl.keep_private(address, is_one_host=is_one_host)


def _own_address(meeting: str, hosts: int, route: str) -> str:
    """Return gloo's address. A host's name must be usable only if CPUs train."""
    try:
        return addresses.listening(1 if addresses.loopback(meeting) else hosts, meeting)
    except ValueError:
        is_gloo = jax.config.values["jax_cpu_collectives_implementation"] == "gloo"
        if (devices.are_cpus() and is_gloo) or os.environ.get(addresses.INTERFACE):
            raise
    return route if route and addresses.is_private(route) else "127.0.0.1"
