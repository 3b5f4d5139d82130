r"""Asynchronous SGD: duration of steps, staleness of gradients, and stable step sizes.

On quadratics the second moments of the model are exact for a given schedule
(:func:`second_moments`). For exponential compute times they are also exact on average
over schedules (:class:`Arrivals`). For other distributions only the mean has a closed
form.
"""

import itertools
import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from bagua_jax.theory.modes import largest_stable

__all__ = [
    "Arrivals",
    "best_quorum",
    "bounded_seconds",
    "largest_fixed_delay_step",
    "largest_step_in_mean",
    "second_moments",
    "staleness_probability",
]
__dir__ = __all__.copy  # tab completion shows public names only


def staleness_probability(n: int, staleness: ArrayLike) -> np.ndarray:
    r"""Return the probability of each staleness, for exponential times of n workers.

    .. math:: P(\tau = k) = \tfrac1n \big( 1 - \tfrac1n \big)^k

    With exponential times, each message is equally likely to come from any worker. The
    mean staleness, n - 1, holds for all distributions.

    Example:
        >>> staleness_probability(4, [0, 1]).tolist()
        [0.25, 0.1875]
    """
    return (1 - 1 / n) ** np.asarray(staleness) / n


def largest_fixed_delay_step(staleness: int) -> float:
    r"""Return the largest stable :math:`\gamma h` if all gradients are equally stale.

    .. math:: 2 \sin \frac{\pi}{2 (2 \tau + 1)}

    Example:
        >>> largest_fixed_delay_step(0), round(largest_fixed_delay_step(15), 4)
        (2.0, 0.1013)
    """
    return 2 * math.sin(math.pi / (2 * (2 * staleness + 1)))


def largest_step_in_mean(n: int, shift: float, scale: float) -> float:
    r"""Return the largest :math:`\gamma h` with a stable mean model, for large n.

    Jobs take a + b times an exponential draw. The mean over draws follows
    :math:`x' = -\tfrac{n \gamma h}{a + b} \int f(s)\, x(t - s)\, ds`, where f is the
    density of the job times. Its first root crosses the imaginary axis at
    :math:`i \omega`:

    .. math:: a \omega + \arctan(b \omega) = \tfrac{\pi}{2},\qquad
              \gamma h = \tfrac{a + b}{n}\, \omega \sqrt{1 + b^2 \omega^2}

    Args:
        n: number of workers.
        shift: a, the constant part of the times; must be above 0. Without it the mean
            is always stable, and the second moments decide (:class:`Arrivals`).
        scale: b.

    Example:
        >>> round(largest_step_in_mean(16, 0.5, 0.5), 4)
        0.1419
    """
    low, high = 0.0, math.pi / (2 * shift)
    for _ in range(100):
        middle = (low + high) / 2
        if shift * middle + math.atan(scale * middle) < math.pi / 2:
            low = middle
        else:
            high = middle
    return (shift + scale) / n * low * math.hypot(1, scale * low)


def best_quorum(shift: float, scale: float) -> float:
    r"""Return the share of workers to wait for, to get gradients at the highest rate.

    The result holds for many workers. After q workers have finished, waiting for one
    more takes b/(n - q) seconds. This is worthwhile if it is less than the mean time
    per gradient so far. With the share f and r = a/b:

    .. math:: r - \ln(1 - f) = \frac{f}{1 - f}

    Args:
        shift: a, the constant part of a worker's time.
        scale: b, the mean of its exponential part.

    Example:
        >>> round(best_quorum(2.0, 1.0), 3), round(best_quorum(20.0, 1.0), 3)
        (0.778, 0.959)
    """
    low, high = 0.0, 1.0
    for _ in range(100):
        share = (low + high) / 2
        gain = shift / scale - math.log1p(-share) - share / (1 - share)
        low, high = (share, high) if gain > 0 else (low, share)
    return low


def bounded_seconds(n: int, staleness: int) -> float:
    r"""Return the mean seconds of an SSP step, for exponential times with mean 1.

    Workers are 0 to s + 1 jobs ahead of the slowest, and wait at s + 1. The numbers of
    workers at each lead form a Markov chain with less than
    :math:`\binom{n + s + 1}{s + 1}` states, which is solved: 330 states for 8 workers
    and s = 3. For n = 2 the result is :math:`(2 s + 3)/(2 s + 2)`, and for s = 0 the
    harmonic number :math:`H_n`.

    Args:
        n: number of workers.
        staleness: s, number of jobs that a worker may be ahead.

    Example:
        >>> bounded_seconds(2, 1), round(bounded_seconds(8, 1), 4)
        (1.25, 1.7925)
    """
    levels = staleness + 2
    states = [c for c in _worker_distributions(n, levels) if c[0]]
    index = {state: i for i, state in enumerate(states)}
    rates = np.zeros((len(states), len(states)))
    for state, i in index.items():
        for level in range(levels - 1):
            if state[level]:
                moved = list(state)
                moved[level] -= 1
                moved[level + 1] += 1
                if not moved[0]:  # the slowest finished a job: all leads shrink by 1
                    moved = [*moved[1:], 0]
                rates[index[tuple(moved)], i] += state[level]
                rates[i, i] -= state[level]
    rates[0] = 1  # probabilities sum to 1
    share = np.linalg.solve(rates, np.eye(len(states))[0])
    working = np.array([n - state[-1] for state in states])
    return float(n / (share @ working))


