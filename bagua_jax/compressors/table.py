"""Quantization by bins, which are decoded to their means."""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.arguments import require_integer
from bagua_jax.compressors.base import (
    Compressor,
    CompressorFacts,
    stateless,
)
from bagua_jax.compressors.numerics import unit_scale
from bagua_jax.compressors.packing import pack, packed_bytes, unpack

__all__ = ["TablePayload", "table"]


class TablePayload(NamedTuple):
    """The payload that :func:`table` sends."""

    codes: jax.Array  # packed uint8
    means: jax.Array  # [2^bits] float32, mean of the elements with each code


def table(bits: int = 2) -> Compressor:
    r"""Sort elements into bins by their deviation, and send the mean of each bin.

    .. math::
        c_j = \mathrm{clip}\Big(\mathrm{round}\Big(\frac{x_j - \bar x}{6 \sigma / 2^b}
        \Big) + 2^{b-1},\, 0,\, 2^b - 1\Big),\qquad
        C(x)_j = \mathrm{mean} \{x_k : c_k = c_j\}

    where c_j is the bin of element j, and sigma is the standard deviation of x (with
    ``ddof=1``). The compressor is meant for the values that a sparsifier keeps, which
    are large and of both signs: SparseLoCo uses
    ``chain(block_topk(64 / 4096), table(2))``.

    Args:
        bits: b, the bits per code, 1 .. 8; static.

    Returns:
        A biased, deterministic compressor. Payload: packed codes and 2^b float32.

    Raises:
        ValueError: if bits is out of range.

    Notes:
        It is the projection onto vectors that are constant on every bin, so the norm of
        the error never exceeds the norm of x. For (1, -1) the two norms are equal,
        because both elements are in one bin: delta = 0. For long vectors it is a
        contraction. A NaN or infinity makes the whole vector NaN.

    References:
        Based on Sarfi et al., `Communication Efficient LLM Pre-training with
        SparseLoCo`, 2025 (arXiv 2508.15706), whose implementation sends one byte per
        code.

    Example:
        >>> c = table(2)
        >>> x = jnp.array([5.0, 6.0, 7.0, -5.0, -7.0, -6.0])
        >>> c.decompress(c.compress(None, x, ())[0], x).tolist()
        [6.0, 6.0, 6.0, -6.0, -6.0, -6.0]
    """
    require_integer("table", "bits", bits, 1, 8, "SparseLoCo uses 2.")
    levels = 2**bits

    def compress(key, x, state):
        del key
        unit, power = unit_scale(x.astype(jnp.float32))
        centered = unit - jnp.mean(unit)
        deviation = jnp.sqrt(jnp.sum(centered**2) / max(x.shape[0] - 1.0, 1.0))
        width = 6 * deviation / levels
        bins = jnp.rint(centered / jnp.where(width == 0, 1, width)) + levels // 2
        codes = jnp.clip(bins, 0, levels - 1).astype(jnp.uint8)
        inside = codes[None] == jnp.arange(levels, dtype=jnp.uint8)[:, None]
        sums = jnp.sum(jnp.where(inside, unit[None], 0), axis=1)
        counts = jnp.sum(inside, axis=1, dtype=jnp.float32)
        means = sums / jnp.maximum(counts, 1) * power
        return TablePayload(pack(codes, levels), means), state

    def decompress(payload, like):
        codes = unpack(payload.codes, levels, math.prod(like.shape))
        return payload.means[codes].astype(like.dtype)

    def payload_bytes(like):
        return packed_bytes(levels, math.prod(like.shape)) + 4 * levels

    facts = CompressorFacts(
        name=f"table(bits={bits})",
        unbiased=False,
        delta=lambda d: 0.0,
        payload_bytes=payload_bytes,
        source="derived; sharp for two elements",
        attained=lambda d: np.array([1.0, -1.0]) if d == 2 else None,
    )
    return Compressor(stateless, compress, decompress, facts)
