"""Specs of arrays, and moves of arrays to the workers' mesh."""

import contextlib
import math
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import processes, resizing
from bagua_jax.training._local.arrays import transfers, trees
from bagua_jax.training._per_worker import meshes


def axes_in(entry: Any) -> tuple[str, ...]:
    """Return the mesh axes in one entry of a spec."""
    if entry is None or entry is P.UNCONSTRAINED:
        return ()
    return (entry,) if isinstance(entry, str) else tuple(entry)


def only(spec: P, axes: Collection[str]) -> P:
    """Remove all other mesh axes from a spec."""

    def keep(entry):
        if entry is P.UNCONSTRAINED:
            return entry
        return tuple(axis for axis in axes_in(entry) if axis in axes) or None

    return P(*map(keep, spec))


def dimension_of(spec: P, axis: str) -> int | None:
    """Return the dimension that a spec shards over an axis."""
    return next((d for d, entry in enumerate(spec) if axis in axes_in(entry)), None)


def blocks_before(entry: Any, axis: str, sizes: Mapping[str, int]) -> int:
    """Count the blocks into which the axes before ``axis`` cut a dimension."""
    axes = axes_in(entry)
    return math.prod(sizes[a] for a in axes[: axes.index(axis)])


def spec_of(x: Any) -> P:
    """Return the spec of an array; ``P()`` if it is not on a mesh."""
    sharding = getattr(x, "sharding", None)
    return sharding.spec if isinstance(sharding, NamedSharding) else P()


def named(mesh: Any, spec: P) -> NamedSharding | None:
    """Return a sharding, or ``None`` for simulated workers, who have no mesh."""
    return None if mesh is None else NamedSharding(mesh, spec)


def split(x: jax.Array, d: int, blocks: int, n: int) -> jax.Array:
    """Return [n, ...]: dimension d is blocks x n x rest, and n moves to the front."""
    before, after, rest = x.shape[:d], x.shape[d + 1 :], x.shape[d] // (blocks * n)
    x = jnp.moveaxis(x.reshape(*before, blocks, n, rest, *after), d + 1, 0)
    return x.reshape(n, *before, blocks * rest, *after)


def join(x: jax.Array, d: int, blocks: int) -> jax.Array:
    """Undo :func:`split`."""
    n, before, size, after = (
        len(x),
        x.shape[1 : d + 1],
        x.shape[d + 1],
        x.shape[d + 2 :],
    )
    x = jnp.moveaxis(x.reshape(n, *before, blocks, size // blocks, *after), 0, d + 1)
    return x.reshape(*before, n * size, *after)


def context(mesh: Any) -> contextlib.AbstractContextManager:
    """Trace and run on the workers' mesh, whichever mesh the caller has set."""
    if isinstance(mesh, AbstractMesh):
        return meshes.tracing_on(mesh)
    return jax.set_mesh(mesh)


class AnyRows(np.ndarray):
    """Stands for a ``jax.ShapeDtypeStruct`` whose rows a checkpoint need not have.

    Orbax compares no shapes if it restores into a NumPy array. This one has no memory.
    """

    sharding: Any = None

    @classmethod
    def like(cls, t: jax.ShapeDtypeStruct) -> "AnyRows":
        """Return one with the shape, dtype and sharding of a type."""
        new = np.broadcast_to(np.zeros((), t.dtype), t.shape).view(cls)
        new.sharding = t.sharding
        return new


def _is_type(x: Any) -> bool:
    # An array that is computed from AnyRows has that class, but values and no sharding.
    has_no_values = isinstance(x, AnyRows) and x.sharding is not None
    return has_no_values or isinstance(x, jax.ShapeDtypeStruct)


def put(x: Any, sharding: Any) -> Any:
    """Give an array a sharding; with ``None``, take it off any mesh.

    An array that is in this process only must be equal in all processes. A check here
    would make the workers wait for each other; :mod:`.equal_arrays` checks once.
    """
    now = getattr(x, "sharding", None)
    if _is_type(x):
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
    if sharding is None:
        with context(None):
            return fetch(x) if isinstance(now, NamedSharding) else x
    if now == sharding:
        return x
    if not isinstance(sharding.mesh, Mesh):
        return put(jax.ShapeDtypeStruct(jnp.shape(x), jnp.result_type(x)), sharding)
    if _is_elsewhere(now, sharding.mesh):  # such as a state of the other `background`
        return put(copy(x, sharding.mesh), sharding)
    if sharding.is_fully_addressable or not getattr(x, "is_fully_addressable", True):
        return jax.device_put(x, sharding)
    x = jnp.asarray(x)
    return resizing.spread(x, jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding))


def copy(x: jax.Array, mesh: Mesh) -> jax.Array:
    """Copy an array to a mesh with the same shards in each process.

    No process waits for another one, and none waits for an accelerator.
    """
    now: Any = x.sharding
    sharding = NamedSharding(mesh, now.spec)
    if is_on_cpus(mesh) and not is_on_cpus(now.mesh):
        with context(mesh):
            return transfers.download(x, sharding)
    return transfers.copy(x, sharding)


def reshard(x: jax.Array, mesh: Mesh, spec: P) -> jax.Array:
    """Give an array another spec, on a mesh of the same devices.

    ``jax.device_put`` could take it through the host.
    """
    sharding = NamedSharding(mesh, spec)
    if x.sharding.is_equivalent_to(sharding, x.ndim):
        return put(x, sharding)
    with context(mesh):
        x = filled(put(x, named(mesh, spec_of(x))), x.shape, x.dtype, sharding)
    # Two programs in flight can deadlock on CPUs.
    return x.block_until_ready() if is_on_cpus(mesh) else x


def filled(x: Any, shape: tuple[int, ...], dtype: Any, sharding: Any) -> Any:
    """Copy an array or its type, or broadcast it to all workers."""
    if isinstance(x, jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct(shape, dtype, sharding=sharding)
    return _filled(x, shape, dtype, sharding)


@jax.jit(static_argnums=(1, 2, 3))
def _filled(x: Any, shape: tuple[int, ...], dtype: Any, sharding: Any) -> jax.Array:
    x = jnp.broadcast_to(jnp.array(x, dtype), shape)
    return x if sharding is None else jax.lax.with_sharding_constraint(x, sharding)


def is_on_cpus(mesh: Any) -> bool:
    """Return whether a mesh has devices, and these are CPUs."""
    return isinstance(mesh, Mesh) and mesh.devices.flat[0].platform == "cpu"


def _is_elsewhere(sharding: Any, mesh: Mesh) -> bool:
    """Return whether a sharding is on other devices of the same processes."""
    old = getattr(sharding, "mesh", None)
    if not isinstance(old, Mesh):
        return False
    before, after = ([d.process_index for d in m.devices.flat] for m in (old, mesh))
    is_other = set(old.devices.flat) != set(mesh.devices.flat)
    return is_other and before == after and old.shape == mesh.shape


def fetch(x: Any) -> Any:
    """Copy a whole array to this process."""
    if not isinstance(x, jax.Array):
        return np.asarray(x)
    if trees.is_key(x):
        kind = jax.random.key_impl(x)
        return jax.random.wrap_key_data(fetch(jax.random.key_data(x)), impl=kind)
    return np.asarray(x if x.is_fully_addressable else processes.fetch(x))
