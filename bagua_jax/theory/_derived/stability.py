r"""The long-run factor and the limit of second moments, if noise grows with the error.

.. math:: S' = A S A^\top + \mathrm{spread}(S) + Q

Flat directions give this map many eigenvalues near 1, where Krylov methods stall. So
the rounds of A are summed exactly, and only the feedback through the noise is iterated.
Its spectral radius is the *gain*. The moments are stable if A is, and the gain is
below 1.
"""

import math
from collections.abc import Callable, Iterator

import numpy as np

from bagua_jax.theory._derived.step import NoPredictionError

Spread = Callable[[np.ndarray], np.ndarray]
"""A linear map from second moments to the covariance that chance adds in a round."""

STABLE = 1 - 1e-12
"""A round is stable if its factor is smaller."""

_SMALL = 6  # up to this size of A, the whole map is written as a matrix
_KRYLOV = 48
_RESTARTS = 20


def sandwich(matrices: np.ndarray, second: np.ndarray) -> np.ndarray:
    """Return the sum of D S D' over matrices D [..., K, m, m], for S [..., m, m]."""
    return (matrices @ second[..., None, :, :] @ matrices.swapaxes(-1, -2)).sum(-3)


def factor(
    matrix: np.ndarray, spread: Spread | None, near: float | None = None
) -> float:
    """Return the spectral radius: the discount at which the gain is 1.

    ``near`` is that of a similar map. The search starts there, and is less precise.
    """
    lowest = _of_mean(matrix)
    if spread is None or lowest == math.inf:
        return lowest
    if len(matrix) <= _SMALL:
        return _radius(np.kron(matrix, matrix) + as_matrix(spread, len(matrix)))

    def margin(gap: float) -> float:  # roughly linear in the gap
        return 1 / max(_gain(matrix, spread, lowest + gap), 1e-12) - 1

    gap = abs(1 - lowest) + 1e-9
    smallest = max(1e-9 * gap, 1e-14)
    if near is not None and lowest + smallest < near < 1e100:
        gap = near - lowest
    precision = 1e-7 if near is None else 1e-4
    value = margin(gap)
    overshoot = 1.2 if value < 0 else 1 / 1.2
    while smallest < gap < 1e100:
        previous = gap, value
        gap = max(gap * overshoot / min(max(1 + value, 1e-4), 1e4), smallest)
        value = margin(gap)
        if (value < 0) != (previous[1] < 0):
            ends = sorted([previous, (gap, value)])
            return lowest + narrowed(margin, ends[0], ends[1], precision)[1]
        overshoot *= overshoot
    return lowest if gap <= smallest else math.inf


def excess(matrix: np.ndarray, spread: Spread | None) -> float:
    """Return a number that crosses 0 where the moments become unstable."""
    of_mean = float(np.log(_of_mean(matrix) / STABLE))
    if spread is None:
        return of_mean
    if of_mean >= 0:
        return 1 + of_mean
    return 1 - 1 / max(_gain(matrix, spread, STABLE), 1e-6)


def limit(matrix: np.ndarray, spread: Spread | None, source: np.ndarray) -> np.ndarray:
    """Return the limit of stable moments, for Q = source."""
    summed = _all_rounds(matrix)
    total = first = summed(source)
    if spread is None:
        return total

    def feedback(second: np.ndarray) -> np.ndarray:
        return summed(spread(second))

    for restart in range(_RESTARTS):  # GMRES
        residual = first + feedback(total) - total
        size = np.linalg.norm(residual)
        if size <= (1e-9 if restart else 1e-13) * np.linalg.norm(total):
            return total
        correction = np.zeros(first.size)
        for basis, projected in _arnoldi(feedback, residual):
            system = np.eye(*projected.shape) - projected
            goal = size * np.eye(len(system))[0]
            weights = np.linalg.lstsq(system, goal)[0]
            correction = weights @ basis
            if np.linalg.norm(system @ weights - goal) <= 1e-11 * size:
                break
        total = total + correction.reshape(first.shape)
    raise _unsolved()


