"""Decode, subtract and average the payloads [n, ...] of the parts of a vector.

A sparse payload is used as a list of entries, so only results are dense.
"""

import functools

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal.workarounds.fusion import stored, zeros_after
from bagua_jax._internal.worker_weights import of_worker, times_weight
from bagua_jax.compressors import Compressor, Payload
from bagua_jax.compressors._decoders import InBlocks, is_cast
from bagua_jax.compressors._sparse import Scatter, add_entries, residual
from bagua_jax.primitives._sparse_sums import late_zeros, prefers_loop, sum_entries

MAX_UNROLLED = 32
"""Loops over workers are unrolled up to this many; longer programs compile slowly."""
_MAX_FUSED = 8  # decoders of blocks in one kernel
_MIN_SPARSE = 256  # shorter parts are decoded: that needs fewer kernels


def decode(
    compressor: Compressor, payloads: Payload, part: jax.ShapeDtypeStruct
) -> jax.Array:
    """Return the parts [n, length]."""
    decompress = compressor.decompress
    dense = jax.vmap(lambda payload: decompress(payload, part))
    if not isinstance(decompress, Scatter) or part.size < _MIN_SPARSE:
        return dense(payloads)

    def into_late_zeros(payload):
        places, values = decompress.entries(payload, part)
        zeros = late_zeros(part.size, places).astype(part.dtype)
        values = values.astype(part.dtype)
        return zeros.at[places].set(values, mode="drop", unique_indices=True)

    return lax.platform_dependent(
        payloads, cpu=dense, default=jax.vmap(into_late_zeros)
    )


def unsent(compressor: Compressor, parts: jax.Array, payloads: Payload) -> jax.Array:
    """Return parts [n, length], or one part, minus the decoded payloads [n, ...]."""
    part = jax.ShapeDtypeStruct(parts.shape[-1:], parts.dtype)
    if not isinstance(compressor.decompress, Scatter) or part.size < _MIN_SPARSE:
        return parts - decode(compressor, payloads, part).reshape(parts.shape)
    # A scatter that reads its values from the parts would work on a copy of them.
    payloads = stored(payloads, on="gpu")
    subtract = jax.vmap(functools.partial(residual, compressor))
    return subtract(parts.reshape(-1, part.size), payloads).reshape(parts.shape)


def mean(
    compressor: Compressor,
    payloads: Payload,
    part: jax.ShapeDtypeStruct,
    weights: ArrayLike,
) -> jax.Array:
    """Average the payloads that n workers have sent for one part; [length]."""
    scatter = compressor.decompress
    if not isinstance(scatter, Scatter) or part.size < _MIN_SPARSE:
        return total(compressor, payloads, part, weights, is_mean=True)
    places, values = jax.vmap(lambda sent: scatter.entries(sent, part))(payloads)
    values = times_weight(values.astype(part.dtype), weights)
    n = len(places)

    def one_by_one(places, values):
        def add(total, entries):
            return add_entries(total, *entries), None

        zeros = zeros_after(part.shape, part.dtype, values, on="cpu")
        return lax.scan(add, zeros, (places, values))[0]

    if prefers_loop(n, part.size, part.dtype):
        return one_by_one(places, values) / n
    together = functools.partial(sum_entries, size=part.size)
    return lax.platform_dependent(places, values, cpu=one_by_one, default=together) / n


def total(
    compressor: Compressor,
    payloads: Payload,
    part: jax.ShapeDtypeStruct,
    weights: ArrayLike = 1.0,
    *,
    is_mean: bool = False,
) -> jax.Array:
    """Add up or average n payloads in their order; [length].

    Few payloads are decoded inside the kernel that adds them.
    """
    decompress = compressor.decompress
    n = len(jax.tree.leaves(payloads)[0])

    def add(rows):
        # A CPU does not vectorize a sum over the first axis: it is 50 times slower.
        result = rows.sum(0) if n > MAX_UNROLLED else functools.reduce(jnp.add, rows)
        return result / n if is_mean else result

    if is_cast(compressor) and n <= MAX_UNROLLED:  # rows that are stacked stay apart
        rows = [decompress(row, part) for row in payloads]
        return add(times_weight(x, of_worker(weights, k)) for k, x in enumerate(rows))
    if isinstance(decompress, InBlocks) and n <= _MAX_FUSED:
        blocks = jax.vmap(lambda payload: decompress.blocks(payload, part))(payloads)
        return decompress.vector(add(times_weight(blocks, weights)), part)
    return add(times_weight(decode(compressor, payloads, part), weights))