def _worker_distributions(n: int, levels: int) -> Iterator[tuple[int, ...]]:
    """Return all ways to distribute n workers over levels."""
    for walls in itertools.combinations(range(n + levels - 1), levels - 1):
        ends = (-1, *walls, n + levels - 1)
        yield tuple(b - a - 1 for a, b in itertools.pairwise(ends))


def second_moments(
    read: np.ndarray, weight: np.ndarray, step: float, noise: float = 0.0
) -> np.ndarray:
    r"""Return the exact :math:`E\,x_k^2` of a schedule, over the gradients' noise.

    .. math:: x_{k+1} = x_k - \sum_i w_{k,i} (a\, x_{r(k,i)} + q\, \xi_{k,i}),
              \qquad x_0 = 1

    on a quadratic of curvature h, with :math:`a = \gamma h` and
    :math:`q = \gamma \sigma`. It computes the covariance of all versions, so memory
    grows with :math:`K^2`.

    Args:
        read: [K, W] versions, -1 for padding, as in a
            :class:`~bagua_jax.virtual.Schedule`.
        weight: [K, W], 0 for padding.
        step: a.
        noise: q.

    Returns:
        [K + 1].

    Example (one worker: a factor (1 - a)^2 per step):
        >>> second_moments(np.arange(2)[:, None], np.ones((2, 1)), 0.5).tolist()
        [1.0, 0.25, 0.0625]
    """
    total = len(read)
    moments = np.zeros((total + 1, total + 1))
    moments[0, 0] = 1.0
    for k in range(total):
        w = weight[k].astype(np.float64)
        row = moments[k] - step * w @ moments[read[k]]
        row[k + 1] = row[k] - step * w @ row[read[k]] + noise**2 * (w**2).sum()
        moments[k + 1], moments[:, k + 1] = row, row
    return moments.diagonal()


class Arrivals(NamedTuple):
    r"""Second moments of asynchronous SGD on a quadratic, with exponential times.

    Each message is equally likely to come from any of n workers. Let :math:`x_i` be the
    model that worker i has. The four moments
    :math:`E\,x^2, E\,x x_i, E\,x_i^2, E\,x_i x_j` then follow a linear map. It is a
    reduced form of :class:`~bagua_jax.theory.moments.Lifted`, for any n.

    Attributes:
        n: number of workers.
        step: :math:`a = \gamma h`, the step size times the curvature.
        noise: :math:`\gamma \sigma`, the step size times the gradients' deviation.

    Example:
        >>> [round(Arrivals(n, 0.0).largest_step(), 3) for n in (1, 16, 1024)]
        [2.0, 0.386, 0.045]
    """

    n: int
    step: float
    noise: float = 0.0

    @property
    def matrix(self) -> np.ndarray:
        """The linear map [4, 4] that one message applies to the four moments."""
        a, p = self.step, 1 / self.n
        x = np.array([1, -2 * a, a * a, 0])  # E x^2 after the message
        eye = np.eye(4)
        cross = eye[1] - a * eye[3]  # E x x_i after a message of another worker
        pairs = 2 * p * cross + (1 - 2 * p) * eye[3]
        return np.stack(
            [
                x,
                p * x + (1 - p) * cross,
                p * x + (1 - p) * eye[2],
                pairs if self.n > 1 else 0 * x,
            ]
        )

    @property
    def _noise_term(self) -> np.ndarray:
        return self.noise**2 * np.array([1, 1 / self.n, 1 / self.n, 0])

    def energies(self, arrivals: int) -> np.ndarray:
        """Return E x^2 after 0, 1, ... messages, starting from x = 1 everywhere."""
        state, found = np.ones(4), [1.0]
        for _ in range(arrivals):
            state = self.matrix @ state + self._noise_term
            found.append(state[0])
        return np.array(found)

    def at(self, jobs: float) -> float:
        r"""Return E x^2 at a time, in units of the mean duration of a job.

        Messages are a Poisson process of rate n: :math:`e^{n t (M - I)}`.
        """
        map_ = np.zeros((5, 5))
        map_[:4, :4], map_[:4, 4] = self.matrix - np.eye(4), self._noise_term
        return float((_matrix_exp(self.n * jobs * map_) @ np.ones(5))[0])

    @property
    def rate(self) -> float:
        """Long-run factor by which each message multiplies the second moments."""
        return float(np.abs(np.linalg.eigvals(self.matrix)).max())

    def steady(self) -> float:
        """Return the steady E x^2, which is due to noise.

        Raises:
            ValueError: if the step is not stable.
        """
        if self.rate >= 1:
            raise ValueError(
                f"Arrivals: there is no steady state at step={self.step:g}. With "
                f"{self.n} workers it must be below {self.largest_step():.4g}."
            )
        return float(np.linalg.solve(np.eye(4) - self.matrix, self._noise_term)[0])

    def largest_step(self) -> float:
        r"""Return the largest stable :math:`\gamma h`, near :math:`\sqrt{2/n}`."""

        def is_stable(step):
            return self._replace(step=step).rate < 1 - 1e-12

        return largest_stable(is_stable, 4.0)


def _matrix_exp(matrix: np.ndarray) -> np.ndarray:
    """Return the exponential of a small matrix: a Taylor series, then squarings."""
    size = np.abs(matrix).sum(1).max()
    halvings = max(0, math.ceil(math.log2(size)) + 4)
    part = matrix / 2**halvings
    term = found = np.eye(len(matrix))
    for k in range(1, 16):
        term = term @ part / k
        found = found + term
    for _ in range(halvings):
        found = found @ found
    return found
