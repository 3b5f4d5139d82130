"""QSGD: random rounding to equidistant levels of a norm."""

import math

import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.arguments import require_integer
from bagua_jax.compressors.base import Compressor, CompressorFacts
from bagua_jax.compressors.dithering import Grid, Norm, dithering

__all__ = ["qsgd"]


def qsgd(levels: int = 127, norm: Norm = "l2", bucket: int | None = None) -> Compressor:
    r"""Round each magnitude at random to a multiple of norm / s.

    .. math::
        u_j = s\,|x_j| / \|x\|,\quad l_j = \lfloor u_j \rfloor
        + \mathrm{Bernoulli}(u_j - \lfloor u_j \rfloor),\quad
        C(x)_j = \|x\|\,\mathrm{sign}(x_j)\, l_j / s

    in float32. Probabilities are exact to 2^-32.

    Args:
        levels: s, 1 .. 32767; static. There are 2s + 1 different codes.
        norm: ``"l2"``, or ``"max"`` for the largest magnitude; computed for each
            bucket.
        bucket: elements that share a norm; ``None`` for the whole vector.

    Returns:
        An unbiased compressor; needs a key. Payload: 4 bytes per bucket, and packed
        codes of 4 bits for s <= 7, 5 bits for s <= 15, ..., 8 bits for s <= 127, and so
        on up to 16 bits; five codes per byte for s = 1 and three for s = 2.

    Raises:
        ValueError: for an argument out of range; when compressing without a key.

    Notes:
        With d the vector's or the bucket's length, omega is

        - max norm: :math:`\big(\sqrt{1 + (d-1)/s^2} - 1\big)/2`, attained by
          (1, t, ..., t) with :math:`t = 1/(s + \sqrt{s^2 + d - 1})`;
        - L2 norm: :math:`\sqrt d/s - 1` if d >= 4 s^2, attained by equal elements;
          otherwise d/(4 s^2), attained, if 8 divides 4 s^2 - d, by a vector whose
          elements are all midway between levels.

        The paper's bound for the L2 norm, min(d/s^2, sqrt(d)/s), is larger. A NaN or
        infinity makes its whole bucket NaN. A bucket below the normal range of float32
        is decoded as zero. Decoded values beyond the dtype's range saturate.

    References:
        Alistarh et al., `QSGD: Communication-Efficient SGD via Gradient Quantization
        and Encoding`, 2017 (arXiv 1610.02132). The constants are derived from the
        concave envelope of a coordinate's variance (u - floor u)(ceil u - u).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> c = qsgd(levels=4, norm="max")
        >>> x = jnp.array([0.5, -1.0, 0.0, 0.25])
        >>> payload, _ = c.compress(jax.random.key(0), x, ())
        >>> c.decompress(payload, x).tolist()  # on the grid: exact
        [0.5, -1.0, 0.0, 0.25]
        >>> c.facts.payload_bytes(x), c.facts.omega(129)
        (6, 1.0)
    """
    require_integer("qsgd", "levels", levels, 1, 32767, "127 fills a byte.")
    name = f"qsgd(levels={levels}, norm={norm}, bucket={bucket})"

    def locate(u):
        below = jnp.floor(u * levels)
        return below, u * levels - below

    grid = Grid(top=levels, locate=locate, value=lambda index: index / levels)

    def omega(d: int) -> float:
        d = min(d, bucket or d)
        if norm == "max":
            return (math.sqrt(1 + (d - 1) / levels**2) - 1) / 2
        if d >= 4 * levels**2:
            return math.sqrt(d) / levels - 1
        return d / (4 * levels**2)

    def attained(d: int) -> np.ndarray | None:
        x, width = np.zeros(d), min(d, bucket or d)
        if norm == "max":
            x[:width] = 1 / (levels + math.sqrt(levels**2 + width - 1))
            x[0] = 1
        elif width >= 4 * levels**2:
            x[:width] = 1
        else:
            halves = _midway_vector(width, levels)
            if halves is None:
                return None
            x[:width] = halves
        return x

    return dithering(
        name,
        grid,
        norm,
        bucket,
        lambda payload_bytes: CompressorFacts(
            name=name,
            unbiased=True,
            omega=omega,
            payload_bytes=payload_bytes,
            source="derived; sharp, but an upper bound for l2 with d < 4 levels^2",
            attained=attained,
        ),
    )


def _midway_vector(d: int, levels: int) -> np.ndarray | None:
    """Find d odd numbers whose squares add up to 4 s^2, with s = ``levels``.

    Half of each number is midway between two levels. The numbers are 2a + 1 for d
    triangular numbers a(a+1)/2 that add up to (4 s^2 - d)/8. By Gauss's theorem, three
    nonzero triangular numbers are enough.
    """
    total, rest = divmod(4 * levels**2 - d, 8)
    if rest:
        return None
    limit = (math.isqrt(8 * total + 1) - 1) // 2
    for a in range(limit, -1, -1):
        for b in range(a, -1, -1):
            square = 8 * (total - (a * (a + 1) + b * (b + 1)) // 2) + 1
            if square > 0 and math.isqrt(square) ** 2 == square:
                return np.array(
                    [2 * a + 1, 2 * b + 1, math.isqrt(square)] + [1] * (d - 3)
                )
    return None
