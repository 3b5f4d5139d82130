"""Read and write trees of either form in a step, where the workers' axes are mapped."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal.replication import axis_index, axis_size, worker_local
from bagua_jax.buckets import Layout
from bagua_jax.primitives._owned.form import Owned, buckets_of, names_of
from bagua_jax.primitives.shards import padded_after, take_part


def map_buckets(
    plan: Layout, fn: Callable[..., Any], *trees: Any, padding: str, **options: Any
) -> tuple[Any, ...]:
    """Do ``plan.map``; the last results get the forms of the last trees."""
    if not any(isinstance(tree, Owned) for tree in trees):
        return plan.map(fn, *trees, **options)
    outputs = collect(plan, fn, *trees, padding=padding, **options)
    results = list(zip(*outputs, strict=True))
    pairs = zip(results, trees[-len(results) :], strict=True)
    return tuple(unpack(plan, vectors, like) for vectors, like in pairs)


def collect(
    plan: Layout,
    fn: Callable[..., Any],
    *trees: Any,
    padding: str,
    extras: Sequence[tuple[Any, ...]] | None = None,
    **options: Any,
) -> list[Any]:
    """Do ``plan.collect``; of a small tree, ``fn`` gets this device's piece.

    ``padding`` is as in ``CompressorFacts``.

    Raises:
        ValueError: if a small tree was made for other workers or buckets.
    """
    small = {
        k: _pieces(tree, plan, padding)
        for k, tree in enumerate(trees)
        if isinstance(tree, Owned)
    }
    if not small:
        return plan.collect(fn, *trees, extras=extras, **options)

    def on_bucket(*args, **keywords):
        *args, own = args
        return fn(*(own.get(k, x) for k, x in enumerate(args)), **keywords)

    whole = [None if k in small else tree for k, tree in enumerate(trees)]
    extras = [
        (*more, {k: pieces[bucket] for k, pieces in small.items()})
        for bucket, more in enumerate(extras or [()] * len(plan.buckets))
    ]
    return plan.collect(on_bucket, *whole, extras=extras, **options)


def unpack(plan: Layout, vectors: Sequence[Any], like: Any) -> Any:
    """Make a tree in the form of another from a vector for each bucket.

    The caller must not read the vectors again; see ``fusion.stored``.
    """
    if isinstance(like, Owned):
        return like.cut.holding(vectors)
    return plan._unpack(vectors, is_private=True)


def in_form_of(like: Any, tree: Any) -> Any:
    """Return this device's shards of a tree if ``like`` has shards; else the tree."""
    if not isinstance(like, Owned):
        return tree
    cut = like.cut
    leaves = dict(zip(names_of(tree), jax.tree.leaves(tree), strict=True))
    index = axis_index(cut.axes[1])

    def shard(bucket, old):
        vector = jnp.concatenate([jnp.ravel(leaves[name]) for name, _ in bucket])
        own = take_part(vector, index, old.size, cut.shape[1], "zero")
        return worker_local(own.astype(old.dtype), cut.axes)

    return cut.holding(map(shard, cut.buckets, like.buckets))


def _pieces(tree: Owned, plan: Layout, padding: str) -> list[jax.Array]:
    """Return the pieces, padded as if they had been cut from a whole tree."""
    cut = tree.cut
    shape = tuple(map(axis_size, cut.axes))
    if shape != cut.shape:
        raise ValueError(
            f"Memory: the state was made for owners={cut.shape}, but {cut.axes} has "
            f"the shape {shape}. Pass Memory(owners={shape}); bagua_jax.resize "
            "converts a state that you have."
        )
    if buckets_of(plan) != cut.buckets:
        raise ValueError(
            "Memory: with `owners`, `update` must get the buckets that `init` saw. The "
            f"state has {len(cut.buckets)} buckets, and the updates fill "
            f"{len(plan.buckets)} with other leaves. Give `init` a tree with the "
            "dtypes of the gradients, inside the same shard_map as `update`."
        )

    def padded(piece, size):
        filled = list(map(len, cut.spans(size)))
        if min(filled) == piece.size:
            return piece
        return padded_after(piece, jnp.asarray(filled)[axis_index(cut.axes)], padding)

    return list(map(padded, tree.buckets, cut.sizes))
