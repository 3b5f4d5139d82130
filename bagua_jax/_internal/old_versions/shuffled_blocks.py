"""Reorder the blocks that ``local_training`` stored under another parameter's sharding.

Up to 0.16.0, an array of the algorithm's state got the sharding of the first parameter
whose path ended its own, if their shards had one shape. So the outer model of
``out/kernel`` could have that of ``kernel``. Each device had its right shard, but the
whole array had these blocks in the wrong places. Such a state lacks the entry
``"similar"``, which names these parameters in their order.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import NamedSharding
from jax.tree_util import keystr

from bagua_jax._internal import mesh_axes, param_paths


class _Blocks(NamedTuple):
    """How an array is sharded inside a worker; its first dimension counts workers."""

    layout: tuple[tuple[str, ...], ...]
    sizes: dict[str, int]  # of these axes
    shape: tuple[int, ...]  # of a block

    @classmethod
    def of(cls, like: Any) -> "_Blocks | None":
        if not isinstance(getattr(like, "sharding", None), NamedSharding):
            return None
        mesh = like.sharding.mesh.shape
        _, *inner = mesh_axes.to_layout(like.sharding.spec, like.ndim) or [()]
        sizes = {axis: mesh[axis] for axes in inner for axis in axes}
        counts = [math.prod(mesh[axis] for axis in axes) for axes in inner]
        shape = tuple(n // k for n, k in zip(like.shape[1:], counts, strict=True))
        return cls(tuple(inner), sizes, shape)

    @property
    def factors(self) -> list[str | int]:
        """Of each dimension, its mesh axes and then its own index."""
        return [x for dim, axes in enumerate(self.layout) for x in (*axes, dim)]


def reordered(arrays: Mapping[str, Any], like: Any) -> dict[str, Any]:
    """Convert stored arrays by path. ``like`` must be on the mesh that stored them."""
    arrays = dict(arrays)
    for place, node in jax.tree.leaves_with_path(like, is_leaf=_has_names):
        if not _has_names(node):
            continue
        entry = jax.tree.leaves_with_path({"similar": node["similar"]})
        marks = [keystr((*place, *path)) for path, _ in entry]
        if any(mark in arrays for mark in marks):
            continue
        arrays |= dict.fromkeys(marks, np.int32(0))
        for path, (old, new) in _changes(node).items():
            if (key := keystr((*place, *path))) in arrays:
                arrays[key] = _moved(arrays[key], old, new)
    return arrays


def refuse_old(state: Mapping[str, Any], specs: Mapping[str, Any]) -> None:
    """Raise ``ValueError`` if these versions may have shuffled a state's blocks.

    Args:
        state: of ``local_training``.
        specs: the partition spec of each parameter that ``"similar"`` should name.
    """
    if "similar" not in state and len(set(specs.values())) > 1:
        raise ValueError(
            "local_training: this state has no entry 'similar', so the algorithm's "
            f"arrays of {' and '.join([*specs][:2])} may be stored in each other's "
            "sharding. Open it on the mesh that saved it, with "
            "bagua_jax.saving.upgrade(state, step.abstract())."
        )


def without_names(like: Any) -> Any:
    """Return a tree as these versions stored it, without the entry ``"similar"``."""

    def without(node):
        return node | {"similar": None} if _has_names(node) else node

    return jax.tree.map(without, like, is_leaf=_has_names)


def _has_names(node: Any) -> bool:
    return isinstance(node, dict) and {"each", "exchange", "similar"} <= node.keys()


def _changes(state: dict) -> dict[tuple, tuple[_Blocks, _Blocks]]:
    """Return the stored and the right blocks of the arrays in which they differ."""
    params = [_words(name) for entry in state["similar"] for name in entry]
    parts = {key: state[key] for key in ("each", "exchange")}
    leaves = dict(jax.tree.leaves_with_path(parts))
    words = {path: _words(keystr(path, simple=True, separator="/")) for path in leaves}
    endings = dict(
        zip(leaves, param_paths.endings(words.values(), params), strict=True)
    )

    def blocks_of(p: int, root: tuple) -> _Blocks | None:
        """Find a parameter's sharding, preferably in the same tree of the state."""
        own = [path for path in leaves if endings[path][:1] == [p]]
        own.sort(key=lambda path: (words[path] != root + params[p], len(path)))
        return _Blocks.of(leaves[own[0]]) if own else None

    changes = {}
    for path, found in endings.items():
        new = _Blocks.of(leaves[path])
        if words[path][0] != "exchange" or len(found) < 2 or new is None:
            continue
        root = words[path][: -len(params[found[0]])]
        earlier = [blocks_of(p, root) for p in sorted(found) if p < found[0]]
        fitting = [x for x in earlier if x and x[1:] == new[1:]]
        if fitting and fitting[0] != new:
            changes[path] = fitting[0], new
    return changes


def _words(name: str) -> tuple[str, ...]:
    return tuple(name.split("/"))


def _moved(x: Any, old: _Blocks, new: _Blocks) -> Any:
    lengths = {**new.sizes, **dict(enumerate(new.shape))}
    x = x.reshape(len(x), *(lengths[factor] for factor in old.factors))
    x = x.transpose(0, *(1 + old.factors.index(factor) for factor in new.factors))
    dims = [(*axes, dim) for dim, axes in enumerate(new.layout)]
    return x.reshape(len(x), *(math.prod(lengths[f] for f in own) for own in dims))
