"""Memories of which a device uses only its shard, in a hierarchy or in ScatterReduce.

By default such a memory is a whole tree that is zero outside the shard. With
``Memory(owners=...)`` it is an :class:`Owned`, which leaves out the zeros.
:class:`Storage` makes either form, and the functions take both.
"""

from collections.abc import Sequence
from typing import Any

from bagua_jax._storage import Storage, warn_of_zeros
from bagua_jax.buckets import Layout
from bagua_jax.primitives._owned import (
    Owned,
    for_workers,
    in_form_of,
    joined,
    map_buckets,
    mean,
    node_rows,
)

__all__ = [
    "Owned",
    "Storage",
    "by_bucket",
    "for_workers",
    "in_form_of",
    "joined",
    "map_buckets",
    "mean",
    "node_rows",
    "warn_of_zeros",
]


def by_bucket(values: Sequence[Any], plan: Layout, like: Any) -> Any:
    """Return a tree in the form of ``like``, with the value of each leaf's bucket.

    Example:
        >>> from bagua_jax import buckets
        >>> tree = {"a": 1.0, "b": 2.0}
        >>> by_bucket([0.5], buckets.plan(tree), tree)
        {'a': 0.5, 'b': 0.5}
    """
    if isinstance(like, Owned):
        return like.cut.holding(values)
    pairs = zip(plan.buckets, values, strict=True)
    of_leaf = {leaf: value for bucket, value in pairs for leaf in bucket}
    return plan.structure.unflatten(of_leaf[k] for k in range(len(of_leaf)))
