"""The mean of gathered payloads, with the same bits on all workers."""

import functools

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal import link_notes
from bagua_jax._internal.replication import (
    axis_size,
    inside_shard_map,
    varying_axes,
    worker_local,
)
from bagua_jax._internal.warning import warn
from bagua_jax._internal.workarounds.fusion import (
    are_buckets_ordered,
    stored,
    zeros_after,
)
from bagua_jax._internal.worker_weights import is_one, of_worker, times_weight
from bagua_jax.compressors import Compressor, Payload
from bagua_jax.compressors._decoders import is_cast
from bagua_jax.compressors._sparse import Scatter
from bagua_jax.primitives import _parts
from bagua_jax.primitives._sparse_sums import count_pieces, prefers_loop, sum_entries
from bagua_jax.primitives.collectives import all_gather, all_weights
from bagua_jax.primitives.payloads import gather_messages, unpack

MAX_READ_DIRECTLY = 2
"""The mean of so many casts is not stored: they have no more bytes than it."""
_MAX_DECODED = 2**25  # elements of dense payloads that accelerators decode at a time


def gathered_mean(
    payload: Payload,
    compressor: Compressor,
    like: jax.Array,
    axis_name: str,
    weight: ArrayLike = 1.0,
) -> jax.Array:
    """Gather the payloads of vectors like ``like``, and average them."""
    n = axis_size(axis_name)
    scatter = compressor.decompress
    weights = all_weights(weight, axis_name)
    loops = not is_one(weights) or prefers_loop(n, like.size, like.dtype)

    def gather(payload):
        with link_notes.of_a_mean(like.size * like.dtype.itemsize):
            return gather_messages(payload, axis_name=axis_name)

    def one_by_one(messages, unpack_one):
        def add(sender, total):
            payload = unpack_one(messages, sender)
            if compressor.add is not None and is_one(weights):
                return compressor.add(total, payload)
            return total + times_weight(
                compressor.decompress(payload, like), of_worker(weights, sender)
            )

        return lax.fori_loop(
            0, n, add, zeros_after(like.shape, like.dtype, messages, on="cpu")
        )

    def together(messages):
        if not isinstance(scatter, Scatter):
            return _sum_decoded(messages, payload, compressor, like)
        entries_of = scatter.entries
        entries = jax.vmap(lambda sent: entries_of(sent, like))
        places, values = entries(unpack(messages, payload))
        return sum_entries(places, values.astype(like.dtype), like.size)

    if is_cast(compressor) and n <= _parts.MAX_UNROLLED:
        part = jax.ShapeDtypeStruct(like.shape, like.dtype)
        mean = _parts.mean(compressor, gather(payload)[0], part, weights)
        return mean if n <= MAX_READ_DIRECTLY else stored(mean, on="all")
    if loops or (compressor.add is not None and not isinstance(scatter, Scatter)):
        return one_by_one(*gather(payload)) / n
    if isinstance(scatter, Scatter) and may_gather_in_pieces(axis_name):
        pieces = count_pieces(n * _nbytes(payload), like.size)
        entries = scatter.entries(payload, like) if pieces > 1 else None
        # Packed entries cannot be cut, and unpacked they would be more bytes.
        if entries and 8 * entries[0].size <= _nbytes(payload):
            total = lax.platform_dependent(
                cpu=lambda: one_by_one(*gather(payload)),
                default=lambda: _sum_in_pieces(*entries, pieces, like, axis_name),
            )
            return total / n
    messages, unpack_one = gather(payload)
    on_cpu = functools.partial(one_by_one, unpack_one=unpack_one)
    try:  # both are traced on every platform
        return lax.platform_dependent(messages, cpu=on_cpu, default=together) / n
    except (NotImplementedError, ValueError) as error:  # a callback, or a custom kernel
        reason = str(error).partition("\n")[0]
    total = on_cpu(messages)
    warn(
        f"On accelerators the messages of {compressor.facts.name} are decoded one by "
        f"one, because jax.vmap refuses its code: {reason}"
    )
    return total / n


def may_gather_in_pieces(axis: str) -> bool:
    """Return whether workers are devices, in a step that is not split at messages."""
    return inside_shard_map(axis) and are_buckets_ordered()


def _sum_in_pieces(
    places: jax.Array, values: jax.Array, pieces: int, like: jax.Array, axis: str
) -> jax.Array:
    """Gather and add the entries [k] of all workers, one piece after the other."""

    def cut(x, padding):
        x = jnp.pad(x, (0, -len(x) % pieces), constant_values=padding)
        return x.reshape(pieces, -1)

    def add(total, piece):
        words = all_gather(piece, axis)
        values = lax.bitcast_convert_type(words[:, 1], jnp.float32)
        return total + sum_entries(words[:, 0], values, like.size), None

    other_axes = tuple(sorted(varying_axes(values) - {axis}))
    start = worker_local(jnp.zeros(like.shape, like.dtype), other_axes)
    bits = lax.bitcast_convert_type(values.astype(jnp.float32), jnp.int32)
    words = jnp.stack([cut(places.astype(jnp.int32), like.size), cut(bits, 0)], 1)
    return lax.scan(add, start, words)[0]


def _sum_decoded(
    messages: jax.Array, payload: Payload, compressor: Compressor, like: jax.Array
) -> jax.Array:
    """Add dense payloads, as many at a time as fit. A reduction has a fixed order."""
    decode = jax.vmap(lambda sent: compressor.decompress(sent, like))
    count = max(1, _MAX_DECODED // like.size)
    first = (len(messages) - 1) % count + 1

    def add(turn, total):
        rows = lax.dynamic_slice_in_dim(messages, first + turn * count, count)
        return total + decode(unpack(rows, payload)).sum(0)

    total = decode(unpack(messages[:first], payload)).sum(0)
    turns = (len(messages) - first) // count
    return lax.fori_loop(0, turns, add, total) if turns else total


def _nbytes(tree: Payload) -> int:
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))
