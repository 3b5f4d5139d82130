"""The min-max codec in two versions: BAGUA's original and that of bagua_jax.

Every operation is a float32 operation, in the order of the equations. A chunk is the
last axis; leading axes index independent chunks.
"""

from typing import NamedTuple

import numpy as np

f32 = np.float32
LEVELS = f32(255)
EPSILON = f32(1e-7)
EXACT_INTEGERS = f32(2**24)  # beyond it float32 skips integers


class BaguaCodec(NamedTuple):
    """The result of BAGUA's original code for one chunk.

    Attributes:
        codes: float32 `[d]`, integers (or NaN) as they are *before* the conversion to
            u8; clamped above only.
        decoded: float32 `[d]`, the decoding of these unconverted `codes`.
        well_defined: whether every code is an integer of 0..255, so that the
            conversion to u8, and hence the original, is defined on this input.
    """

    codes: np.ndarray
    decoded: np.ndarray
    well_defined: bool


class Rounding:
    """Round half to even, and remember which entries were close to a tie.

    Two correct programs may differ in the last bit of a value that is rounded, because
    compilers choose the order of sums and fuse multiplications. The rounded value is
    still the same unless the value is very close to a half-integer. An entry within
    `window` of a half-integer is *near a tie*. Its address is `(call, flat index)`, and
    a second run with that address in `flips` rounds it the other way.

    Attributes:
        near: addresses of the near-ties of this run, in order.
    """

    def __init__(self, flips=frozenset(), window=0.0):
        self.flips, self.window = frozenset(flips), window
        self.calls, self.near = 0, []

    def __call__(self, x):
        with np.errstate(invalid="ignore", over="ignore"):
            rounded = np.atleast_1d(np.rint(x))
            if self.window:
                exact = np.atleast_1d(np.asarray(x, np.float64))
                distance = np.abs(exact - np.floor(exact) - 0.5)
                for index in np.flatnonzero(distance <= self.window):
                    address = (self.calls, int(index))
                    self.near.append(address)
                    if address in self.flips:
                        below = np.floor(exact.flat[index])
                        rounded.flat[index] = 2 * below + 1 - rounded.flat[index]
        self.calls += 1
        return rounded.reshape(np.shape(x)).astype(f32)


def bagua_codec(x):
    """Encode and decode one chunk literally as the original code does.

    Args:
        x: float32 `[d]`.

    Returns:
        BaguaCodec.
    """
    x = np.asarray(x, f32)
    with np.errstate(all="ignore"):
        mn, mx = x.min(), x.max()
        scale = LEVELS / (mx - mn + EPSILON)
        upper = np.rint(mx * scale)
        lower = upper - LEVELS
        codes = np.minimum(np.rint(x * scale), upper) - lower
        decoded = (codes + lower) / scale
        well_defined = bool(np.isfinite(scale) and scale > 0)
        well_defined &= bool(np.all((codes >= 0) & (codes <= LEVELS)))
    return BaguaCodec(codes.astype(f32), decoded.astype(f32), well_defined)


def minmax_uint8(x, rounding=np.rint):
    """Encode and decode chunks with bagua_jax's codec, which accepts every input.

    It uses the original's zero-aligned grid, clamped at both ends, if the integers of
    that grid are exact in float32. Otherwise the grid starts at the minimum. A chunk
    with a non-finite value decodes to NaN everywhere.

    Args:
        x: float32 `[..., d]`.
        rounding: rounds half to even, elementwise.

    Returns:
        The decoded chunks, float32 `[..., d]`.
    """
    x = np.asarray(x, f32)
    if x.shape[-1] == 0:
        return x
    with np.errstate(all="ignore"):
        mn, mx = x.min(-1, keepdims=True), x.max(-1, keepdims=True)
        span = mx - mn
        scale = LEVELS / (span + EPSILON)
        largest = np.maximum(np.abs(mn), np.abs(mx))
        aligned_here = (largest * scale <= EXACT_INTEGERS) & np.isfinite(span)
        aligned = _zero_aligned(x, mx, scale, rounding, aligned_here)
        offset = _from_minimum(x, mn, mx, rounding, ~aligned_here)
        decoded = np.where(aligned_here, aligned, offset)
        finite = np.isfinite(x).all(-1, keepdims=True)
        return np.where(finite, decoded, f32(np.nan)).astype(f32)


def _zero_aligned(x, mx, scale, rounding, used):
    upper = rounding(np.where(used, mx * scale, f32(0)))
    lower = upper - LEVELS
    nearest = rounding(np.where(used, x * scale, f32(0)))
    codes = np.clip(np.minimum(nearest, upper) - lower, f32(0), LEVELS)
    return (codes + lower) / scale


def _from_minimum(x, mn, mx, rounding, used):
    half = f32(0.5)
    halved = ~np.isfinite(mx - mn)  # the range itself overflows: work at half size
    low, values = np.where(halved, half * mn, mn), np.where(halved, half * x, x)
    step = (np.where(halved, half * mx, mx) - low) / LEVELS
    quotient = np.where(used & (step > 0), (values - low) / step, f32(0))
    codes = np.clip(rounding(quotient), f32(0), LEVELS)
    decoded = low + codes * step
    return np.where(halved, f32(2) * decoded, decoded)
