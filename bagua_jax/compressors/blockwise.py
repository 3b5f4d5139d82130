"""Blockwise quantization to 2 to 8 bits, between the extrema of each block."""

import dataclasses
import math
from collections.abc import Callable
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal.arguments import require, require_choice, require_integer
from bagua_jax._internal.workarounds.fusion import stored_together_on_cpu
from bagua_jax._internal.workarounds.tracing import traced_once
from bagua_jax.compressors._blocks import Blocks, BlockwisePayload
from bagua_jax.compressors.base import (
    Compressor,
    CompressorFacts,
)
from bagua_jax.compressors.numerics import (
    _is_up,
    exponent,
    extrema,
    is_finite,
    over_power,
    power_of_two,
    row_shape,
    unit_scale,
    whole_bytes,
)
from bagua_jax.compressors.packing import packed_bytes

__all__ = ["BlockwisePayload", "blockwise"]


_TINY = float(np.finfo(np.float32).tiny)
_Round = Callable[[jax.Array], jax.Array]


def _even_codes(
    rows: jax.Array, low: jax.Array, high: jax.Array, top: int, rounded: _Round
) -> jax.Array:
    """Return codes 0 .. top, as floats, for equidistant levels from low to high."""
    unit, power = unit_scale(rows, jnp.maximum(-low, high))
    least = over_power(low, power)
    span = over_power(high, power) - least
    step = jnp.where(span > 0, span, 1) / top
    return rounded(jnp.clip((unit - least) / step, 0, top))


def _even_values(
    codes: jax.Array, low: jax.Array, high: jax.Array, top: int
) -> jax.Array:
    """Invert :func:`_even_codes`."""
    half = low / 2 + (high / 2 - low / 2) * (codes / top)
    return half + half


class _Anchored(NamedTuple):
    """The grid that keeps zero; each field is [blocks, 1] float32."""

    anchor: jax.Array  # the level nearest to zero
    code: jax.Array  # of the anchor
    down: jax.Array  # step between the levels below the anchor
    up: jax.Array  # step between those above


@traced_once
def _anchored(low: jax.Array, high: jax.Array, top: int) -> _Anchored:
    """Make the grid with codes 0 .. top from low to high.

    The anchor's code is computed in integers, so that sender and receiver find the same
    one on any hardware.
    """
    anchor = jnp.clip(0, low, high)
    sides = anchor - low, high - anchor
    scale = power_of_two(-exponent(jnp.maximum(*sides)))
    below, above = ((s * scale * 2**20).astype(jnp.int32) for s in sides)
    total = jnp.maximum(below + above, 1)
    code = lax.div((top - 1) * below + total - 1, total)  # rounds up
    code = jnp.where(sides[1] >= _TINY, jnp.maximum(code, 1), top)
    code = jnp.where(sides[0] >= _TINY, code, 0).astype(jnp.float32)
    steps = (
        s / jnp.maximum(n, 1) for s, n in zip(sides, (code, top - code), strict=True)
    )
    down, up = (jnp.where(s < _TINY, _TINY, s) for s in steps)
    # A CPU vectorizes the kernel of the elements only if it need not compute the grid.
    return _Anchored(*stored_together_on_cpu([anchor, code, down, up]))


def _anchored_codes(
    rows: jax.Array, low: jax.Array, high: jax.Array, top: int, rounded: _Round
) -> jax.Array:
    """Return codes 0 .. top, as floats, in the grid that keeps zero."""
    anchor, code, down, up = _anchored(low, high, top)
    steps = rounded((rows - anchor) / jnp.where(rows < anchor, down, up))
    return jnp.clip(code + steps, 0, top)


def _anchored_values(
    codes: jax.Array, low: jax.Array, high: jax.Array, top: int
) -> jax.Array:
    """Invert :func:`_anchored_codes`.

    With one more number for each block, XLA's GPU compiler would write the result to
    memory instead of computing it inside the optimizer's kernel.
    """
    anchor, code, down, up = _anchored(low, high, top)
    return anchor + (codes - code) * jnp.where(codes < code, down, up)


