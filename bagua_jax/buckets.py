"""Buckets: pack a parameter tree into a few flat vectors."""

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax import _batches
from bagua_jax._internal import replication
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.workarounds.cut_marks import mark
from bagua_jax._internal.workarounds.fusion import (
    are_buckets_ordered,
    delay_on_cpu,
    slices,
    stored,
)
from bagua_jax._internal.workarounds.tracing import traced_once

__all__ = ["DEFAULT_BUCKET_BYTES", "Layout", "plan"]
__dir__ = __all__.copy  # tab completion shows public names only

DEFAULT_BUCKET_BYTES = 10 * 2**20
"""Target size of a bucket: 10 MiB, as in BAGUA."""
# The parts of a vector are large if they have at least this many elements on average.
# A default bucket holds at most ten such parts in float32.
_LARGE_PART_SIZE = 2**18

_Join = Callable[[Sequence[jax.Array]], Any]


class _Leaf(NamedTuple):
    index: int  # position in the flattened tree
    shape: tuple[int, ...]
    dtype: np.dtype
    size: int


class Layout(NamedTuple):
    """The assignment of leaves to buckets, by :func:`plan`; static.

    Attributes:
        structure: the tree's definition.
        leaves: shape and dtype of every leaf, in flattening order.
        buckets: for each bucket the indices of its leaves, in order.
    """

    structure: Any
    leaves: tuple[_Leaf, ...]
    buckets: tuple[tuple[int, ...], ...]

    @property
    def sizes(self) -> tuple[int, ...]:
        """Elements of each bucket."""
        return tuple(sum(self.leaves[i].size for i in b) for b in self.buckets)

    def pack(self, tree: Any) -> tuple[Any, ...]:
        """Concatenate the leaves of each bucket.

        Args:
            tree: a tree with this structure and these shapes, or ``None``. The dtype
                may differ from the layout's, if all leaves of a bucket share it.

        Returns:
            One vector [N] for each bucket; ``None`` for each if the tree is ``None``.

        Raises:
            ValueError: if the tree has another structure or shapes.
        """
        leaves = self._checked_leaves(tree)
        return tuple(
            self._concat(leaves, bucket) for bucket in range(len(self.buckets))
        )

    def _checked_leaves(self, tree: Any) -> list[Any] | None:
        if tree is None:
            return None
        values, structure = jax.tree.flatten(tree)
        shapes = [jnp.shape(value) for value in values]
        if structure != self.structure or shapes != [x.shape for x in self.leaves]:
            raise ValueError(
                "Layout.pack: the tree must have the structure and shapes of the one "
                f"it was made for, {self.structure} with shapes "
                f"{[x.shape for x in self.leaves]}; got {structure} with shapes "
                f"{shapes}."
            )
        return values

    def _concat(
        self,
        leaves: list[Any] | None,
        bucket: int,
        after: Any = (),
        join: _Join | None = None,
    ) -> Any:
        if leaves is None:
            return None
        # `mark` does not change values. It shows `experimental.programs.split` where
        # the step may be cut into separately compiled programs.
        group = f"/bucket{bucket}"
        parts = [mark(jnp.ravel(leaves[k]), group) for k in self.buckets[bucket]]
        if jax.tree.leaves(after):
            parts = delay_on_cpu(parts, after)
        if join:
            return join(parts)
        if len(parts) == 1:
            return mark(parts[0])
        if not are_buckets_ordered():  # the step is split into programs at the mark
            return mark(jnp.concatenate(parts))
        # XLA's CPU compiler makes fewer kernels if it joins arrays that are already in
        # memory. For large ones the additional pass would cost more.
        if not _are_large([part.size for part in parts]):
            parts = stored(parts, on="cpu", is_private=True)
        joined = jnp.concatenate(parts)
        # A part that is joined only with empty ones remains the caller's array.
        is_new = all(part.size < joined.size for part in parts)
        return mark(stored(joined, on="cpu", is_private=is_new))

    def unpack(self, vectors: Sequence[Any]) -> Any:
        """Split the vectors into leaves: the exact inverse of :meth:`pack`.

        Args:
            vectors: one vector [N] for each bucket, or ``None`` for each.

        Returns:
            A tree of this structure and shapes, in the dtypes of the vectors, or
            ``None``.

        Raises:
            ValueError: if the vectors have other lengths.
        """
        return self._unpack(vectors, is_private=False)

    def _unpack(self, vectors: Sequence[Any], *, is_private: bool) -> Any:
        """Do :meth:`unpack`; CPUs need not copy vectors that nothing else can read."""
        if len(vectors) > 0 and all(vector is None for vector in vectors):
            return None
        shapes = [jnp.shape(vector) for vector in vectors]
        if shapes != [(size,) for size in self.sizes]:
            raise ValueError(
                f"Layout.unpack: vectors must have the lengths {list(self.sizes)}; "
                f"got shapes {shapes}."
            )
        values: list[Any] = [None] * len(self.leaves)
        for bucket, vector in zip(self.buckets, vectors, strict=True):
            sizes = [self.leaves[index].size for index in bucket]
            parts = _split_vector(vector, sizes, is_private)
            for index, part in zip(bucket, parts, strict=True):
                values[index] = part.reshape(self.leaves[index].shape)
        return jax.tree.unflatten(self.structure, values)

    def map(
        self,
        fn: Callable[..., tuple[jax.Array | None, ...]],
        *trees: Any,
        keys: jax.Array | None = None,
        batched: bool = False,
        **options: Any,
    ) -> tuple[Any, ...]:
        """Apply a function of flat vectors to each bucket.

        Args:
            fn: function of one vector per tree, which returns a tuple of vectors of the
                same length, or their stack.
            *trees: trees of this structure; ``None`` passes ``None`` for each bucket.
            keys: a PRNG key, from which a key for each bucket is derived and passed to
                ``fn`` as ``key``; ``None`` passes none.
            batched: whether accelerators may call ``fn`` once, under ``vmap``, for
                buckets of equal shape. They then share kernels and messages, and get
                the same results. ``fn`` must be pure, as for ``jax.jit``: it must not
                count its calls, or append to a list.
            **options: the other keywords of :meth:`collect`.

        Returns:
            A tree for each result; ``None`` if the function returns ``None``.

        Raises:
            ValueError: if the function returns one vector instead of a tuple.

        Example:
            >>> p = plan({"a": jnp.zeros(2), "b": jnp.zeros(2)}, bucket_bytes=8)
            >>> draw = lambda x, key: (jax.random.normal(key, x.shape),)
            >>> (noise,) = p.map(draw, {"a": jnp.zeros(2), "b": jnp.zeros(2)},
            ...                  keys=jax.random.key(0))
            >>> bool((noise["a"] == noise["b"]).any())
            False
        """
        results = self.collect(fn, *trees, keys=keys, batched=batched, **options)
        if any(isinstance(x, jax.Array) and x.ndim < 2 for x in results):
            raise ValueError(
                "Layout.map: fn must return a tuple of vectors; got one array. Write "
                "`return (x,)` and `(tree,) = plan.map(...)`."
            )
        return tuple(map(self.unpack, zip(*results, strict=True)))

    def collect(
        self,
        fn: Callable[..., Any],
        *trees: Any,
        keys: jax.Array | None = None,
        batched: bool = False,
        extras: Sequence[tuple[Any, ...]] | None = None,
        rotation: _batches.Rotation | None = None,
        is_bulky: bool = False,
        _join: _Join | None = None,  # flat leaves -> what fn gets instead of a vector
        _waits: bool = True,  # False if results are to be computed inside their readers
    ) -> list[Any]:
        """Apply a function to each bucket, and list its results of any shapes.

        On CPUs at most two buckets are in memory: one is sent while the next is
        compressed. On accelerators XLA chooses the order.

        Args:
            fn: takes one vector per tree, and then the bucket's extras.
            *trees: as in :meth:`map`.
            keys: as in :meth:`map`.
            batched: as in :meth:`map`. A batch is a copy, so it does not pay for
                uncompressed vectors on a fixed graph, which need few kernels.
            extras: further arguments for each bucket: trees of arrays, or of hashable
                values. Only buckets whose hashable values are equal share a batch.
            rotation: a topology, and the step that selects its graph. ``fn`` gets the
                keyword ``topology``. With ``batched``, accelerators branch once for all
                buckets, and pass a topology that has only this step's graph.
            is_bulky: whether the messages that arrive are larger than the vectors. Each
                batch then waits for the last one, which saves memory but ends overlap.

        Returns:
            The result for each bucket.

        Example:
            >>> tree = [jnp.ones(2), jnp.ones(3)]
            >>> [float(x) for x in plan(tree, bucket_bytes=8).collect(jnp.sum, tree)]
            [3.0, 2.0]
        """
        leaves = [self._checked_leaves(tree) for tree in trees]
        extras = extras or [()] * len(self.buckets)
        rotates = rotation is not None and rotation[0].period > 1
        if rotation:
            fn = functools.partial(fn, topology=rotation[0])
        batches = batched and _batches.choose(
            self._kinds(leaves, extras), self.sizes, rotates, is_bulky
        )
        if not batches:
            results: list[Any] = []
            for k in range(len(self.buckets)):
                waits = _waits and k > 1 and are_buckets_ordered()
                done = results[k - 2] if waits else ()
                vectors = [self._concat(xs, k, done, _join) for xs in leaves]
                results.append(fn(*vectors, *extras[k], **_batches.key_of(keys, k)))
            return results

        once = traced_once(fn)

        def in_batches():
            places = range(len(self.buckets))
            packed = [
                [self._concat(xs, k, join=_join) for k in places] for xs in leaves
            ]
            rows = zip(*packed, extras, strict=True)
            return _batches.run(
                fn if rotates else once,
                batches,
                [(*vectors, *more) for *vectors, more in rows],
                keys=keys,
                rotation=rotation if rotates else None,
                is_bulky=is_bulky,
            )

        options = {"keys": keys, "extras": extras, "_join": _join, "_waits": _waits}
        in_turn = functools.partial(self.collect, once, *trees, **options)
        return lax.platform_dependent(cpu=in_turn, default=in_batches)

    def _kinds(
        self, leaves: Sequence[list[Any] | None], extras: Sequence[Any]
    ) -> list[Hashable]:
        return [
            _batches.kind_of(
                size, [[xs[k] for k in bucket] for xs in leaves if xs], more
            )
            for size, bucket, more in zip(self.sizes, self.buckets, extras, strict=True)
        ]

    def each(self, fn: Callable[..., Any], *trees: Any) -> list[Any]:
        """Do :meth:`collect` with a function of the bucket's index and its vectors."""
        indices = [(k,) for k in range(len(self.buckets))]
        return self.collect(lambda *xs: fn(xs[-1], *xs[:-1]), *trees, extras=indices)


