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
_COIN_PERIODS = 5000
_EXPLODED = 1e32  # a factor on squared errors that leaves no digit of float64


def shift(method: Method, problems: Problems, ignored: float, factor: float) -> float:
    """Return how far the ignored terms move the resting point, or refuse them."""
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


def require_stable(reading: Reading, problems: Problems) -> None:
    """Refuse a direction that no exact run reaches, but that grows in a real one.

    Rounding reaches all directions, but cannot part copies that have the same bits.
    """
    method = reading.method
    n = method.workers.count
    equal = np.diag(reading.are_equal)
    parting = np.kron(equal, np.eye(n) - 1 / n)
    reached = np.pad(np.eye(len(parting)) - parting, (0, 1))
    growth = _growth_with_coins(method, problems, reached)
    for _, cycle in _on_quadratics(method, problems):
        growths, directions = np.linalg.eig(reached @ cycle @ reached)
        moves_a_model = abs(directions[:n]).max(0) > 1e-9
        growth = abs(growths[moves_a_model]).max(initial=growth)
    if growth > 1 + 1e-4:
        raise NoPredictionError(
            "it converges only in exact arithmetic. A combination of its stored "
            "vectors should stay zero, but each period multiplies its rounding "
            f"errors by {growth:.5g}. If it has a server's model, keep that in the "
            "state, and change it only by means"
        )


def _growth_with_coins(
    method: Method, problems: Problems, reached: np.ndarray
) -> float:
    """Return a period's factor on the models' errors in mean square, if they explode.

    The mean over the coins can hide that: it is small for the factors 1 and -2.
    """
    if all(len(step.probabilities) == 1 for step in method.cycle):
        return 0.0
    n = method.workers.count
    for curvature in problems.strong_convexity, problems.smoothness:
        sides = [
            reached @ on_quadratic(x, curvature, np.zeros(n)) for x in method.cycle
        ]
        second = reached
        sizes = []
        for _ in range(_COIN_PERIODS):
            for step, a in zip(method.cycle, sides, strict=True):
                second = np.tensordot(step.probabilities, a @ second @ a.mT, 1)
            sizes.append(np.trace(second[:n, :n]))
            if sizes[-1] > _EXPLODED and len(sizes) > 1:
                return float(np.sqrt(sizes[-1] / sizes[0]) ** (1 / (len(sizes) - 1)))
    return 0.0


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
        sides = on_quadratic(step, curvature, targets)
        return np.tensordot(step.probabilities, sides, 1) @ z

    for curvature in problems.strong_convexity, problems.smoothness:
        yield [
            functools.reduce(functools.partial(after, curvature), steps, np.eye(m + 1))
            for steps in (method.prefix, method.cycle)
        ]


def on_quadratic(step: Step, curvature: float, targets: np.ndarray) -> np.ndarray:
    """Return a step on quadratics as matrices [sides, m + 1, m + 1] for (z, 1)."""
    rows, (one,) = np.split(np.eye(step.matrices.shape[1] + 1), [-1])
    for query, source in zip(step.queries, step.sources, strict=True):
        away = query[: len(rows)] @ rows - targets[source.worker] * one
        rows = np.vstack([rows, (0 if source.compressors else curvature) * away])
    return np.stack([np.vstack([matrix @ rows, one]) for matrix in step.matrices])
