"""Blockwise quantization to 2 to 8 bits, between the extrema of each block."""

import math
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.arguments import require_choice, require_integer
from bagua_jax.compressors.base import (
    Compressor,
    CompressorFacts,
    require_key,
    stateless,
)
from bagua_jax.compressors.numerics import (
    as_rows,
    extrema,
    is_finite,
    joined,
    over_power,
    randomly_up,
    row_shape,
    saturate,
    unit_scale,
    whole_bytes,
)
from bagua_jax.compressors.packing import pack, packed_bytes, unpack

__all__ = ["BlockwisePayload", "blockwise"]


class BlockwisePayload(NamedTuple):
    """The payload that :func:`blockwise` sends."""

    codes: jax.Array  # packed uint8
    ranges: jax.Array  # [blocks, 2] float32, smallest and largest element


def blockwise(
    bits: int = 8,
    block: int = 512,
    rounding: Literal["nearest", "stochastic"] = "nearest",
) -> Compressor:
    r"""Round to 2^bits levels between the smallest and largest element of each block.

    .. math::
        \Delta = \frac{\max x - \min x}{2^b - 1},\quad
        c_j = \mathrm{round}\Big(\frac{x_j - \min x}{\Delta}\Big),\quad
        C(x)_j = \min x + c_j \Delta

    over the elements x of one block, in float32. Here b is ``bits``, and the integer
    c_j is the *code* that is sent for element j. The error of an element is at most
    half a level (a whole one with stochastic rounding). Extrema and blocks of equal
    elements are exact. Zero is rarely a level: use ``minmax_uint8`` if it has to be
    one.

    Args:
        bits: bits per code, 2 .. 8; static.
        block: elements that share a range, at least 2; static. The last block of a
            vector may be shorter; its padding does not change its range.
        rounding: ``"nearest"`` (ties to even), or ``"stochastic"``, which rounds up
            with the probability that makes it unbiased, and needs a key.

    Returns:
        A compressor, which is unbiased if rounding is stochastic. The payload has 8
        bytes per block, and packed codes: d bytes for 8 bits, ceil(d/2) for 4,
        ceil(d/4) for 2 and ceil(d/8) for 1. Other ``bits`` are split into these widths,
        such as 5 = 4 + 1, and the sizes add up.

    Raises:
        ValueError: for an argument out of range; when compressing without a key if
            rounding is stochastic.

    Notes:
        With D = min(d, block) the relative error is at most (D - 2) / (2 (2^b - 1)^2),
        for either rounding: not a contraction if D > 2 + 2 (2^b - 1)^2, which is 20 for
        2 bits and 100 for 3. Use smaller blocks then, or rotate the vector first
        (``hadamard``). The error of an element is at most 1 / (2^b - 1) of the largest
        magnitude (twice that with stochastic rounding), so that error feedback works
        nevertheless. A NaN or infinity makes its whole block NaN.

    References:
        Block quantisation as in CGX (Markov et al., 2021, arXiv 2111.08617). ZeRO++
        (Wang et al., 2023, arXiv 2306.10209) also quantizes blocks, but on a clamped
        symmetric grid. The constant is derived: two elements span the range R, so that
        \|x\|^2 >= R^2/2, and the error of the other D - 2 is at most half a level (or
        their variance Delta^2/4). (1, -1, 0, ...) attains it.

    Example:
        >>> import jax.numpy as jnp
        >>> c = blockwise(bits=2, block=4)
        >>> x = jnp.array([0.0, 1.1, 1.9, 3.0, -5.0, -5.0])
        >>> payload, _ = c.compress(None, x, ())
        >>> payload.ranges.tolist(), payload.codes.nbytes, c.facts.payload_bytes(x)
        ([[0.0, 3.0], [-5.0, -5.0]], 2, 18)
        >>> c.decompress(payload, x).tolist()
        [0.0, 1.0, 2.0, 3.0, -5.0, -5.0]
    """
    require_integer(
        "blockwise", "bits", bits, 2, 8, "For one bit per element use sign()."
    )
    require_integer(
        "blockwise", "block", block, 2, 2**31 - 1, "512 is a common choice."
    )
    require_choice(
        "blockwise",
        "rounding",
        rounding,
        ("nearest", "stochastic"),
        "Nearest rounding is biased and more precise; stochastic rounding is unbiased "
        "and needs a key.",
    )
    name = f"blockwise(bits={bits}, block={block}, rounding={rounding})"
    max_code = 2**bits - 1
    stochastic = rounding == "stochastic"

    def compress(key, x, state):
        rows = as_rows(x.astype(jnp.float32), block, "edge")
        low, high = extrema(rows)
        ranges = jnp.concatenate([low, high], axis=-1)
        unit, power = unit_scale(rows, jnp.maximum(-low, high))
        least = over_power(low, power)
        span = over_power(high, power) - least
        step = jnp.where(span > 0, span, 1) / max_code
        level = jnp.clip((unit - least) / step, 0, max_code)
        if stochastic:
            below = jnp.floor(level)
            up = randomly_up(require_key(name, key), level - below)
            level = below + up
        codes = joined(whole_bytes(jnp.rint(level)), x.shape[0])
        return BlockwisePayload(pack(codes, max_code + 1), ranges), state

    def decompress(payload, like):
        count = math.prod(like.shape)
        levels = as_rows(unpack(payload.codes, max_code + 1, count), block)
        low, high = payload.ranges[:, :1], payload.ranges[:, 1:]
        finite = is_finite(low) & is_finite(high)
        half = low / 2 + (high / 2 - low / 2) * (levels.astype(jnp.float32) / max_code)
        rows = jnp.where(finite, half + half, jnp.nan)
        return joined(saturate(rows, like.dtype), count)

    def payload_bytes(like):
        count = math.prod(like.shape)
        return packed_bytes(max_code + 1, count) + 8 * row_shape(count, block)[0]

    def relative_error(d: int) -> float:
        return max(min(d, block) - 2, 0) / (2 * max_code**2)

    def attained(d: int) -> np.ndarray:
        x = np.zeros(d)
        x[:2] = (1, -1)[:d]
        return x

    facts = CompressorFacts(
        name=name,
        unbiased=stochastic,
        omega=relative_error if stochastic else None,
        delta=None if stochastic else lambda d: 1 - relative_error(d),
        payload_bytes=payload_bytes,
        padding="edge",
        source="derived; sharp",
        attained=attained,
        max_error=(2 if stochastic else 1) / max_code,
    )
    return Compressor(stateless, compress, decompress, facts)
