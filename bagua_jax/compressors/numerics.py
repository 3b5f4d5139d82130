"""Arithmetic that compressors share: extrema, scales, random rounding, blocks.

Only this module tests whether values are finite, and reduces floats by max or min.
XLA's CPU compiler ignores NaN in such reductions (with 4,096 elements or more, and with
far fewer if the reduction is fused): the maximum of ones and a NaN is 1. Reductions
here therefore also compute the maximum of the bits as integers, in the same pass over
the data, which is exact on every compiler.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import DTypeLike

from bagua_jax._internal.workarounds import rounding
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax._internal.workarounds.tracing import traced_once

__all__ = [
    "all_finite",
    "as_rows",
    "divide",
    "exponent",
    "extrema",
    "hashed",
    "is_finite",
    "joined",
    "kept",
    "largest_magnitude",
    "length",
    "magnitude_bits",
    "over_power",
    "poisoned",
    "power_of_two",
    "random_bits",
    "randomly_up",
    "row_shape",
    "saturate",
    "seeded",
    "squarest",
    "unit_scale",
    "whole_bytes",
]

_FLOAT32_TINY = float(jnp.finfo(jnp.float32).tiny)
_FLOAT32_MAX = float(jnp.finfo(jnp.float32).max)


# --- finite values -------------------------------------------------------------------


def magnitude_bits(x: jax.Array) -> tuple[jax.Array, jax.Array, Any]:
    """View magnitudes as integers that sort in the same order.

    Returns:
        x, in float32 if it was narrower; its bits without the sign; and the bits of
        infinity. Only the bits of NaN are larger than those of infinity.
    """
    x = rounding.keep_range(x).astype(jnp.promote_types(x.dtype, jnp.float32))
    kind = np.dtype(f"int{8 * x.dtype.itemsize}").type
    bits = lax.bitcast_convert_type(x, kind) & kind(np.iinfo(kind).max)
    return x, bits, np.array(np.inf, x.dtype).view(kind)[()]


def _max_max_reducer(a, b):
    return jnp.maximum(a[0], b[0]), jnp.maximum(a[1], b[1])


def _min_max_max_reducer(a, b):
    return (jnp.minimum(a[0], b[0]), *_max_max_reducer(a[1:], b[1:]))


@traced_once
def is_finite(x: jax.Array) -> jax.Array:
    """Return for each element whether it is neither infinite nor NaN."""
    if jnp.iscomplexobj(x):
        return is_finite(x.real) & is_finite(x.imag)
    _, bits, infinity = magnitude_bits(x)
    return bits < infinity


def _with_derivative_of(plain: Callable[[jax.Array], Any]) -> Callable[..., Any]:
    """Decorate a reduction of floats and their bits, which JAX cannot differentiate."""

    def decorate(fn):
        fn = jax.custom_jvp(fn)
        fn.defjvp(lambda xs, dots: (fn(*xs), jax.jvp(plain, [xs[0]], [dots[0]])[1]))
        return fn

    return decorate


@traced_once
def largest_magnitude(x: jax.Array, axis: int | None = -1) -> jax.Array:
    """Return the largest magnitude along an axis, or NaN if an element is not finite.

    Args:
        x: floating.
        axis: to reduce, and keep with length 1; ``None`` reduces all axes to a scalar.

    Returns:
        In float32, or x's dtype if that is wider; 0 if there are no elements.

    Example:
        >>> x = jnp.ones(4096).at[7].set(jnp.nan)
        >>> largest_magnitude(x).tolist(), largest_magnitude(-2 * x[:7]).tolist()
        ([nan], [2.0])
    """
    x, bits, infinity = magnitude_bits(x)
    axes = tuple(range(x.ndim)) if axis is None else (axis % x.ndim,)

    @_with_derivative_of(lambda x: jnp.abs(x).max(axes, initial=0))
    def in_one_pass(x, bits):
        # With a single operand, or the same one twice, XLA makes several passes.
        largest, top = lax.reduce(
            (jnp.abs(x), bits), (x.dtype.type(0), infinity * 0), _max_max_reducer, axes
        )
        return jnp.where(top < infinity, largest, jnp.nan)

    largest = in_one_pass(x, bits)
    return largest if axis is None else jnp.expand_dims(largest, axis)


@traced_once
def extrema(x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Return the smallest and the largest element of each row in one pass.

    Args:
        x: [..., d] floating, d >= 1.

    Returns:
        Two arrays [..., 1] in float32, or x's dtype if that is wider; both are NaN if
        an element of the row is not finite.

    Example:
        >>> [v.tolist() for v in extrema(jnp.array([[1.0, -3.0], [2.0, jnp.inf]]))]
        [[[-3.0], [nan]], [[1.0], [nan]]]
    """
    x, bits, infinity = magnitude_bits(x)

    def together(x, bits):
        start = x.dtype.type(np.inf), x.dtype.type(-np.inf), infinity * 0
        return (*lax.reduce((x, x, bits), start, _min_max_max_reducer, (x.ndim - 1,)),)

    def separately(x, bits):  # a GPU then also computes x in the same kernel
        sign = 8 * x.dtype.itemsize - 1

        def ordered(bits):  # integers in the order of the floats; its own inverse
            return bits ^ (bits >> sign & np.iinfo(bits.dtype).max)

        keys = ordered(lax.bitcast_convert_type(x, bits.dtype))
        low, high = keys.min(-1), keys.max(-1)
        floats = (lax.bitcast_convert_type(ordered(k), x.dtype) for k in (low, high))
        return *floats, jnp.maximum(~low, high)

    @_with_derivative_of(lambda x: (x.min(-1), x.max(-1)))
    def in_one_pass(x, bits):
        low, high, top = lax.platform_dependent(
            x, bits, cpu=together, default=separately
        )
        low, high = (jnp.where(top < infinity, v, jnp.nan) for v in (low, high))
        return low, high

    low, high = in_one_pass(x, bits)
    return low[..., None], high[..., None]


