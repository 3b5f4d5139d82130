"""Rules of ``resize`` for trees of either form; old trees hold ``resizing.Leaf``."""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import resizing
from bagua_jax.primitives._owned.form import Cut, Owned, names_of


def mean(old: Any, like: Any, workers: int) -> Any:
    """Average shards over the nodes; the result has the form of ``like``."""
    if isinstance(old, Owned):
        return for_workers(resizing.mean(_by_node(old), 1), like)
    if isinstance(like, Owned):
        return for_workers(resizing.mean(resizing.whole(old), 1), like)
    return resizing.mean(resizing.whole(old), workers)


def total(old: Any, like: Any, workers: int) -> Any:
    """Join the parts of all owners; the result has the form of ``like``."""
    if isinstance(old, Owned):
        return for_workers({k: x.value for k, x in _by_node(old).items()}, like)
    if isinstance(like, Owned):
        return for_workers(resizing.total(old, 1), like)
    return resizing.total(old, workers)


def node_rows(old: Any, params: Any) -> Any:
    """Do ``resizing.whole``; the result has the structure of ``params``."""
    if not isinstance(old, Owned):
        return resizing.whole(old)
    leaves = _by_node(old)
    devices = old.buckets[0].devices
    return jax.tree.structure(params).unflatten(
        resizing.Leaf(jnp.repeat(leaves[name].value, devices, 0), True, name, devices)
        for name in names_of(params)
    )


def for_workers(tree: Any, like: Any) -> Any:
    """Broadcast a tree, or its leaves by name, to the rows and form of ``like``."""
    leaves = dict(zip(names_of(tree), jax.tree.leaves(tree), strict=True))
    if not isinstance(like, Owned):
        pairs = zip(names_of(like), jax.tree.leaves(like), strict=True)
        return jax.tree.structure(like).unflatten(
            jnp.broadcast_to(leaves[name], x.shape).astype(x.dtype) for name, x in pairs
        )
    leading = like.buckets[0].shape[:-1]
    views = {
        name: np.broadcast_to(leaves[name], leading + shape)
        for bucket in like.cut.buckets
        for name, shape in bucket
    }
    return jax.tree.map(jnp.asarray, like.from_whole(views))


def types_on(shape: tuple[int, ...], state: Any, leading: tuple[int, ...] = ()) -> Any:
    """Replace the small trees of one worker's state by their types on other workers."""

    def convert(tree):
        if not isinstance(tree, Owned) or not all(shape):
            return tree
        cut = dataclasses.replace(tree.cut, shape=shape)
        return cut.holding(
            jax.ShapeDtypeStruct((*leading, *x.shape[:-1], cut.length(size)), x.dtype)
            for x, size in zip(tree.buckets, cut.sizes, strict=True)
        )

    return jax.tree.map(convert, state, is_leaf=lambda x: isinstance(x, Owned))


def _by_node(old: Owned) -> dict[str, resizing.Leaf]:
    """Join pieces into leaves by name: shards into a row per node, parts into one."""
    leaves = {}
    cut = old.cut
    for pieces, bucket, size in zip(old.buckets, cut.buckets, cut.sizes, strict=True):
        rows = _joined(pieces, cut, size)
        is_lost = np.isin(np.arange(len(pieces.value)), pieces.gone)
        gone = tuple(np.flatnonzero(is_lost.reshape(len(rows), -1).all(1)).tolist())
        ends = np.cumsum([math.prod(shape) for _, shape in bucket])
        for (name, shape), x in zip(bucket, np.split(rows, ends[:-1], -1), strict=True):
            value: Any = x.reshape(*rows.shape[:-1], *shape)
            leaves[name] = resizing.Leaf(value, True, pieces.name, gone=gone)
    return leaves


def _joined(pieces: resizing.Leaf, cut: Cut, size: int) -> np.ndarray:
    """Join the pieces [devices, ..., length] of a bucket into [rows, ..., size]."""
    values = np.asarray(pieces.value)
    nodes = len(values) // pieces.devices
    # A checkpoint may have been read into the structure of the new workers' state.
    cut = dataclasses.replace(cut, shape=(nodes, pieces.devices))
    if not pieces.stacked or values.shape[-1] != cut.length(size):
        raise ValueError(
            f"resize: leaf {pieces.name} of shape {values.shape} does not hold the "
            f"pieces of {nodes} x {pieces.devices} workers. Pass the specs of its own "
            "loop, and as `nodes` the old number of nodes."
        )
    rows = np.zeros(
        (1 if cut.in_parts else nodes, *values.shape[1:-1], size), values.dtype
    )
    for device, span in enumerate(cut.spans(size)):
        row = rows[0 if cut.in_parts else device // pieces.devices]
        row[..., span.start : span.stop] = values[device, ..., : len(span)]
    return rows