@dataclasses.dataclass(frozen=True)
class _Quantizer:
    """The functions of :func:`blockwise` on blocks [k, width]."""

    max_code: int
    keep_zero: bool

    def to_codes(
        self, rows: jax.Array, noise: jax.Array | None
    ) -> tuple[jax.Array, jax.Array]:
        """Return uint8 codes like the blocks, and their ranges [k, 2]."""

        def rounded(level):
            if noise is not None:
                below = jnp.floor(level)
                level = below + _is_up(noise, level - below)
            return jnp.rint(level)

        to_codes = _anchored_codes if self.keep_zero else _even_codes
        low, high = extrema(rows)
        ranges = jnp.concatenate([low, high], axis=-1)
        return whole_bytes(to_codes(rows, low, high, self.max_code, rounded)), ranges

    def to_values(self, codes: jax.Array, ranges: jax.Array) -> jax.Array:
        """Invert :meth:`to_codes`."""
        low, high = ranges[:, :1], ranges[:, 1:]
        finite = is_finite(low) & is_finite(high)
        low, high = (jnp.where(finite, end, jnp.nan) for end in (low, high))
        return self._values(codes, low, high)

    def round(self, rows: jax.Array) -> jax.Array:
        """Encode and decode blocks with nearest rounding, and with one grid."""
        codes, _ = self.to_codes(rows, None)
        return self._values(codes, *extrema(rows))

    def _values(self, codes: jax.Array, low: jax.Array, high: jax.Array) -> jax.Array:
        to_values = _anchored_values if self.keep_zero else _even_values
        return to_values(codes.astype(jnp.float32), low, high, self.max_code)


