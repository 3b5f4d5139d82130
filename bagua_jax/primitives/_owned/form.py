"""The small form of a tree, and where its pieces are in the buckets."""

import dataclasses
import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

import jax
import numpy as np

from bagua_jax.buckets import Layout

Bucket = tuple[tuple[str, tuple[int, ...]], ...]
"""The name and the shape of each leaf of a bucket."""


def names_of(tree: Any) -> list[str]:
    """Return the paths of a tree's leaves, such as ``dense/kernel``."""
    paths = [path for path, _ in jax.tree.leaves_with_path(tree)]
    return [jax.tree_util.keystr(path, simple=True, separator="/") for path in paths]


def buckets_of(plan: Layout) -> tuple[Bucket, ...]:
    """Describe the buckets of a layout."""
    names = names_of(plan.structure.unflatten(range(len(plan.leaves))))
    leaves = [(names[leaf.index], leaf.shape) for leaf in plan.leaves]
    return tuple(tuple(leaves[k] for k in bucket) for bucket in plan.buckets)


@dataclasses.dataclass(frozen=True)
class Cut:
    """How the buckets of a tree are divided between devices; static.

    Attributes:
        buckets: their leaves.
        axes: the workers' axis, or ``("node", "local")``.
        shape: the sizes of these axes.
        in_parts: whether a device has only its part of a shard.
        is_shifted: whether the default form has its shards at other positions.
    """

    buckets: tuple[Bucket, ...]
    axes: tuple[str, ...]
    shape: tuple[int, ...]
    in_parts: bool
    is_shifted: bool

    @property
    def sizes(self) -> list[int]:
        """Elements of each bucket."""
        return [sum(math.prod(shape) for _, shape in b) for b in self.buckets]

    def length(self, size: int) -> int:
        """Count the elements of a device's piece of a bucket, with its padding."""
        return -(-size // math.prod(self.shape[0 if self.in_parts else 1 :]))

    def spans(self, size: int) -> list[range]:
        """Return for each device the positions of its piece in a bucket."""
        nodes = self.shape[0]
        devices = math.prod(self.shape[1:])
        shards = _divided(range(size), devices, -(-size // devices))
        if not self.in_parts:
            return shards * nodes
        parts = [_divided(shard, nodes, self.length(size)) for shard in shards]
        return [of_shard[node] for node in range(nodes) for of_shard in parts]

    def holding(self, vectors: Iterable[Any]) -> "Owned":
        """Return the small form with these pieces. Pickles name this method."""
        return _class_of(self)(tuple(vectors))


def _divided(span: range, count: int, length: int) -> list[range]:
    return [span[k * length : (k + 1) * length] for k in range(count)]


class _Pieces(NamedTuple):
    buckets: tuple[Any, ...]


class Owned(_Pieces):
    """A device's piece of each bucket of a tree; worker-local.

    Each cut has its own subclass. So the cut is part of the tree's structure, and yet
    every format for checkpoints sees a named tuple of arrays.
    """

    __slots__ = ()
    cut: ClassVar[Cut]

    def __reduce__(self):
        return self.cut.holding, (self.buckets,)

    def only(self, tree: Any) -> "Owned":
        """Keep the buckets whose leaves are in a tree; it undoes :func:`joined`."""
        names = set(names_of(tree))
        kept = [k for k, leaves in enumerate(self.cut.buckets) if leaves[0][0] in names]
        buckets = tuple(self.cut.buckets[k] for k in kept)
        cut = dataclasses.replace(self.cut, buckets=buckets)
        return cut.holding(self.buckets[k] for k in kept)

    def from_whole(self, leaves: Mapping[str, Any]) -> "Owned | None":
        """Cut each device's piece out of its row of a tree in the default form.

        Args:
            leaves: by name, with the leading axes of this state; empty ones may lack.

        Returns:
            NumPy arrays like those of this state; ``None`` if the leaves do not fit.
        """
        cut = self.cut
        pieces = []
        for like, bucket, size in zip(
            self.buckets, cut.buckets, cut.sizes, strict=True
        ):
            leading = like.shape[:-1]
            wanted = {name: leading + s for name, s in bucket if math.prod(s)}
            if math.prod(cut.shape) not in np.cumprod(leading) or any(
                np.shape(leaves.get(name, ())) != shape
                for name, shape in wanted.items()
            ):
                return None
            stored = [_as_array(leaves[name], like.dtype) for name in wanted]
            if cut.is_shifted:
                stored = [_sum_in_nodes(x, cut.shape) for x in stored]
            pieces.append(_own_pieces(stored, cut.spans(size), like))
        return cut.holding(pieces)


def _as_array(x: Any, dtype: Any) -> np.ndarray:
    """NumPy's files hold bfloat16 as raw bytes."""
    x = np.asarray(x)
    return x.view(dtype) if x.dtype.name.startswith("void") else x


def _sum_in_nodes(x: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    return x.reshape(*shape, -1).sum(1).repeat(shape[1], 0)


def _own_pieces(
    leaves: Sequence[np.ndarray], spans: Sequence[range], like: Any
) -> np.ndarray:
    """Cut one span for each device out of the leaves [devices, ...] of a bucket."""
    inner = math.prod(like.shape[:-1]) // len(spans)  # such as the shards of `sharded`
    leaves = [x.reshape(len(spans), inner, -1) for x in leaves]
    pieces = np.zeros((len(spans), inner, like.shape[-1]), like.dtype)
    for device, span in enumerate(spans):
        if span:
            vectors = np.concatenate([x[device] for x in leaves], -1)
            pieces[device, :, : len(span)] = vectors[:, span.start : span.stop]
    return pieces.reshape(like.shape)


@functools.cache
def _class_of(cut: Cut) -> Any:
    return type("Owned", (Owned,), {"__slots__": (), "cut": cut})


def joined(trees: Sequence[Owned]) -> Owned:
    """Join the buckets of several trees."""
    buckets = tuple(bucket for tree in trees for bucket in tree.cut.buckets)
    cut = dataclasses.replace(trees[0].cut, buckets=buckets)
    return cut.holding(piece for tree in trees for piece in tree.buckets)
