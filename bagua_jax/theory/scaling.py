r"""Choose the number of workers that reaches a goal in the shortest time.

The time is the number of steps times the seconds per step. More workers average more
gradients per step, so fewer steps are needed, until curvature instead of noise limits
progress. But each step takes longer, because there are more workers to wait for and to
communicate with. The number of steps is exact on quadratics (:class:`NoisyQuadratic`);
otherwise it follows from the gradient noise scale (:func:`noise_scale`,
:func:`steps_by_noise_scale`).
"""

import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

__all__ = [
    "Choice",
    "NoisyQuadratic",
    "how_many_workers",
    "noise_scale",
    "steps_by_noise_scale",
]
__dir__ = __all__.copy  # tab completion shows public names only


class NoisyQuadratic(NamedTuple):
    r"""The loss :math:`\tfrac12 \sum_j h_j x_j^2` with noisy gradients.

    SGD with learning rate gamma on the mean of n gradients follows, element by element,

    .. math:: E\,x_{t+1}^2 = (1 - \gamma h)^2\, E\,x_t^2 + \tfrac{\gamma^2 \sigma^2}{n}

    Attributes:
        curvature: h [d], above 0.
        start: initial x, one number or [d].
        sigma: standard deviation of each element of a worker's gradient.

    Example:
        >>> problem = NoisyQuadratic(np.array([1.0, 0.1]), 1.0, sigma=0.5)
        >>> [problem.best_step(0.005, n)[0] for n in (1, 4, 16, 64)]
        [610, 156, 43, 15]
    """

    curvature: np.ndarray
    start: ArrayLike = 1.0
    sigma: float = 0.0

    def loss(self, steps: ArrayLike, learning_rate: float, n: int = 1) -> np.ndarray:
        """Return the expected loss after these numbers of steps, with n workers."""
        h = np.asarray(self.curvature, float)
        e = np.square(np.asarray(self.start))
        factor = (1 - learning_rate * h) ** 2
        added = (learning_rate * self.sigma) ** 2 / n
        if (factor >= 1).any():
            return np.full(np.shape(steps), math.inf)
        floor = added / (1 - factor)
        left = floor + (e - floor) * factor ** np.asarray(steps)[..., None]
        return 0.5 * (h * left).sum(-1)

    def steps_to(self, target: float, learning_rate: float, n: int = 1) -> float:
        """Return the number of steps to an expected loss; infinite if never reached."""
        if not self.loss(10**9, learning_rate, n) < target:
            return math.inf
        low, high = -1, 1
        while self.loss(high, learning_rate, n) > target:
            low, high = high, 2 * high
        while high - low > 1:
            middle = (low + high) // 2
            reached = self.loss(middle, learning_rate, n) <= target
            low, high = (low, middle) if reached else (middle, high)
        return high

    def best_step(self, target: float, n: int = 1) -> tuple[float, float]:
        """Return the fewest steps to a target loss, and the best learning rate."""
        largest = 2 / np.max(self.curvature)
        rates = (largest * np.geomspace(1e-4, 0.999, 200)).tolist()
        return min((self.steps_to(target, rate, n), rate) for rate in rates)


def noise_scale(gradients: ArrayLike, batch_size: int = 1) -> float:
    r"""Estimate the gradient noise scale from the gradients of several workers.

    .. math:: B = \frac{\mathrm{tr}\,\Sigma}{|G|^2}

    Here :math:`\Sigma` is the covariance of one sample's gradient, and G is the mean
    gradient. B is the batch size at which the noise of a gradient is as large as its
    mean. The estimates of the numerator and the denominator are both unbiased; each is
    summed over the steps before they are divided.

    Args:
        gradients: [steps, n, d], or [n, d] for one step; of n workers with equal
            parameters.
        batch_size: samples per gradient.

    Returns:
        B in samples; infinite if the mean cannot be separated from the noise.

    References:
        McCandlish et al., `An Empirical Model of Large-Batch Training`, 2018.

    Example:
        >>> rng = np.random.default_rng(0)
        >>> seen = 0.5 + rng.standard_normal((20, 64, 1000))
        >>> round(noise_scale(seen), 1)  # 1 / 0.5^2
        4.0
    """
    found = np.asarray(gradients, np.float64)
    found = found[None] if found.ndim == 2 else found
    n = found.shape[1]
    if n < 2:
        raise ValueError(
            f"noise_scale: gradients must be those of at least 2 workers, got {n}. "
            "Split a batch in two."
        )
    noise = found.var(1, ddof=1).sum()
    mean = (found.mean(1) ** 2).sum() - noise / n
    return float(batch_size * noise / mean) if mean > 0 else math.inf


def steps_by_noise_scale(least: float, scale: float, batch: ArrayLike) -> np.ndarray:
    r"""Return the number of steps needed to reach a goal with a given batch size.

    .. math:: s_{\min} (1 + B / b)

    Args:
        least: :math:`s_{\min}`, the number of steps without noise.
        scale: B, from :func:`noise_scale`.
        batch: b, samples per step of all workers together.

    References:
        McCandlish et al., `An Empirical Model of Large-Batch Training`, 2018.

    Example:
        >>> steps_by_noise_scale(100, 64, [1, 64]).tolist()
        [6500.0, 200.0]
    """
    return least * (1 + scale / np.asarray(batch, float))


class Choice(NamedTuple):
    """The predicted time with one number of workers.

    Attributes:
        workers: n.
        steps: steps to the goal.
        step_seconds: seconds per step.
    """

    workers: int
    steps: float
    step_seconds: float

    @property
    def seconds(self) -> float:
        """Time to the goal."""
        return self.steps * self.step_seconds


def how_many_workers(
    steps: Callable[[int], float],
    step_seconds: Callable[[int], float],
    workers: Iterable[int],
) -> list[Choice]:
    """Predict the time to a goal for several numbers of workers; the best comes first.

    Args:
        steps: n -> steps to the goal.
        step_seconds: n -> seconds per step, such as those of the slowest worker
            (:meth:`ShiftedExponential.synchronous
            <bagua_jax.network.ShiftedExponential.synchronous>`) plus the exchange
            (:func:`bagua_jax.network.all_reduce`).
        workers: the numbers to compare.

    Example:
        >>> best, *_ = how_many_workers(
        ...     lambda n: steps_by_noise_scale(100, 64, n),
        ...     lambda n: 0.1 + 0.002 * n, (1, 16, 64, 256))
        >>> best.workers, round(best.seconds, 1)
        (64, 45.6)
    """
    found = [Choice(n, float(steps(n)), float(step_seconds(n))) for n in workers]
    return sorted(found, key=lambda choice: choice.seconds)