@traced_once
def all_finite(x: jax.Array) -> jax.Array:
    """Return whether all elements are finite, as a scalar.

    Args:
        x: floating or complex.

    Example:
        >>> bool(all_finite(jnp.ones(5000))), bool(all_finite(jnp.array([1, jnp.inf])))
        (True, False)
    """
    if jnp.iscomplexobj(x):
        return all_finite(x.real) & all_finite(x.imag)
    return is_finite(largest_magnitude(x, axis=None))


def poisoned(values: jax.Array, x: jax.Array) -> jax.Array:
    """Make all values NaN if any element of x is not finite."""
    return jnp.where(all_finite(x), values, jnp.nan)


# --- rows ----------------------------------------------------------------------------


def squarest(shape: Sequence[int]) -> tuple[int, int]:
    """Cut a shape between two axes, into the matrix with the fewest rows and columns.

    Of two equal cuts it takes the later one. A vector or a scalar is one column.

    Example:
        The kernels of flax's attention, and of a convolution in flax and in Equinox:

        >>> [squarest(x) for x in ((512, 8, 64), (3, 3, 64, 128), (128, 64, 3, 3))]
        [(512, 512), (576, 128), (128, 576)]
    """
    places = range(len(shape) - 1, 0, -1)
    cuts = [(math.prod(shape[:k]), math.prod(shape[k:])) for k in places]
    return min(cuts, key=sum, default=(math.prod(shape), 1))


