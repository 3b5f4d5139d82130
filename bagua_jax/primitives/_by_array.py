"""ScatterReduce in which the arrays of a bucket share messages, but no block."""

import dataclasses
import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal.replication import AxisName, axis_names, axis_size, peer_axis
from bagua_jax._internal.workarounds.cut_marks import mark
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.buckets import Layout
from bagua_jax.compressors import Compressor
from bagua_jax.primitives import _bundles, _encoding, _parts
from bagua_jax.primitives._bundles import Bundle
from bagua_jax.primitives.collectives import all_to_all, all_weights
from bagua_jax.primitives.payloads import narrow, pack, row_of, unpack, wide_dtype
from bagua_jax.primitives.scatter_reduce import _gather_parts, _warn_if_flat
from bagua_jax.primitives.shards import empty_like, node_shard, pad


def is_needed(plan: Layout, compressor: Compressor) -> bool:
    """Return whether ``blockwise`` could round an array to zero next to another.

    Only for an exchange without error feedback, which would send that array later.
    """
    has_neighbours = len(plan.buckets) < len(plan.leaves)
    return has_neighbours and _bundles.quantizer_of(compressor) is not None


def mean[Tree](
    tree: Tree, plan: Layout, compressor: Compressor, axis_name: AxisName
) -> Tree:
    """Average a tree; each array is cut into parts and blocks as if it were alone.

    Args:
        tree: this worker's tree.
        plan: its bucket layout.
        compressor: stateless and deterministic.
        axis_name: as in ``c_lp_s``.

    Returns:
        The mean, in the dtypes of the tree; invariant.

    Communication:
        For each bucket the collectives of ``c_lp_s``. A message has the payload of one
        part of each array. Arrays whose payloads would be no smaller are sent exactly.
    """

    def form_of(arrays):
        sizes = tuple(x.size for x in arrays)
        return _Form(sizes, arrays[0].dtype, compressor, axis_names(axis_name))

    leaves = [jnp.asarray(x) for x in jax.tree.leaves(tree)]
    forms = [form_of([leaves[i] for i in bucket]) for bucket in plan.buckets]
    results = plan.collect(
        _exchange,
        tree,
        batched=True,
        extras=[(form,) for form in forms],
        _join=lambda vectors: form_of(vectors).join(vectors),
    )
    means = [x if x.size else empty_like(x) for x in leaves]
    for bucket, form, tables in zip(plan.buckets, forms, results, strict=True):
        for k, vector in form.split(tables).items():
            means[bucket[k]] = vector.reshape(leaves[bucket[k]].shape)
    return plan.structure.unflatten(means)


@dataclasses.dataclass(frozen=True)
class _Form:
    """How the arrays of a bucket become tables with a row for each device; static."""

    sizes: tuple[int, ...]
    dtype: np.dtype
    compressor: Compressor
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
            return _bundles.plan(self.compressor, tables)
        *coded, exact = tables
        last = Bundle((len(coded),), exact.shape[1:], 1, _bundles.EXACT)
        return [*_bundles.plan(self.compressor, coded), last]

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


def _exchange(tables: list[jax.Array], form: _Form) -> list[jax.Array]:
    """Average the result of ``form.join``; return a table for each bundle."""
    if not tables:
        return []
    axis = peer_axis(form.axes)
    n = axis_size(axis)
    if form.has_nodes:
        shard = node_shard(tables[0].reshape(-1), form.axes, "c_lp_s").value
        lengths = [form.table(group).shape[1] for group in form.groups]
        tables = _bundles.join(
            form.bundles, lax.split(shard.reshape(n, -1), lengths, 1)
        )
    codecs = [bundle.compressor for bundle in form.bundles]
    parts = [jax.ShapeDtypeStruct(x.shape[1:], wide_dtype(x)) for x in tables]

    def encode(codec, rows):
        rows = rows.astype(form.dtype if codec is _bundles.EXACT else wide_dtype(rows))
        return jax.vmap(lambda row: codec.compress(None, row, ())[0])(rows)

    if codecs != [_bundles.EXACT]:
        for table in tables:
            _encoding.refuse_derivatives(form.compressor, table)
    payloads = list(map(encode, codecs, tables))
    like = jax.eval_shape(row_of, payloads)
    message = pack(payloads)
    if not form.has_nodes:
        name = form.compressor.facts.name
        _warn_if_flat(
            n, sum(form.sizes), form.dtype.itemsize, message.nbytes // n, name
        )
    arrived = unpack(all_to_all(message, axis), like)
    average = functools.partial(_parts.mean, weights=all_weights(1.0, axis))
    means = [mark(x)[None] for x in map(average, codecs, arrived, parts)]
    gathered = _gather_parts(list(map(encode, codecs, means)), like, form.axes)
    decoded = map(_parts.decode, codecs, gathered, parts)
    return [
        narrow(
            stored(mark(x), on="cpu", is_private=codec is not _bundles.EXACT),
            form.dtype,
        )
        for codec, x in zip(codecs, decoded, strict=True)
    ]
