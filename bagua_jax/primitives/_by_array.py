"""Means through owners in which a bucket's arrays share messages, but no block."""

import dataclasses
import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal.replication import AxisName, axis_names, axis_size, peer_axis
from bagua_jax._internal.workarounds.cut_marks import mark
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.buckets import Layout
from bagua_jax.compressors import Compressor
from bagua_jax.primitives import _bundles, _encoding, _owners
from bagua_jax.primitives._bundles import Bundle
from bagua_jax.primitives.payloads import narrow
from bagua_jax.primitives.shards import empty_like, node_shard, pad


def is_needed(plan: Layout, compressor: Compressor) -> bool:
    """Return whether a block could round an array to zero next to another.

    Only for an exchange without error feedback, which would send that array later.
    """
    has_neighbours = len(plan.buckets) < len(plan.leaves)
    return has_neighbours and compressor.facts.block is not None


def mean[Tree](
    tree: Tree,
    plan: Layout,
    compressor: Compressor,
    axis_name: AxisName,
    key: jax.Array | None,
    weight: ArrayLike = 1.0,
    is_bulky: bool = False,
) -> Tree:
    """Average a tree; each array is cut into parts and blocks as if it were alone.

    Args:
        tree: this worker's tree.
        plan: its bucket layout.
        compressor: stateless.
        axis_name: as in ``c_lp_s``.
        key: equal on all workers; buckets derive their own.
        weight: as in ``c_lp_s``.
        is_bulky: as in ``Layout.collect``.

    Returns:
        The mean, in the dtypes of the tree; invariant.

    Communication:
        For each bucket the collectives of ``c_lp_s``. A message has the payload of one
        part of each array. Arrays whose payloads would be no smaller are sent exactly.
    """

    def cut_of(arrays):
        sizes = tuple(x.size for x in arrays)
        return _Cut(sizes, arrays[0].dtype, compressor, axis_names(axis_name))

    leaves = [jnp.asarray(x) for x in jax.tree.leaves(tree)]
    cuts = [cut_of([leaves[i] for i in bucket]) for bucket in plan.buckets]
    results = plan.collect(
        functools.partial(_exchange, weight=weight),
        tree,
        keys=key,
        is_bulky=is_bulky,
        batched=True,
        extras=[(cut,) for cut in cuts],
        _join=lambda vectors: cut_of(vectors).join(vectors),
    )
    means = [x if x.size else empty_like(x) for x in leaves]
    for bucket, cut, tables in zip(plan.buckets, cuts, results, strict=True):
        for k, vector in cut.split(tables).items():
            means[bucket[k]] = vector.reshape(leaves[bucket[k]].shape)
    return plan.structure.unflatten(means)


@dataclasses.dataclass(frozen=True)
class _Cut:
    """How the arrays of a bucket become tables with a row for each device; static."""

    sizes: tuple[int, ...]
    dtype: np.dtype
    compressor: Compressor = dataclasses.field(compare=False)  # all buckets share it
    axes: tuple[str, ...]

    @property
    def has_nodes(self) -> bool:
        return len(self.axes) > 1

    @functools.cached_property
    def exact(self) -> list[int]:
        """The arrays that are too short to compress."""
        is_exact = functools.partial(_bundles.is_exact, self.compressor)
        return [k for k, n in enumerate(self.sizes) if n and is_exact(self.table([k]))]

    @functools.cached_property
    def groups(self) -> list[list[int]]:
        """The arrays of each table. Exact ones share the last, and so their padding."""
        coded = [[k] for k, n in enumerate(self.sizes) if n and k not in self.exact]
        return [*coded, self.exact] if self.exact else coded

    @functools.cached_property
    def bundles(self) -> list[Bundle]:
        """The tables that share an encoder."""
        tables = [self.table(group) for group in self.groups]
        if not self.exact:
            return _bundles.plan(self.compressor, tables, has_one_key=True)
        *coded, exact = tables
        last = Bundle((len(coded),), exact.shape[1:], 1, _bundles.EXACT, is_exact=True)
        return [*_bundles.plan(self.compressor, coded, has_one_key=True), last]

    def table(self, group: Sequence[int]) -> jax.ShapeDtypeStruct:
        """Return the type of the table of some arrays."""
        n = axis_size(self.axes)
        size = sum(self.sizes[k] for k in group)
        return jax.ShapeDtypeStruct((n, -(-size // n)), self.dtype)

    def join(self, vectors: Sequence[jax.Array]) -> list[jax.Array]:
        """Return a table for each bundle; in a hierarchy one, without filling."""
        tables = []
        for group in self.groups:
            like = self.table(group)
            vector = lax.concatenate([vectors[k] for k in group], 0)
            tables.append(pad(vector, like.size).reshape(like.shape))
        if self.has_nodes and tables:
            return [mark(lax.concatenate(tables, 1))]
        return [mark(table) for table in _bundles.join(self.bundles, tables)]

    def split(self, joined: Sequence[jax.Array]) -> dict[int, jax.Array]:
        """Cut the bundles' tables into the flat arrays that are not empty."""
        vectors = {}
        tables = _bundles.split(self.bundles, joined)
        for group, table in zip(self.groups, tables, strict=True):
            sizes = [self.sizes[k] for k in group]
            pieces = lax.split(table.reshape(-1)[: sum(sizes)], sizes)
            vectors.update(zip(group, pieces, strict=True))
        return vectors


def _exchange(
    tables: list[jax.Array], cut: _Cut, weight: ArrayLike, key: jax.Array | None = None
) -> list[jax.Array]:
    """Average the result of ``cut.join``; return a table for each bundle."""
    if not tables:
        return []
    axis = peer_axis(cut.axes)
    n = axis_size(axis)
    if cut.has_nodes:
        shard = node_shard(tables[0].reshape(-1), cut.axes, "c_lp_s").value
        lengths = [cut.table(group).shape[1] for group in cut.groups]
        tables = _bundles.join(cut.bundles, lax.split(shard.reshape(n, -1), lengths, 1))
    are_exact = [bundle.is_exact for bundle in cut.bundles]
    vectors = [bundle.parts(cut.dtype) for bundle in cut.bundles]
    if not all(are_exact):  # then exact arrays travel as bytes, too
        _encoding.refuse_derivatives(cut.compressor, *tables)
    to_owners, to_all = _owners.keys_of_hops(key, axis)
    encode = functools.partial(_owners.encode, key=to_owners)
    means, _ = _owners.through_owners(
        vectors,
        list(map(encode, vectors, tables)),
        [None] * len(tables),
        exact=jax.ShapeDtypeStruct((sum(cut.sizes),), cut.dtype),
        axis_name=cut.axes,
        key=to_all,
        weight=weight,
    )
    return [
        narrow(stored(mark(x), on="cpu", is_private=not is_exact), cut.dtype)
        for x, is_exact in zip(means, are_exact, strict=True)
    ]