def narrowed(
    function: Callable[[float], float],
    negative: tuple[float, float],
    other: tuple[float, float],
    precision: float,
) -> tuple[float, float]:
    """Return two close points between which a function stops being negative.

    Args:
        function: of a positive number.
        negative: a point, and its negative value.
        other: a larger point, and its value.
        precision: the relative distance of the results.
    """
    low, below = negative
    high, above = other
    last = high, above, low, below
    for k in range(100):
        if high - low <= precision * high:
            break
        # The secant of the last two points, if it helps; else the middle.
        (a, fa, b, fb), point = last, (low + high) / 2
        if (
            fa != fb
            and k % 4 != 3
            and low < (root := b - fb * (b - a) / (fb - fa)) < high
        ):
            nudge = precision * high / 2
            point = min(max(root, low + nudge), high - nudge)
        value = function(point)
        low, high = (point, high) if value < 0 else (low, point)
        last = b, fb, point, value
    return low, high


def as_matrix(spread: Spread, size: int) -> np.ndarray:
    """Return the map as a matrix on flat second moments [size^2]."""
    units = np.eye(size * size).reshape(-1, size, size)
    return np.column_stack([spread(unit).ravel() for unit in units])


def _radius(matrix: np.ndarray) -> float:
    if not np.isfinite(matrix).all():
        return math.inf
    return float(abs(np.linalg.eigvals(matrix)).max())


def _of_mean(matrix: np.ndarray) -> float:
    return float(np.square(_radius(matrix))) if len(matrix) else 1.0


def _all_rounds(matrix: np.ndarray) -> Spread:
    """Return the map from Q to the sum of A^t Q A'^t; each power doubles the rounds."""
    powers = []
    while (size := abs(matrix).max(initial=0)) > 1e-10 and len(powers) < 64:
        powers.append(matrix)
        matrix = matrix @ matrix
        matrix[abs(matrix) < 1e-60 * size] = 0  # subnormal numbers are slow

    def summed(total: np.ndarray) -> np.ndarray:
        for power in powers:
            total = total + power @ total @ power.T
        return total

    return summed


def _gain(matrix: np.ndarray, spread: Spread, discount: float) -> float:
    """Return the gain if each round is divided by a discount; precisely only near 1.

    The radius is a real eigenvalue, because the map keeps matrices semidefinite.
    """
    summed = _all_rounds(matrix / math.sqrt(discount))
    start = np.eye(len(matrix))
    for _ in range(_RESTARTS):
        for basis, projected in _arnoldi(lambda s: summed(spread(s)) / discount, start):
            if not np.isfinite(projected).all():
                return math.inf
            values, vectors = np.linalg.eig(projected[:-1])
            gain = max(float(np.real(values).max()), 0.0)
            weights = vectors[:, np.real(values).argmax()]
            residual = abs(projected[-1] @ weights)
            allowed = 1e-9 + 1e-4 * gain * min(abs(gain - 1), 1)
            if residual <= allowed * (len(basis) > 2):
                return gain
            start = (np.real(weights) @ basis).reshape(matrix.shape)
    raise _unsolved()


def _arnoldi(
    apply: Spread, start: np.ndarray
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield a growing orthonormal basis [k, size], and the map in it [k + 1, k]."""
    basis = np.empty((_KRYLOV + 1, start.size))
    basis[0] = start.ravel() / np.linalg.norm(start)
    projected = np.zeros((_KRYLOV + 1, _KRYLOV))
    for k in range(1, _KRYLOV + 1):
        new = apply(basis[k - 1].reshape(start.shape)).ravel()
        size = np.linalg.norm(new)
        for _ in range(2):  # the second pass removes rounding errors
            shares = basis[:k] @ new
            projected[:k, k - 1] += shares
            new = new - shares @ basis[:k]
        rest = np.linalg.norm(new)
        is_complete = rest <= 1e-14 * size
        projected[k, k - 1] = 0 if is_complete else rest
        yield basis[:k], projected[: k + 1, :k]
        if is_complete:
            return
        basis[k] = new / rest


def _unsolved() -> NoPredictionError:
    return NoPredictionError(
        "its second moments cannot be solved in float64. Give the features similar "
        "scales, or use theory.trajectory"
    )
