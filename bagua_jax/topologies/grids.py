"""Tori and hypercubes."""

import math

import numpy as np

from bagua_jax.topologies.base import (
    MixingStep,
    Send,
    Topology,
    keeps_arguments,
    require_workers,
)

__all__ = ["hypercube", "torus"]


@keeps_arguments
def torus(n: int, shape: tuple[int, int] | None = None) -> Topology:
    r"""Mix with four neighbours on a grid that wraps around.

    Worker :math:`i = r b + c` is in row r and column c of an a x b grid.

    .. math:: x_{r,c}' = \tfrac15 (x_{r,c} + x_{r-1,c} + x_{r+1,c}
              + x_{r,c-1} + x_{r,c+1})

    Args:
        n: number of workers: a product a b of two factors of at least 2.
        shape: (a, b); by default the shape with a <= b that is nearest to a square.

    Returns:
        A symmetric topology of period 1; every worker sends four messages. On a side of
        2 both neighbours are the same worker, which gets one message and twice the
        weight. Eigenvalues: (1 + 2 cos(2 pi i / a) + 2 cos(2 pi j / b)) / 5; the second
        largest is (3 + 2 cos(2 pi / max(a, b))) / 5, the smallest -3/5 if a and b are
        even.

    Raises:
        ValueError: if n is not such a product, or shape does not have n elements.

    Example:
        >>> torus(12).mixing_matrix()[0].nonzero()[0].tolist()  # 3 x 4
        [0, 1, 3, 4, 8]
        >>> round(torus(12).contraction, 4)
        0.6
    """
    require_workers("torus", n)
    if shape is None:
        a = max(a for a in range(1, math.isqrt(n) + 1) if n % a == 0)
        if a == 1:
            raise ValueError(
                f"torus: n must be a product of two factors of at least 2, got n={n}. "
                "Use 'ring', which takes any n, or a number that is not prime."
            )
        shape = (a, n // a)
    if len(shape) != 2 or min(shape) < 2 or math.prod(shape) != n:
        raise ValueError(
            f"torus: shape must be two sides of at least 2 with product n={n}, got "
            f"{shape!r}. By default it is the one nearest to a square."
        )
    grid = np.arange(n).reshape(shape)
    sends = []
    for axis, side in enumerate(shape):
        for shift in (1, -1) if side > 2 else (1,):
            sources = np.roll(grid, shift, axis)
            pairs = sorted(zip(sources.ravel().tolist(), range(n), strict=True))
            sends.append(Send(tuple(pairs), (0.2 if side > 2 else 0.4,) * n))
    return Topology("torus", n, (MixingStep((0.2,) * n, tuple(sends)),))


def hypercube(n: int) -> Topology:
    r"""Mix with the workers whose index differs in one bit.

    .. math:: x_i' = \tfrac{1}{d+1} \Big(x_i + \sum_{k<d} x_{i \oplus 2^k}\Big),
              \quad d = \log_2 n

    Args:
        n: number of workers, a power of two.

    Returns:
        A symmetric topology of period 1; every worker sends d messages. Eigenvalues:
        1 - 2j/(d+1), C(d, j) times for j = 0..d; contraction (d-1)/(d+1) for d > 0.

    Raises:
        ValueError: if n is not a power of two.

    Example:
        >>> hypercube(8).eigenvalues()[:5].real.round(3).tolist()
        [1.0, 0.5, 0.5, 0.5, -0.5]
    """
    require_workers("hypercube", n)
    if n & (n - 1):
        raise ValueError(
            f"hypercube: n must be a power of two, got n={n}. Use 'static_exponential' "
            "or 'base_k', which take any n."
        )
    d = int(n).bit_length() - 1
    weights = (1 / (d + 1),) * n
    sends = (Send(tuple((i, i ^ 2**k) for i in range(n)), weights) for k in range(d))
    return Topology("hypercube", n, (MixingStep(weights, tuple(sends)),))
