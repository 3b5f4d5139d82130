"""The gathered mean: each worker gets all payloads, and adds them with equal bits."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal import link_notes
from bagua_jax._internal.replication import (
    AxisName,
    axis_size,
    inside_shard_map,
    varying_axes,
    worker_local,
)
from bagua_jax._internal.workarounds.fusion import are_buckets_ordered
from bagua_jax._internal.worker_weights import is_one
from bagua_jax.compressors import Compressor, Payload, _sums
from bagua_jax.compressors._form import Messages
from bagua_jax.compressors.base import form_of
from bagua_jax.primitives.collectives import all_gather, all_weights
from bagua_jax.primitives.payloads import gather_messages, unpack

# Bytes that are gathered at a time, for each element: what an exact mean sends.
_GATHERED_BYTES = 8
_MIN_GATHERED_BYTES = 2**25  # fewer bytes are not worth another message


def gather(
    payload: Payload, compressor: Compressor, like: Any, axis_name: AxisName
) -> Messages:
    """Gather the payloads of vectors like ``like``, for a mean of them."""
    with link_notes.of_a_mean(like.size * like.dtype.itemsize):
        packed, unpack_one = gather_messages(payload, axis_name=axis_name)
    unpack_rows = functools.partial(unpack, like=payload)
    return Messages(packed, unpack_one, unpack_rows, compressor.facts.name)


def gathered_mean(
    payload: Payload,
    compressor: Compressor,
    like: Any,
    axis: str,
    weight: ArrayLike = 1.0,
) -> jax.Array:
    """Gather the payloads of vectors like ``like``, and average them."""
    n = axis_size(axis)
    form = form_of(compressor)
    weights = all_weights(weight, axis)
    messages = functools.partial(gather, payload, compressor, like, axis)
    pieces = count_pieces(n * _nbytes(payload), like.size, axis)
    is_at_once = is_one(weights) and not _sums.prefers_loop(n, like)
    if form.entries is not None and pieces > 1 and is_at_once:
        places, values = form.entries(payload, like)
        # Packed entries cannot be cut, and unpacked they would be more bytes.
        if 8 * places.size <= _nbytes(payload):
            total = lax.platform_dependent(
                cpu=lambda: form.total_in_turn(messages(), like, weights),
                default=lambda: _sum_in_pieces(places, values, pieces, like, axis),
            )
            return total / n
    return form.mean_of_messages(messages(), like, weights)


def count_pieces(gathered_bytes: int, size: int, axis: str) -> int:
    """Count the pieces in which accelerators gather messages about ``size`` elements.

    Memory then does not grow with the workers. Simulated workers gather at once, and so
    does a step that is split at its messages.
    """
    if not inside_shard_map(axis) or not are_buckets_ordered():
        return 1
    return -(-gathered_bytes // max(_GATHERED_BYTES * size, _MIN_GATHERED_BYTES))


def _sum_in_pieces(
    places: jax.Array, values: jax.Array, pieces: int, like: Any, axis: str
) -> jax.Array:
    """Gather and add the entries [k] of all workers, one piece after the other."""

    def cut(x, padding):
        x = jnp.pad(x, (0, -len(x) % pieces), constant_values=padding)
        return x.reshape(pieces, -1)

    def add(total, piece):
        words = all_gather(piece, axis)
        values = lax.bitcast_convert_type(words[:, 1], jnp.float32)
        return total + _sums.sum_entries(words[:, 0], values, like.size), None

    other_axes = tuple(sorted(varying_axes(values) - {axis}))
    start = worker_local(jnp.zeros(like.shape, like.dtype), other_axes)
    bits = lax.bitcast_convert_type(values.astype(jnp.float32), jnp.int32)
    words = jnp.stack([cut(places.astype(jnp.int32), like.size), cut(bits, 0)], 1)
    return lax.scan(add, start, words)[0]


def _nbytes(tree: Payload) -> int:
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))
