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
    r"""Return the probability of each staleness k in asynchronous SGD with n workers.

    .. math:: P(\tau = k) = \tfrac1n \big( 1 - \tfrac1n \big)^k

    The formula assumes exponentially distributed compute times, so that each message is
    equally likely to come from any worker. The mean staleness, n - 1, holds for all
    distributions.

    Example:
        >>> staleness_probability(4, [0, 1]).tolist()
        [0.25, 0.1875]
    """
    return (1 - 1 / n) ** np.asarray(staleness) / n


def largest_fixed_delay_step(staleness: int) -> float:
    r"""Return the largest stable :math:`\gamma h` if all gradients are equally stale.

    .. math:: 2 \sin \frac{\pi}{2 (2 \tau + 1)}

    Here gamma is the learning rate, h the curvature, and tau is ``staleness``.

    Example:
        >>> largest_fixed_delay_step(0), round(largest_fixed_delay_step(15), 4)
        (2.0, 0.1013)
    """
    return 2 * math.sin(math.pi / (2 * (2 * staleness + 1)))


def largest_step_in_mean(n: int, shift: float, scale: float) -> float:
    r"""Return the largest :math:`\gamma h` for which the expected model is stable.

    Here gamma is the learning rate and h the curvature. The result holds for large n. A
    job takes the time a + b E, where E is exponentially distributed with mean 1. The
    expected model x follows
    :math:`x' = -\tfrac{n \gamma h}{a + b} \int f(s)\, x(t - s)\, ds`, where f is the
    density of the job times. It becomes unstable when the first root of its
    characteristic equation crosses the imaginary axis, at :math:`i \omega`:

    .. math:: a \omega + \arctan(b \omega) = \tfrac{\pi}{2},\qquad
              \gamma h = \tfrac{a + b}{n}\, \omega \sqrt{1 + b^2 \omega^2}

    Args:
        n: number of workers.
        shift: a, the constant part of a job's time; must be above 0. With a = 0 the
            expected model is always stable, and only the second moments limit the step
            size (:class:`Arrivals`).
        scale: b, the mean of the exponential part of a job's time.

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

    The result holds for a large number n of workers. After q workers have finished,
    waiting for one more takes b/(n - q) seconds. This is worthwhile if it is less than
    the mean time per gradient so far. With r = a/b, the best share f solves:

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
    r"""Return the mean seconds per step of stale synchronous parallel training (SSP).

    Job times are exponentially distributed with mean 1. Each worker is 0 to s + 1 jobs
    ahead of the slowest one, and waits while it is s + 1 jobs ahead. The numbers of
    workers with each lead form a Markov chain, and this function solves for its steady
    state. The chain has fewer than :math:`\binom{n + s + 1}{s + 1}` states, for example
    330 for 8 workers and s = 3. For n = 2 the result is :math:`(2 s + 3)/(2 s + 2)`,
    and for s = 0 it is the harmonic number :math:`H_n`.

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
    """Yield all tuples of ``levels`` worker counts that sum to n."""
    for walls in itertools.combinations(range(n + levels - 1), levels - 1):
        ends = (-1, *walls, n + levels - 1)
        yield tuple(b - a - 1 for a, b in itertools.pairwise(ends))


def second_moments(
    read: np.ndarray, weight: np.ndarray, step: float, noise: float = 0.0
) -> np.ndarray:
    r"""Return the exact :math:`E\,x_k^2` of a schedule, over the gradients' noise.

    .. math:: x_{k+1} = x_k - \sum_i w_{k,i} (a\, x_{r(k,i)} + q\, \xi_{k,i}),
              \qquad x_0 = 1

    Here :math:`x_k` is the model after k updates, on a quadratic of curvature h.
    Message i of update k has the weight :math:`w_{k,i}`, is computed from version
    :math:`r(k,i)` of the model, and has noise :math:`\xi_{k,i}` of variance 1. The
    function computes the covariance of all versions, so memory grows with the square of
    the number of updates K.

    Args:
        read: r [K, W], the version that each of up to W messages per update was
            computed from; -1 for padding, as in a :class:`~bagua_jax.virtual.Schedule`.
        weight: w [K, W], 0 for padding.
        step: :math:`a = \gamma h`, the learning rate times the curvature.
        noise: :math:`q = \gamma \sigma`, the learning rate times the standard deviation
            of the gradients.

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

    Each message is equally likely to come from any of n workers. Let x be the server's
    model, and :math:`x_i` the model that worker i has. The four moments
    :math:`E\,x^2, E\,x x_i, E\,x_i^2, E\,x_i x_j` then follow a linear map. This map is
    the operator of :class:`~bagua_jax.theory.moments.Lifted`, reduced to four numbers
    for any n.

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
        """Return E x^2 after 0 to ``arrivals`` messages; all models start at 1."""
        state, found = np.ones(4), [1.0]
        for _ in range(arrivals):
            state = self.matrix @ state + self._noise_term
            found.append(state[0])
        return np.array(found)

    def at(self, jobs: float) -> float:
        r"""Return E x^2 at the time t = ``jobs``, measured in mean job durations.

        Messages arrive as a Poisson process of rate n. So the moments are multiplied by
        :math:`e^{n t (M - I)}`, where M is :attr:`matrix`.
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
        r"""Return the largest stable ``step``, which is about :math:`\sqrt{2/n}`."""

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
