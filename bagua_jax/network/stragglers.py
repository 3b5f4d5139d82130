"""The time lost when workers wait for the slowest one."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from bagua_jax._internal.arguments import require, require_within

__all__ = ["ShiftedExponential"]


@dataclass(frozen=True)
class ShiftedExponential:
    r"""A distribution of compute times: a constant plus an exponential part.

    .. math::
        P(T > t) = e^{-(t - a)/b}, \quad t \ge a, \qquad
        E\,T = a + b, \qquad E \max_{i \le n} T_i = a + b \sum_{k=1}^n \tfrac1k

    T is the compute time of one worker's step. Synchronous workers wait in every step
    for the slowest of n workers; asynchronous ones do not wait.

    Args:
        shift: a, seconds that every step takes; at least 0.
        scale: b, mean seconds of the exponential part; at least 0.

    Raises:
        ValueError: if a number is outside its range.

    Example (128 workers, each 10 % slower on average than its fastest step):
        >>> steps = ShiftedExponential(shift=1.0, scale=0.1)
        >>> round(steps.synchronous(128), 3), steps.asynchronous
        (1.543, 1.1)
    """

    shift: float
    scale: float

    def __post_init__(self) -> None:
        require_within("ShiftedExponential", "shift", self.shift, 0)
        require_within("ShiftedExponential", "scale", self.scale, 0)

    @property
    def asynchronous(self) -> float:
        """Expected seconds of a step that does not wait for other workers, a + b."""
        return self.shift + self.scale

    def synchronous(self, n: int, fastest: int | None = None) -> float:
        r"""Expected seconds of a step that waits for the fastest k of n workers.

        .. math:: a + b (H_n - H_{n-k}), \quad H_n = \sum_{i=1}^n \tfrac1i

        Args:
            n: number of workers; at least 1.
            fastest: k in [1, n]; by default n, all workers.

        Raises:
            ValueError: if a count is outside its range.
        """
        return self.shift + self.scale * math.fsum(_arrival_gaps(n, fastest))

    def deviation(self, n: int, fastest: int | None = None) -> float:
        """Return the standard deviation of a :meth:`synchronous` step, in seconds."""
        return self.scale * math.hypot(*_arrival_gaps(n, fastest))

    def sample(self, rng: np.random.Generator, shape: Sequence[int]) -> np.ndarray:
        """Draw compute times, for simulations."""
        return self.shift + self.scale * rng.standard_exponential(tuple(shape))


def _arrival_gaps(n: int, fastest: int | None) -> list[float]:
    """Return the mean times between workers finishing, in units of ``scale``.

    The time is 1/i while i workers are still running.
    """
    k = n if fastest is None else fastest
    rule = "ShiftedExponential: n must be at least 1, and fastest from 1 to n"
    require(1 <= k <= n, rule, (n, fastest))
    return [1 / left for left in range(n, n - k, -1)]