def row_shape(count: int, width: int) -> tuple[int, int]:
    """Return the number and length of rows for ``count`` elements."""
    width = max(1, min(width, count))
    return -(-count // width), width


def as_rows(
    x: jax.Array, width: int, mode: Literal["constant", "edge"] = "constant"
) -> jax.Array:
    """Reshape a vector to rows; pad the last one with zeros, or with the last element.

    A vector shorter than ``width`` becomes one row of its own length.
    """
    rows, width = row_shape(x.shape[0], width)
    return jnp.pad(x, (0, rows * width - x.shape[0]), mode).reshape(rows, width)


def joined(rows: jax.Array, count: int) -> jax.Array:
    """Invert :func:`as_rows`.

    Args:
        rows: [r, w].
        count: elements without the padding of the last row.

    Returns:
        [count], dtype of rows.

    Example:
        >>> joined(as_rows(jnp.arange(5.0), 2), 5).tolist()
        [0.0, 1.0, 2.0, 3.0, 4.0]
    """
    # Rows of a narrow dtype hold quantized values. Write them to memory first, because
    # computing them is slower if XLA fuses it with the operations that follow.
    if rows.shape[0] > 1 and rows.dtype.itemsize < 4:
        rows = stored(rows, on="cpu")
    return rows.reshape(-1)[:count]


def kept(ratio: float, count: int) -> int:
    """Return the number of elements that a ratio keeps, rounded up, at least one.

    Example:
        >>> kept(0.1, 30), kept(0.1, 31), kept(0.001, 5), kept(1.0, 7)
        (3, 4, 1, 7)
    """
    return min(count, max(1, math.ceil(ratio * count * (1 - 1e-12))))


# --- scales --------------------------------------------------------------------------


@traced_once
def unit_scale(
    x: jax.Array, largest: jax.Array | None = None
) -> tuple[jax.Array, jax.Array]:
    """Divide each row by a power of two, so that squares and sums do not overflow.

    Args:
        x: [..., d] float32.
        largest: [..., 1], the :func:`largest_magnitude` of x, if already known.

    Returns:
        The quotient y, and the divisor s [..., 1]: x = s y exactly, and the largest
        magnitude of y is in [1, 4). Both are zero if the largest magnitude of x is
        subnormal, and NaN if an element is not finite.
    """
    largest = largest_magnitude(x) if largest is None else largest
    bits = lax.bitcast_convert_type(largest, jnp.uint32) & 0x7F800000
    # At most 2^126: the inverse of 2^127 is subnormal, and may be flushed to zero.
    power = lax.bitcast_convert_type(jnp.minimum(bits, 253 << 23), jnp.float32)
    power = jnp.where(is_finite(largest), power, jnp.nan)
    power = jnp.where(largest < _FLOAT32_TINY, 0, power)
    return over_power(x, power), power


def exponent(x: jax.Array) -> jax.Array:
    """Return the exponent of the largest power of two that is not above a magnitude.

    Args:
        x: floating; rounded to float32 first.

    Returns:
        int32 in [-126, 126], so that the power and its inverse are normal numbers; 126
        if x is not finite.

    Example:
        >>> exponent(jnp.array([0.0, 1e-25, 1.0, -12.0, jnp.nan])).tolist()
        [-126, -84, 0, 3, 126]
    """
    bits = lax.bitcast_convert_type(jnp.abs(x.astype(jnp.float32)), jnp.int32)
    return jnp.clip((bits >> 23) - 127, -126, 126)


def power_of_two(exponent: jax.Array) -> jax.Array:
    """Return 2^exponent in float32, exactly; 0 if it is subnormal.

    Example:
        >>> power_of_two(jnp.array([-200, -1, 0, 10])).tolist()
        [0.0, 0.5, 1.0, 1024.0]
    """
    bits = (jnp.clip(exponent, -127, 127) + 127).astype(jnp.int32) << 23
    return lax.bitcast_convert_type(bits, jnp.float32)


@traced_once
def length(x: jax.Array, axis: int | None = None) -> jax.Array:
    """Return the Euclidean norm, even if squares overflow or underflow float32.

    x is scaled by a power of two, which is exact, so ordinary norms are unchanged.

    Args:
        x: floating.
        axis: to reduce, and keep with length 1; ``None`` reduces all axes to a scalar.

    Example:
        >>> x = jnp.array([[3.0, 4.0], [3e-25, 4e-25], [3e25, 4e25]])
        >>> [f"{norm:.3g}" for norm in length(x, axis=1).ravel()]
        ['5', '5e-25', '5e+25']
    """
    power = exponent(largest_magnitude(x, axis))
    scaled = x * power_of_two(-power).astype(x.dtype)
    norm = jnp.linalg.norm(scaled.ravel() if axis is None else scaled, axis=axis)
    norm = norm if axis is None else jnp.expand_dims(norm, axis)
    return norm * power_of_two(power).astype(norm.dtype)


def divide(x: jax.Array, by: jax.Array) -> jax.Array:
    """Return x / by, correctly rounded, so that all programs give identical bits.

    XLA multiplies by the reciprocal if it knows that ``by`` is a single number, which
    is the case on devices but not under ``vmap``. It also rewrites x / (b / c) as
    x * c / b.

    Args:
        x: [...] floating.
        by: the divisor, in x's dtype; its shape broadcasts to that of x.

    Returns:
        The quotient, like x. A CPU rounds it correctly, and a GPU within two units.

    Example:
        >>> quotient = jax.jit(divide)(jnp.full(4, 7.0), jnp.float32(3))
        >>> quotient.tolist() == [float(np.float32(7) / np.float32(3))] * 4
        True
    """
    # This hides that the divisor is a broadcast. A barrier would write it to memory.
    return x / jnp.where(x == x, by, x)


def over_power(x: jax.Array, power: jax.Array) -> jax.Array:
    """Divide by the divisor of :func:`unit_scale`; return zero if the divisor is zero.

    This multiplies by the inverse, which is exact for a power of two. The reason is
    that XLA's CPU compiler fuses a product into the sum that reads it, but writes a
    quotient to memory first.
    """
    return x * jnp.where(power == 0, 0, 1 / jnp.where(power == 0, 1, power))


def saturate(x: jax.Array, dtype: DTypeLike) -> jax.Array:
    """Convert to a dtype, and clip to its finite range; NaN stays NaN."""
    limit = float(jnp.finfo(dtype).max)
    if x.dtype != jnp.float64:
        limit = min(limit, _FLOAT32_MAX)
    return jnp.clip(x, -limit, limit).astype(dtype)


@traced_once
def whole_bytes(x: jax.Array) -> jax.Array:
    """Convert integers 0 .. 255 in float32 to uint8.

    After adding 2^23, the integer is in the lowest bits of the float32 sum. On CPU a
    pass that computes codes takes a third less time than with XLA's conversion, which
    checks the range. GPUs convert instead: if a kernel stores the lowest byte of a
    float, some versions of CUDA's assembler store its value, clipped to 255.

    Example:
        >>> whole_bytes(jnp.array([0.0, 1.0, 127.0, 255.0])).tolist()
        [0, 1, 127, 255]
    """

    def lowest_bits(x):
        bits = lax.bitcast_convert_type(x + jnp.float32(2**23), jnp.uint32)
        return bits.astype(jnp.uint8)

    return lax.platform_dependent(x, cpu=lowest_bits, default=jnp.uint8)


# --- randomness ----------------------------------------------------------------------


def random_bits(seed: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Draw 32 random bits for each element, without an extra pass over memory.

    They are a hash of the element's index and the seed, equal on every backend: good
    for rounding and signs, but not for cryptography.

    Args:
        seed: [2] random uint32, such as ``jax.random.bits(key, (2,))``.
        shape: shape of the result.

    Returns:
        uint32 of that shape.

    References:
        The mixing function and its constants are from Wellons, `Hash Prospector`.

    Example:
        >>> seed = jax.random.bits(jax.random.key(0), (2,))
        >>> words = random_bits(seed, (2, 100_000)) / 2.0**32
        >>> round(float(words.mean()), 2), round(float(words.var()), 3)
        (0.5, 0.083)
    """
    return hashed(seed, lax.iota(jnp.uint32, math.prod(shape)).reshape(shape))


@traced_once
def hashed(seed: jax.Array, number: jax.Array) -> jax.Array:
    """Return the random bits of :func:`random_bits` for given indices; uint32."""
    return _mix_bits(_mix_bits(number + seed[0]) ^ seed[1])


def _sum_of_words(x: jax.Array) -> jax.Array:
    """Return the sum of an array of uint32, modulo 2^32.

    It adds the upper and the lower halves, because XLA's CPU compiler writes the terms
    of a single sum to memory, but not those of a pair.
    """
    zeros = np.uint32(0), np.uint32(0)
    high, low = lax.reduce(
        (x >> 16, x & 0xFFFF), zeros, _add_add_reducer, range(x.ndim)
    )
    return (high << 16) + low


def _add_add_reducer(a, b):
    return a[0] + b[0], a[1] + b[1]


def _mix_bits(x: jax.Array) -> jax.Array:
    """Mix the bits of a word: a bijection of uint32."""
    for shift, factor in ((16, 0x21F0AAAD), (15, 0xD35A2D97)):
        x = (x ^ (x >> shift)) * np.uint32(factor)
    return x ^ (x >> 15)


def randomly_up(key: jax.Array, fraction: jax.Array) -> jax.Array:
    """Return 1 with probability ``fraction`` in [0, 1), else 0; exact to 2^-32."""
    bits = random_bits(jax.random.bits(key, (2,), jnp.uint32), fraction.shape)
    return _is_up(bits, fraction)


def _is_up(bits: jax.Array, fraction: jax.Array) -> jax.Array:
    """Do :func:`randomly_up` with given random bits."""
    return (bits < (fraction * 2.0**32).astype(jnp.uint32)).astype(fraction.dtype)


def seeded(seed: jax.Array) -> jax.Array:
    """Make a key from a received seed, [2] uint32.

    All workers use the same generator, even if their own keys use another generator.
    """
    return jax.random.wrap_key_data(seed, impl="threefry2x32")
