"""Expected squared errors of random compressors, element by element, without sampling.

Unbiased rounding of x between the grid points a <= x <= b has variance (x - a)(b - x).
A vector is the last axis; leading axes index independent vectors. Everything is
computed in float64.
"""

import numpy as np


def equidistant(levels: int) -> np.ndarray:
    """Return the grid 0, 1/levels, ..., 1."""
    return np.arange(levels + 1) / levels


def binary(levels: int) -> np.ndarray:
    """Return the grid 0, 2^(1 - levels), ..., 1/2, 1."""
    return np.append(0.0, 2.0 ** np.arange(1 - levels, 1))


def between(u: np.ndarray, grid: np.ndarray) -> np.ndarray:
    """Variance of unbiased rounding to a sorted grid that spans u."""
    below = np.clip(np.searchsorted(grid, u, side="right") - 1, 0, len(grid) - 2)
    return np.maximum((u - grid[below]) * (grid[below + 1] - u), 0)


def dithering(x: np.ndarray, grid: np.ndarray, norm: str, bucket: int | None = None):
    """Variance of rounding magnitudes, divided by their bucket's norm, to `grid`.

    The grid spans [0, 1].
    """
    out = np.empty_like(x, float)
    for start in range(0, x.shape[-1], bucket or x.shape[-1]):
        part = slice(start, start + (bucket or x.shape[-1]))
        order = 2 if norm == "l2" else np.inf
        length = np.linalg.norm(x[..., part], order, axis=-1, keepdims=True)
        u = np.abs(x[..., part]) / np.where(length == 0, 1, length)
        out[..., part] = between(np.minimum(u, 1), grid) * length**2
    return out


def blockwise(x: np.ndarray, bits: int, block: int) -> np.ndarray:
    """Variance of stochastic rounding to 2^bits levels that span each block's range."""
    out = np.empty_like(x, float)
    grid = equidistant(2**bits - 1)
    for start in range(0, x.shape[-1], block):
        part = slice(start, start + block)
        low = x[..., part].min(axis=-1, keepdims=True)
        size = np.ptp(x[..., part], axis=-1, keepdims=True)
        u = (x[..., part] - low) / np.where(size == 0, 1, size)
        out[..., part] = between(u, grid) * size**2
    return out


def levels_with_zero(low: float, high: float, bits: int) -> np.ndarray:
    """Of all grids with equal steps on each side of zero, find the finest by search."""
    top = 2**bits - 1
    if low >= 0 or high <= 0:
        return np.linspace(low, high, top + 1)
    k = min(range(1, top), key=lambda k: max(-low / k, high / (top - k)))
    return np.append(np.linspace(low, 0, k + 1), np.linspace(0, high, top - k + 1)[1:])


def blockwise_with_zero(x: np.ndarray, bits: int, block: int) -> np.ndarray:
    """Variance of stochastic rounding to the :func:`levels_with_zero` of each block."""
    out = np.empty_like(x, float)
    for row in np.ndindex(x.shape[:-1]):
        for start in range(0, x.shape[-1], block):
            part = x[row][start : start + block]
            grid = levels_with_zero(part.min(), part.max(), bits)
            out[row][start : start + block] = between(part, grid)
    return out


def natural(x: np.ndarray) -> np.ndarray:
    """Variance of rounding each magnitude to one of the two nearest powers of two."""
    mantissa, exponent = np.frexp(np.abs(x))  # mantissa in [1/2, 1)
    unit = np.where(x == 0, 0.0, (mantissa - 0.5) * (1 - mantissa))
    return unit * 4.0**exponent


def random_subset(x: np.ndarray, kept: int, scaled: bool) -> np.ndarray:
    """Squared error if each element is kept with probability kept/d."""
    share = kept / x.shape[-1]
    return x**2 * (1 / share - 1 if scaled else 1 - share)


def clipped_ternary(x: np.ndarray, clip: float) -> np.ndarray:
    """Squared error of clipping, and the variance of rounding to 0 and the maximum."""
    bound = clip * np.sqrt((x**2).mean(axis=-1, keepdims=True))
    y = np.clip(x, -bound, bound)
    return (x - y) ** 2 + dithering(y, equidistant(1), "max")