def blockwise(
    bits: int = 8,
    block: int = 512,
    rounding: Literal["nearest", "stochastic"] = "nearest",
    *,
    keep_zero: bool = True,
) -> Compressor:
    r"""Round to 2^bits levels between the smallest and largest element of each block.

    Zero is one of the levels, so frozen arrays and unused rows of an embedding stay as
    they are, and no element changes its sign. A block x with both signs has k equal
    steps from its minimum to zero, and 2^b - 1 - k from zero to its maximum. Here b is
    ``bits``, and

    .. math:: k = \Big\lceil (2^b - 2) \frac{-\min x}{\max x - \min x} \Big\rceil

    makes the larger step smallest. The levels of a block with one sign are equidistant.
    The number of an element's level is the *code* that is sent. The error of an element
    is at most half a step (a whole one with stochastic rounding). Extrema and blocks of
    equal elements are exact, up to the rounding of float32.

    Args:
        bits: bits per code, 2 .. 8; static.
        block: elements that share a range, at least 2; static. The last block of a
            vector may be shorter; its padding does not change its range.
        rounding: ``"nearest"`` (ties to even), or ``"stochastic"``, which rounds up
            with the probability that makes it unbiased, and needs a key.
        keep_zero: whether zero is a level. With ``False`` all levels are equidistant,
            as in most papers, and zero is rarely one of them. The payload has the same
            size, and the largest step is up to (2^b - 2) / (2^b - 1) times as large.

    Returns:
        A compressor, which is unbiased if rounding is stochastic. The payload has 8
        bytes per block, and packed codes: d bytes for 8 bits, ceil(d/2) for 4,
        ceil(d/4) for 2 and ceil(d/8) for 1. Other ``bits`` are split into these widths,
        such as 5 = 4 + 1, and the sizes add up.

    Raises:
        ValueError: for an argument out of range; when compressing without a key if
            rounding is stochastic.

    Notes:
        Let D = min(d, block) and r = (D - 2) / (2 (2^b - 2)^2). The relative error is
        at most r / (1 + r), so it is always a contraction; with stochastic rounding it
        is at most (sqrt(1 + 4 r) - 1) / 2. The error of an element is at most
        1 / (2^b - 2) of the largest magnitude, or twice that with stochastic rounding.
        No step is below 2^-126. A NaN or infinity makes its whole block NaN.

        With ``keep_zero=False`` the relative error is at most (D - 2) / (2 (2^b - 1)^2)
        for either rounding. That is not a contraction if D > 2 + 2 (2^b - 1)^2, which
        is 20 for 2 bits and 100 for 3. The error of an element is at most 1 / (2^b - 1)
        of the largest magnitude, or twice that, so error feedback works nevertheless.

    References:
        Block quantisation as in CGX (Markov et al., 2021, arXiv 2111.08617). ZeRO++
        (Wang et al., 2023, arXiv 2306.10209) also quantizes blocks, but on a clamped
        symmetric grid. The constant is derived: two elements span the range R, so that
        \|x\|^2 >= R^2/2, and the error of the other D - 2 is at most half a level (or
        their variance Delta^2/4). (1, -1, 0, ...) attains it on equidistant levels. If
        zero is a level, the worst vector is (1, -1, -t, -t, ...), with t inside the
        first step.

    Example:
        >>> import jax.numpy as jnp
        >>> c = blockwise(bits=2, block=4)
        >>> x = jnp.array([0.0, 1.1, 1.9, 3.0, -5.0, -5.0])
        >>> payload, _ = c.compress(None, x, ())
        >>> payload.ranges.tolist(), payload.codes.nbytes, c.facts.payload_bytes(x)
        ([[0.0, 3.0], [-5.0, -5.0]], 2, 18)
        >>> c.decompress(payload, x).tolist()
        [0.0, 1.0, 2.0, 3.0, -5.0, -5.0]
        >>> c, x = blockwise(bits=2), jnp.array([-1.0, 0.0, 1.4, 3.0])
        >>> c.decompress(c.compress(None, x, ())[0], x).tolist()
        [-1.0, 0.0, 1.5, 3.0]
    """
    require_integer(
        "blockwise", "bits", bits, 2, 8, "For one bit per element use sign()."
    )
    require_integer(
        "blockwise", "block", block, 2, 2**31 - 1, "128 suits transformers."
    )
    require_choice(
        "blockwise",
        "rounding",
        rounding,
        ("nearest", "stochastic"),
        "Nearest rounding is biased and more precise; stochastic rounding is unbiased "
        "and needs a key.",
    )
    rule = "blockwise: keep_zero must be True or False"
    require(isinstance(keep_zero, bool | np.bool), rule, keep_zero)
    options = f"bits={bits}, block={block}, rounding={rounding}, keep_zero={keep_zero}"
    name = f"blockwise({options})"
    max_code = 2**bits - 1
    stochastic = rounding == "stochastic"
    steps = max_code - bool(keep_zero)  # no step exceeds the range divided by this
    quantizer = _Quantizer(max_code, bool(keep_zero))
    form = Blocks(
        block,
        max_code + 1,
        quantizer.to_codes,
        quantizer.to_values,
        is_random=stochastic,
        _ignores_filling=True,
        _round=quantizer.round,
    )

    def payload_bytes(like):
        count = math.prod(like.shape)
        return packed_bytes(max_code + 1, count) + 8 * row_shape(count, block)[0]

    def relative_error(d: int) -> float:
        r = max(min(d, block) - 2, 0) / (2 * steps**2)
        if not keep_zero:
            return r
        return (math.sqrt(1 + 4 * r) - 1) / 2 if stochastic else r / (1 + r)

    def attained(d: int) -> np.ndarray:
        x = np.zeros(d)
        if keep_zero:
            x[:block] = -1 / steps / (1 + stochastic * relative_error(d))
        x[:2] = (1, -1)[:d]
        return x

    facts = CompressorFacts(
        name=name,
        unbiased=stochastic,
        omega=relative_error if stochastic else None,
        delta=None if stochastic else lambda d: 1 - relative_error(d),
        payload_bytes=payload_bytes,
        source="derived; sharp",
        attained=attained,
        max_error=(2 if stochastic else 1) / steps,
    )
    return form.compressor(facts)
