"""Make the CPU devices that hold the algorithm's state, one for each device."""

import collections
import functools
import itertools
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import warning
from bagua_jax._internal.patches import cpu_backend
from bagua_jax.primitives import collectives
from bagua_jax.processes import _leaving, _own_devices, joining
from bagua_jax.training._local.arrays import placing, transfers
from bagua_jax.training.workers import Workers

ZERO = np.float32(0)
_connected: set[Mesh] = set()


def mesh_for(workers: Workers) -> Any:
    """Return a mesh like the workers', of CPU devices that no other program uses.

    Abstract workers keep their mesh, and simulated ones have none. Every process of the
    mesh must call it.

    Raises:
        ValueError: if JAX has no CPU backend, or a process has no address for gloo.
    """
    mesh = workers.mesh
    if not isinstance(mesh, Mesh):
        return mesh
    owners = [device.process_index for device in mesh.devices.flat]
    if mesh.is_multi_process:
        _leaving.end_together(len(set(owners)) == jax.process_count())
        joining.warn_of_short_heartbeat()
    free = collections.defaultdict(list)
    try:
        for cpu in _cpus(mesh, collections.Counter(owners)):
            free[cpu.process_index].append(cpu)
    except ValueError as error:
        raise ValueError(f"local_training: with background=True, {error}") from None
    grid = np.array([free[owner].pop(0) for owner in owners])
    host = Mesh(grid.reshape(mesh.devices.shape), mesh.axis_names, mesh.axis_types)
    if len(set(owners)) == jax.process_count() > 1 and mesh not in _connected:
        _connect(mesh, host)
        _connected.add(mesh)
    return host


def handshake(host: Mesh) -> jax.Array:
    """Start a program that ends when all processes have started it.

    Gloo connects a group of devices in its first collective, and waits only 30 s for
    that. Later programs of the host begin after this one, and so at the same time.
    """
    with placing.context(host):
        return _sums_over(host, (host.axis_names,))(ZERO)


def _cpus(mesh: Mesh, counts: collections.Counter) -> list:
    cpus = cpu_backend.devices()
    count = max(counts.values())
    if set(counts) == {jax.process_index()}:
        return _own_devices.of_this_process(count)
    if len(counts) == jax.process_count():
        return _own_devices.of_all_processes(count)
    # Only all processes together can make new devices.
    spare = [cpu for cpu in cpus if cpu not in set(mesh.devices.flat)]
    if not counts <= collections.Counter(cpu.process_index for cpu in spare):
        raise ValueError(
            "a mesh of only some processes needs a spare CPU device for each device. "
            "Pass spare_devices=True to processes.start, and leave the second half of "
            "each process's CPU devices out of the mesh."
        )
    warning.warn(
        "local_training: the mesh has only some of the processes, so the exchange uses "
        "spare devices of jax.devices('cpu'). Call jax.block_until_ready(state) before "
        "your own collectives on these."
    )
    return spare


def _connect(mesh: Mesh, host: Mesh) -> None:
    """Connect gloo's groups now, because local steps let the processes drift apart."""
    names = mesh.axis_names
    sizes = range(1, len(names) + 1)
    groups = tuple(g for k in sizes for g in itertools.combinations(names, k))
    _own_devices.meet()
    with jax.transfer_guard("allow"):
        handshake(host).block_until_ready()
        if placing.is_on_cpus(mesh):
            with placing.context(mesh):
                _sums_over(mesh, groups)(ZERO).block_until_ready()
            with placing.context(None):
                multihost_utils.sync_global_devices("local_training")


@functools.cache
def _sums_over(mesh: Mesh, groups: tuple[tuple[str, ...], ...]) -> Any:
    def on_device(zero):
        x = transfers.receipt(zero)
        for axes in groups:
            x = collectives.total(x, axes)
        return x

    specs: Any = {"in_specs": P(), "out_specs": P()}
    return jax.jit(jax.shard_map(on_device, mesh=mesh, check_vma=False, **specs))
