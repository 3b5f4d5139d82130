"""The exchange of :func:`~bagua_jax.algorithms.demo`: large cosine coefficients."""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax import buckets, primitives
from bagua_jax._internal import link_notes
from bagua_jax._internal.workarounds.products import matmul
from bagua_jax.averaging import Averaging
from bagua_jax.compressors import Compressor, SparsePayload, _sums
from bagua_jax.compressors._sparse import add_entries, require_indexable
from bagua_jax.compressors.dct import block_dct, dct_matrix, join_blocks, split_blocks
from bagua_jax.compressors.numerics import as_rows
from bagua_jax.compressors.packing import index_dtype
from bagua_jax.compressors.selection import group_maxima, group_width
from bagua_jax.compressors.topk import largest_of_rows
from bagua_jax.primitives import AxisName, Errors
from bagua_jax.primitives._encoding import encoded
from bagua_jax.primitives._excess import dtypes_of, warn_of_gather
from bagua_jax.primitives._gathered import count_pieces, gather

# Memory is read in sectors of eight float32. Visiting single entries moves fewer bytes
# than a whole pass only if there is at most one of them in so many.
_MIN_SPARSITY = 16

_Entries = Callable[[jax.Array], tuple[jax.Array, jax.Array]]


class _Tiling(NamedTuple):
    """How the blocks of a bucket lie in memory: ``columns`` of them side by side."""

    height: int
    width: int
    columns: int = 1

    def tiled(self, blocks: jax.Array) -> jax.Array:
        """Arrange a vector that holds one block after the other."""
        height, width, columns = self
        return blocks.reshape(-1, columns, height, width).swapaxes(1, 2).reshape(-1)

    def blocks(self, tiled: jax.Array) -> jax.Array:
        """Invert :meth:`tiled`."""
        height, width, columns = self
        return tiled.reshape(-1, height, columns, width).swapaxes(1, 2).reshape(-1)

    def places(self, indices: jax.Array, size: int) -> jax.Array:
        """Convert k indices for each block to places in a tiled vector of this size."""
        height, width, columns = self
        block = jnp.arange(size // (height * width), dtype=jnp.int32)[:, None]
        index = indices.reshape(len(block), -1).astype(jnp.int32)
        if columns == 1:
            return (block * (height * width) + index).reshape(-1)
        row = block // columns * height + index // width
        return ((row * columns + block % columns) * width + index % width).reshape(-1)

    def transform(self, tiled: jax.Array, *, inverse: bool = False) -> jax.Array:
        """Do :func:`block_dct` of a tiled vector."""
        height, width, columns = self
        if columns == 1:
            blocks = tiled.reshape(-1, height, width)
            return block_dct(blocks, max(height, width), inverse=inverse).reshape(-1)
        left, right = dct_matrix(height), dct_matrix(width).T
        left, right = (left.T, right.T) if inverse else (left, right)
        bands = matmul(tiled.reshape(-1, width), jnp.asarray(right))
        bands = bands.reshape(-1, height, columns * width)
        # With a batch axis on both sides, the product needs no transposed copy.
        lefts = jnp.broadcast_to(left, (len(bands), height, height))
        return matmul(lefts, bands).reshape(-1)

    def largest(self, tiled: jax.Array, k: int) -> SparsePayload:
        """Select the k largest magnitudes of each block, or all of a smaller block."""
        size = self.height * self.width
        rows, k = self.blocks(tiled).reshape(-1, size), min(k, size)
        if self.columns == 1:
            return largest_of_rows(rows, k)
        # Only the maxima are transposed, and not the coefficients.
        group = math.gcd(self.width, group_width(size, k))
        maxima = self._replace(width=self.width // group).blocks(
            group_maxima(tiled, group)
        )
        return largest_of_rows(rows, k, maxima.reshape(len(rows), -1))

    def run(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call ``function(tiling, *args)``; CPUs are faster with a single column."""
        own = functools.partial(function, self)
        if self.columns == 1:
            return own(*args)
        single = functools.partial(function, self._replace(columns=1))
        return lax.platform_dependent(*args, cpu=single, default=own)


def _mean_over_senders(
    entries: _Entries,
    messages: jax.Array,
    size: int,
    sparse: bool,
) -> jax.Array:
    """Average each entry of a vector over the workers that sent it: [size].

    Args:
        entries: index of a worker -> the places and values in its message.
        messages: one row for each worker.
        size: length of the vector.
        sparse: whether to decode all messages at once, and divide only their entries.
    """
    dtype = jax.eval_shape(entries, jnp.int32(0))[1].dtype
    like = jax.ShapeDtypeStruct((size,), dtype)
    in_turn = functools.partial(_mean_in_turn, entries, messages, like, sparse)
    at_once = functools.partial(_mean_at_once, entries, len(messages), size)
    return _sums.in_turn_or_at_once(len(messages), like, in_turn, at_once)


def _mean_at_once(entries: _Entries, n: int, size: int) -> jax.Array:
    places, values = jax.vmap(entries)(jnp.arange(n))
    senders = jnp.maximum(_sums.count_entries(places, size), 1)
    return _sums.sum_entries(places, values, size) / senders.astype(values.dtype)


def _mean_in_turn(
    entries: _Entries, messages: jax.Array, like: jax.ShapeDtypeStruct, sparse: bool
) -> jax.Array:
    n = len(messages)
    everyones = jax.vmap(entries)(jnp.arange(n)) if sparse else None

    def add(k, sums):
        places, values = entries(k) if everyones is None else (x[k] for x in everyones)
        terms = values, jnp.ones_like(values)
        return [*map(add_entries, sums, (places, places), terms)]

    counts = like.update(dtype=index_dtype(n + 1))
    total, senders = _sums.in_turn(add, n, [like, counts], messages)
    if everyones is None:
        return total / jnp.maximum(senders, 1).astype(total.dtype)
    places = everyones[0]  # repeated places get equal values
    means = total[places] / senders[places].astype(total.dtype)
    return total.at[places].set(means, mode="promise_in_bounds")


def cosine_averaging(
    topk: int, chunk: int, code: Compressor, axis_name: AxisName, bucket_bytes: int
) -> Averaging:
    """Average the largest cosine coefficients over the workers that sent them."""

    def init(tree):
        return primitives.worker_local(Errors(worker=tree), axis_name), ()

    def select(tiling, gradient, momentum):
        """Add the gradient to the momentum, and take out the largest coefficients."""
        total = tiling.tiled(momentum) + tiling.transform(tiling.tiled(gradient))
        own = tiling.largest(total, topk)
        unsent = add_entries(total, tiling.places(own.indices, total.size), -own.values)
        return own, tiling.blocks(unsent)

    def gathered_mean(tiling, own, size):
        """Average the coefficients of whole blocks, and transform the means back."""
        coded, _ = encoded(code, None, own.values)
        like = jax.ShapeDtypeStruct(own.values.shape, own.values.dtype)
        dense = like.update(shape=(size,))
        gathered = gather(own._replace(values=coded), code, dense, axis_name)

        def mean(tiling, messages):
            def entries(sender):
                sent = gathered.unpack_one(messages, sender)
                places = tiling.places(sent.indices, size)
                return places, code.decompress(sent.values, like)

            is_sparse = len(messages) * like.size * _MIN_SPARSITY <= size
            sparse = is_sparse and tiling.columns > 1
            means = _mean_over_senders(entries, messages, size, sparse)
            return tiling.blocks(tiling.transform(means, inverse=True))

        return tiling.run(mean, gathered.packed)

    def mean_in_pieces(tiling, own, size, pieces):
        """Do ``gathered_mean`` for some of the blocks at a time."""
        area = tiling.height * tiling.width
        blocks = size // area
        per_piece = -(-blocks // pieces)
        length = per_piece * (own.values.size // blocks)

        def mean(piece):
            return gathered_mean(tiling._replace(columns=1), piece, per_piece * area)

        rows = jax.tree.map(lambda x: as_rows(x, length), own)
        return lax.map(mean, rows).reshape(-1)[:size]

    def message_bytes(size, tiling, dtype):
        area = max(1, tiling.height * tiling.width)
        count = size // area * min(topk, area)
        values = code.facts.payload_bytes(jax.ShapeDtypeStruct((count,), dtype))
        return values + count * index_dtype(area).itemsize

    def exchange(gradient, momentum, tiling):
        """Exchange one bucket; both vectors hold one block after the other."""
        size = gradient.size
        if size == 0:
            return primitives.c_fp_s(gradient, axis_name=axis_name), momentum
        require_indexable("demo", size)
        node = primitives.node_shard(gradient, axis_name, "demo")
        own, unsent = tiling.run(select, node.gather(node.value), momentum)
        n = primitives.num_peers(axis_name, "demo")
        gathered = n * message_bytes(size, tiling, gradient.dtype)
        pieces = count_pieces(gathered, size, primitives.peer_axis(axis_name))
        whole = functools.partial(gathered_mean, tiling, own, size)
        in_pieces = functools.partial(mean_in_pieces, tiling, own, size, pieces)
        with link_notes.of_a_mean(node.value.nbytes):
            if pieces > 1:
                return lax.platform_dependent(cpu=whole, default=in_pieces), unsent
            return whole(), unsent

    def average(tree, errors, codec, key, exchanges):
        blocks, momenta = (
            jax.tree.map(lambda x: split_blocks(x, chunk), each)
            for each in (tree, errors.worker)
        )
        shapes = [x.shape for x in jax.tree.leaves(tree)]
        sides = [x.shape[1:] for x in jax.tree.leaves(blocks)]
        plan = buckets.plan(blocks, bucket_bytes, axis_name, kinds=sides)

        def tiling_of(bucket):
            # If the bucket is one matrix, the tiling undoes `split_blocks`. XLA then
            # removes both transposes, and the coefficients stay where they are.
            first, *others = bucket
            height, width = sides[first]
            is_matrix = not others and height > 1
            columns = shapes[first][-1] // width if is_matrix else 1
            return _Tiling(height, width, columns)

        def unpack_blocks(vectors):
            return jax.tree.map(
                lambda x, b: join_blocks(b, x.shape, chunk), tree, plan.unpack(vectors)
            )

        tilings = [*map(tiling_of, plan.buckets)]
        messages = map(message_bytes, plan.sizes, tilings, dtypes_of(plan))
        warn_of_gather("demo", sum(messages), plan, axis_name, "Use a smaller topk.")
        results = plan.collect(
            exchange, blocks, momenta, extras=[*zip(tilings)], batched=True
        )
        means, unsent = zip(*results, strict=True)
        return unpack_blocks(means), Errors(unpack_blocks(unsent)), codec

    return Averaging(init, average)
