"""Judge rounded constants by their effect on a long run.

An error of each step moves the resting point by about that error over 1 - rate. In a
sum that should be conserved it grows without end.
"""

import functools

import numpy as np

from bagua_jax.theory._derived.step import ROUNDED_CONSTANTS, NoPredictionError
from bagua_jax.theory._proofs.period import Problems
from bagua_jax.theory._proofs.reading import Method, Reading
from bagua_jax.theory._proofs.steps import Step

LARGEST_SHIFT = 1e-5
"""How far from the optimum, as a share of its size, a proved method may rest."""

_NOISE = 1e-13  # of our own arithmetic
_LONG_RUN = 10**6  # steps


def shift(method: Method, problems: Problems, ignored: float, factor: float) -> float:
    """Return how far the ignored terms move the resting point, or refuse them."""
    if ignored <= _NOISE:
        return 0.0
    share = max(_last_distance(method, problems, factor), 2 * ignored / (1 - factor))
    if not share <= LARGEST_SHIFT:
        raise NoPredictionError(
            f"it does not rest at the optimum. It has terms of the size {ignored:.0e}, "
            f"and with 1 - rate = {1 - factor ** (1 / len(method.cycle)):.0e} they move "
            f"a long run by more than {LARGEST_SHIFT:g} of the optimum's size. They come "
            f"from a small weight decay, or from {ROUNDED_CONSTANTS}"
        )
    return share


def needs_float64(reading: Reading, problems: Problems, factor: float) -> bool:
    """Return whether a long run ends 1 % away once the constants are rounded."""
    exact = _last_distance(reading.method, problems, factor)
    return exact < 1e-3 and not _last_distance(reading.rounded, problems, factor) < 1e-2


def _last_distance(method: Method, problems: Problems, factor: float) -> float:
    """Return the distance from the optimum 1 after long runs on quadratics.

    They have all terms of the steps, no compression, and the mean over the coins.
    """
    n = method.workers.count
    m = len(method.first)
    spread = np.sqrt(np.arange(n) / n) * (not problems.shared_optimum)
    targets = 1 + spread - spread.mean()
    periods = int(max(_LONG_RUN / len(method.cycle), 40 / (1 - factor)))

    def after(curvature: float, z: np.ndarray, step: Step) -> np.ndarray:
        rows, one = z[:m], z[m]
        for query, source in zip(step.queries, step.sources, strict=True):
            away = query[: len(rows)] @ rows - targets[source.worker] * one
            rows = np.vstack([rows, (0 if source.compressors else curvature) * away])
        return np.vstack(
            [np.tensordot(step.probabilities, step.matrices, 1) @ rows, one]
        )

    distances = []
    for curvature in problems.strong_convexity, problems.smoothness:
        prefix, cycle = (
            functools.reduce(functools.partial(after, curvature), steps, np.eye(m + 1))
            for steps in (method.prefix, method.cycle)
        )
        distances.append((np.linalg.matrix_power(cycle, periods) @ prefix)[:n, m] - 1)
    return float(np.abs(distances).max())
