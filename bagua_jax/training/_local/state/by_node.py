"""Keep the algorithm's state once for a node whose devices have equal parameters.

An algorithm that names both axes of a hierarchy has a row of state for each device. On
a host, these rows would all be in one memory. So there it runs as if a node had one
device, and the node's k devices get two new axes::

    (node, local: k)  ->  (node, local: 1, PARTS: m, COPIES: k / m)

Parameters are sharded over ``PARTS``, as under FSDP. The host leaves out ``COPIES``.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

from bagua_jax.training._local.arrays import placing
from bagua_jax.training._per_worker import meshes
from bagua_jax.training.workers import Workers

PARTS, COPIES = "parts of a node", "copies in a node"
_MOST_REPEATED = 0.05  # of the model, in leaves that each part holds and sends whole


def choices(types: Sequence[Any], specs: Sequence[P], workers: Workers) -> list[int]:
    """Return the numbers of parts that suit these parameters, the largest first."""
    mesh: Any = workers.mesh
    k, total = workers.shape[1], sum(t.size for t in types)

    def suits(m):
        pairs = zip(types, specs, strict=True)
        whole = sum(t.size for t, s in pairs if sharded(t.shape, s, mesh, m) == s)
        return (m - 1) * whole <= _MOST_REPEATED * total and _is_local(workers, m)

    return [m for m in range(k, 0, -1) if k % m == 0 and suits(m)]


def sharded(shape: tuple[int, ...], spec: P, mesh: Any, parts: int) -> P:
    """Cut the last dimension that divides; never the first, which may count layers."""
    entries = [*spec, *[None] * (len(shape) - len(spec))]
    for d in reversed(range(1, len(shape)) if parts > 1 else ()):
        axes = placing.axes_in(entries[d])
        if shape[d] % (parts * math.prod(mesh.shape[a] for a in axes)) == 0:
            return P(*entries[:d], (*axes, PARTS), *entries[d + 1 :])
    return spec


def whole(spec: P) -> P:
    """Undo :func:`sharded`."""
    return placing.only(spec, {a for x in spec for a in placing.axes_in(x)} - {PARTS})


def divided(mesh: Any, local: str, parts: int, *, has_copies: bool) -> Any:
    """Return a mesh with the new axes; without copies, ``COPIES`` has the size 1."""
    names, sizes = list(mesh.axis_names), list(mesh.axis_sizes)
    at = names.index(local)
    names[at : at + 1] = local, PARTS, COPIES
    sizes[at : at + 1] = 1, parts, sizes[at] // parts
    kept = range(sizes[at + 2] if has_copies else 1)
    if isinstance(mesh, Mesh):
        devices = np.take(mesh.devices.reshape(sizes), kept, at + 2)
        return Mesh(devices, tuple(names), (AxisType.Auto,) * len(names))
    sizes[at + 2] = len(kept)
    return meshes.abstract_mesh(tuple(sizes), tuple(names))


def _is_local(workers: Workers, parts: int) -> bool:
    """Return whether all copies of a part are in one process, as their host is."""
    if not isinstance(workers.mesh, Mesh):
        return True
    mesh = divided(workers.mesh, workers.axes[1], parts, has_copies=True)
    groups = meshes.device_groups(mesh, (COPIES,)).T
    return all(len({d.process_index for d in group}) == 1 for group in groups)
