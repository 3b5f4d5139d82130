"""Judge rounding by its effect on a long run.

An error of each step moves the resting point by about that error over 1 - rate. In a
sum that should be conserved it grows without end.
"""

import functools
from collections.abc import Iterator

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
    _require_stable(method, problems)
    if ignored <= _NOISE:
        return 0.0
    share = max(_last_distance(method, problems, factor), 2 * ignored / (1 - factor))
    if not share <= LARGEST_SHIFT:
        raise NoPredictionError(
            f"it does not rest at the optimum. It has terms of the size {ignored:.0e}, "
            f"and with 1 - rate = {1 - factor ** (1 / len(method.cycle)):.0e} they "
            f"move a long run by more than {LARGEST_SHIFT:g} of the optimum's size. "
            f"They come from a small weight decay, or from {ROUNDED_CONSTANTS}"
        )
    return share if share > 1e-9 else 0.0


def needs_float64(reading: Reading, problems: Problems, factor: float) -> bool:
    """Return whether a long run ends 1 % away once the constants are rounded."""
    exact = _last_distance(reading.method, problems, factor)
    return exact < 1e-3 and not _last_distance(reading.rounded, problems, factor) < 1e-2


def _require_stable(method: Method, problems: Problems) -> None:
    """Refuse a direction that no exact run reaches, but that grows in a real one."""
    for _, cycle in _on_quadratics(method, problems):
        growths, directions = np.linalg.eig(cycle)
        moves_mean = abs(directions[: method.workers.count].mean(0)) > 1e-9
        if (growth := abs(growths[moves_mean]).max(initial=0)) > 1 + 1e-4:
            raise NoPredictionError(
                "it converges only in exact arithmetic. A combination of its stored "
                "vectors should stay zero, but each period multiplies its rounding "
                f"errors by {growth:.5g}"
            )


def _last_distance(method: Method, problems: Problems, factor: float) -> float:
    """Return the distance from the optimum after long runs, less our own rounding."""
    periods = int(max(_LONG_RUN / len(method.cycle), 40 / (1 - factor)))
    distances = [
        (np.linalg.matrix_power(cycle, periods) @ prefix)[: method.workers.count, -1]
        - 1
        for prefix, cycle in _on_quadratics(method, problems)
    ]
    return float(np.abs(distances).max()) - 1e-15 * periods / (1 - factor)


def _on_quadratics(method: Method, problems: Problems) -> Iterator[list[np.ndarray]]:
    """Yield the prefix and the cycle as matrices for (z, 1), on losses with optimum 1.

    They have all terms of the steps, no compression, and the mean over the coins.
    """
    n = method.workers.count
    m = len(method.first)
    spread = np.sqrt(np.arange(n) / n) * (not problems.shared_optimum)
    targets = 1 + spread - spread.mean()

    def after(curvature: float, z: np.ndarray, step: Step) -> np.ndarray:
        rows, one = z[:m], z[m]
        for query, source in zip(step.queries, step.sources, strict=True):
            away = query[: len(rows)] @ rows - targets[source.worker] * one
            rows = np.vstack([rows, (0 if source.compressors else curvature) * away])
        return np.vstack(
            [np.tensordot(step.probabilities, step.matrices, 1) @ rows, one]
        )

    for curvature in problems.strong_convexity, problems.smoothness:
        yield [
            functools.reduce(functools.partial(after, curvature), steps, np.eye(m + 1))
            for steps in (method.prefix, method.cycle)
        ]
