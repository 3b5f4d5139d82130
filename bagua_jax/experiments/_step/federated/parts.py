"""Parts of a tree: trees of its structure, with ``None`` for the other leaves."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

type Tree = Any
type Part = Any
type Mask = Any  # a bool for each leaf


def pick(mask: Mask, tree: Tree) -> Part:
    """Keep the leaves that a mask selects.

    Example:
        >>> part = pick([True, False], [1, 2])
        >>> part, merge([7, 8], part)
        ([1, None], [1, 8])
    """
    return jax.tree.map(lambda is_kept, x: x if is_kept else None, mask, tree)


def merge(tree: Tree, part: Part) -> Tree:
    """Replace the leaves of a tree that a part has."""
    return jax.tree.map(lambda old, new: old if new is None else new, tree, part)


def row(tree: Tree, index: int) -> Tree:
    """Index the leading axis of each leaf."""
    return jax.tree.map(lambda x: x[index], tree)


def size_of(tree: Tree) -> int:
    """Return the bytes of a tree of arrays or shapes."""
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


def is_key(x: jax.Array | jax.ShapeDtypeStruct) -> bool:
    """Return whether an array holds typed random keys."""
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def placed(x: jax.Array, like: jax.Array) -> jax.Array:
    """Copy values that every process has to the shape and devices of another array."""
    if is_key(like):
        data = placed(jax.random.key_data(x), jax.random.key_data(like))
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(like))
    values = np.array(np.broadcast_to(x, like.shape), like.dtype)
    return jax.make_array_from_callback(
        like.shape, like.sharding, lambda at: values[at or ()]
    )
