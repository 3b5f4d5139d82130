"""Read the arrays of a tree on the host, and take means over the workers."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from bagua_jax.training._local.arrays import objects

Path = tuple[Any, ...]
Containers = tuple[type, ...]
Floats = dict[Path, np.ndarray]


class Mean(NamedTuple):
    """An array that may have a value on each worker."""

    value: np.ndarray  # the mean over the workers
    spread: np.ndarray | None = None  # the largest distance from it; None if all agree

    @classmethod
    def of(cls, rows: np.ndarray) -> "Mean":
        """Average [workers, ...]."""
        if has_equal_rows(rows):
            return cls(rows[0, ...].copy())
        with np.errstate(invalid="ignore"):  # infinities of both signs give NaN
            mean = rows.mean(0, dtype=np.float64)
        spread = np.zeros(mean.shape)
        for row in rows:
            spread = np.maximum(spread, np.abs(finite(row) - finite(mean)))
        return cls(np.asarray(mean).astype(rows.dtype), spread)


def is_float(x: Any) -> bool:
    """Return whether a leaf is a real or complex floating-point array or number."""
    return isinstance(x, jax.Array | jax.Ref | np.ndarray | np.floating | float) and (
        jnp.issubdtype(getattr(x, "dtype", float), jnp.inexact)
    )


def is_discrete(x: Any) -> bool:
    """Return whether a leaf holds integers, booleans or random keys."""
    if not isinstance(x, jax.Array | jax.Ref | np.ndarray | np.generic):
        return isinstance(x, int)
    kinds = jnp.integer, jnp.bool_, jax.dtypes.prng_key
    return any(jnp.issubdtype(x.dtype, kind) for kind in kinds)


def is_key(x: Any) -> bool:
    """Return whether a leaf holds typed keys, or has the type of raw ones."""
    is_raw = getattr(x, "dtype", None) == np.uint32 and x.shape[-1:] in ((2,), (4,))
    return is_raw or _is_typed_key(x)


def finite(x: np.ndarray) -> np.ndarray:
    """Convert to float64, with 0 instead of NaN and infinity."""
    x = np.asarray(x, np.float64)
    return np.where(np.isfinite(x), x, 0.0)


def wide(x: np.ndarray) -> np.ndarray:
    """Convert to float64, or to complex numbers of two of them."""
    return x.astype(np.complex128 if np.iscomplexobj(x) else np.float64)


def has_equal_rows(x: np.ndarray) -> bool:
    """Return whether all rows have the bits of the first."""
    first = x[:1].tobytes()
    return all(x[k : k + 1].tobytes() == first for k in range(1, len(x)))


def leaves(tree: Any) -> dict[Path, Any]:
    """List the leaves of a tree by path; an NNX object has those of its state."""
    return dict(jax.tree.leaves_with_path(objects.view_of(tree).tree(tree)))


def containers(tree: Any) -> dict[Path, Containers]:
    """List the types of the nodes above each of :func:`leaves`, the outermost first."""

    def above(structure: Any) -> list[Containers]:
        if (node := structure.node_data()) is None:
            return [()]
        return [(node[0], *x) for child in structure.children() for x in above(child)]

    def label(path: Path) -> str:  # the state of an NNX object has only dicts
        return jax.tree_util.keystr(path, simple=True, separator="/")

    found, structure = jax.tree.flatten_with_path(tree)
    types = {label(k): x for (k, _), x in zip(found, above(structure), strict=True)}
    return {k: types.get(label(k), ()) for k in leaves(tree)}


def changed(tree: Any, change: Callable[[Any], Any]) -> Any:
    """Map over the leaves; NNX objects are new ones, and keep what they share."""
    view = objects.view_of(tree)
    return view.state(jax.tree.map(change, view.tree(tree)))


def copied(tree: Any) -> Any:
    """Return a copy that a step may donate, or change in place."""

    def copy(x: Any) -> Any:
        if isinstance(x, jax.Ref):
            return jax.new_ref(x[...])
        if isinstance(x, jax.Array):
            return jnp.copy(x)
        return x.copy() if isinstance(x, np.ndarray) else x

    return changed(tree, copy)


def on_host(x: Any) -> np.ndarray:
    """Return a whole array, also if it is sharded over processes; of keys, the data."""
    if isinstance(x, jax.Ref):
        x = x[...]
    if _is_typed_key(x):
        x = jax.random.key_data(x)
    if isinstance(x, jax.Array) and not x.is_fully_addressable:
        x = multihost_utils.process_allgather(x, tiled=True)
    return np.asarray(x)


def of_all_processes(rows: np.ndarray) -> np.ndarray:
    """Join the rows of all processes; ``jax.pmap`` gives each only those of its own."""
    if jax.process_count() == 1:
        return rows
    return np.asarray(multihost_utils.process_allgather(rows, tiled=True))


def placed_like(old: Any, new: np.ndarray) -> Any:
    """Put an array of the host on the devices of another one; see :func:`on_host`."""
    if isinstance(old, jax.Ref):
        return jax.new_ref(placed_like(old[...], new))
    if _is_typed_key(old):
        data = placed_like(jax.random.key_data(old), new)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(old))
    if isinstance(old, jax.Array) and old.committed:
        return jax.make_array_from_callback(old.shape, old.sharding, new.__getitem__)
    return jnp.asarray(new) if isinstance(old, jax.Array) else new


def read(x: Any) -> Mean:
    """Return an array as floats; a complex one is [..., 2], and a key is its data.

    With ``check_vma=False``, JAX believes an ``out_specs=P()`` that is false. Such an
    array has several values, and JAX would return that of the first device.
    """
    if _is_typed_key(x):
        x = jax.random.key_data(x)
    is_here = isinstance(x, jax.Array) and x.is_fully_addressable
    shards = x.addressable_shards if is_here else []
    count = 1 + max((shard.replica_id for shard in shards), default=0)
    if count == 1:
        return Mean(_as_real(on_host(x)))
    copies = np.empty((count, *x.shape), x.dtype)
    for shard in shards:
        copies[shard.replica_id, *shard.index] = shard.data
    return Mean.of(_as_real(copies))


def values(tree: Any, is_wanted: Callable[[Any], bool] = is_float) -> Floats:
    """List some arrays of a tree by path, as :func:`read` returns them."""
    return {k: read(x).value for k, x in leaves(tree).items() if is_wanted(x)}


def _as_real(x: np.ndarray) -> np.ndarray:
    if is_discrete(x):
        return x.astype(np.float64)
    return np.stack([x.real, x.imag], -1) if np.iscomplexobj(x) else x


def _is_typed_key(x: Any) -> bool:
    return isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