def _are_large(sizes: Sequence[int]) -> bool:
    return sum(sizes) >= _LARGE_PART_SIZE * len(sizes)


def _split_vector(
    vector: jax.Array, sizes: Sequence[int], is_private: bool
) -> Sequence[jax.Array]:
    """Split a vector into parts of these sizes.

    Large parts are computed inside their consumers, without an intermediate vector,
    because a pass over memory costs more than compiling a kernel for each part. Small
    parts are numerous, so compile time matters more.
    """
    if len(sizes) == 1:
        return [vector]
    if _are_large(sizes):
        return [*lax.split(vector, sizes)]
    vector = stored(vector, on="cpu", is_private=is_private)
    return slices(vector, np.cumsum([0, *sizes[:-1]]).tolist(), sizes)


def plan(
    tree: Any,
    bucket_bytes: float = DEFAULT_BUCKET_BYTES,
    axis_name: AxisName = (),
    kinds: Sequence[Hashable] = (),
) -> Layout:
    """Assign a tree's leaves to buckets, so that messages are few and large.

    Leaves are taken in reverse flattening order, which is about the order in which the
    backward pass computes their gradients. Leaves of a bucket have one dtype and vary
    over the same axes (:func:`bagua_jax._internal.replication.leaf_types`). A bucket
    gets another leaf if that brings its size nearer to ``bucket_bytes``.

    Args:
        tree: a tree of arrays or ``jax.ShapeDtypeStruct``; it may have ``None``, masked
            nodes and empty leaves.
        bucket_bytes: target size of a bucket in bytes, at least 1; static. Infinity
            makes one bucket of each kind.
        axis_name: the workers' axis, or axes. If the mesh has other axes, such as an
            expert axis, and JAX does not track types (``shard_map`` with
            ``check_vma=False``), each leaf is its own bucket.
        kinds: a label for each leaf, in flattening order. Only leaves with equal labels
            share a bucket.

    Returns:
        The layout, whose ``pack`` and ``unpack`` are exact inverses.

    Raises:
        ValueError: if bucket_bytes < 1.

    Example:
        >>> tree = {"a": jnp.zeros(3), "b": jnp.ones((2, 2)), "c": None}
        >>> p = plan(tree)
        >>> p.pack(tree)[0].tolist()
        [1.0, 1.0, 1.0, 1.0, 0.0, 0.0, 0.0]
        >>> p.unpack(p.pack(tree))["b"].shape
        (2, 2)
    """
    is_number = isinstance(bucket_bytes, int | float | np.number)
    if isinstance(bucket_bytes, bool) or not is_number or not bucket_bytes >= 1:
        raise ValueError(
            f"buckets.plan: bucket_bytes must be at least 1 byte, got "
            f"{bucket_bytes!r}. The default is {DEFAULT_BUCKET_BYTES}."
        )
    values, structure = jax.tree.flatten(tree)
    leaves = tuple(
        _Leaf(
            i, jnp.shape(v), jnp.result_type(v), int(np.prod(jnp.shape(v), dtype=int))
        )
        for i, v in enumerate(values)
    )
    types = replication.leaf_types(tree, axis_name)
    groups: dict[Any, list[_Leaf]] = {}
    for leaf in sorted(reversed(leaves), key=lambda leaf: leaf.size == 0):
        kind = (leaf.dtype, types[leaf.index], kinds and kinds[leaf.index])
        groups.setdefault(kind, []).append(leaf)  # the sort puts empty leaves last

    buckets: list[tuple[int, ...]] = []
    for (dtype, *_), group in groups.items():
        current: list[int] = []
        filled = 0
        for leaf in group:
            nbytes = leaf.size * dtype.itemsize
            if current and nbytes and filled + nbytes / 2 > bucket_bytes:
                buckets.append(tuple(current))
                current, filled = [], 0
            current.append(leaf.index)
            filled += nbytes
        buckets.append(tuple(current))
    return Layout(structure, leaves, tuple(buckets))
