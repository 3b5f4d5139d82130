"""Search for a Lyapunov function with a semidefinite program, and check it in NumPy.

All that is assumed of losses and compressors has the form ``w' F w + f . values >= 0``,
for the variables w of a period and the values of phi. V has the same form. A
*certificate* shows that V, and ``factor * V - E V(after the period)``, are each a sum
of assumptions with positive weights, a positive definite form, and positive values.

This is the search of Taylor, Van Scoy and Lessard, `Lyapunov Functions for First-Order
Methods`, 2018.
"""

import itertools
import math
import warnings
from typing import Any, NamedTuple

import numpy as np

from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory._proofs.period import Input, Period, Point

_PRECISION = 1e-4  # of log(rate), relative
_MAX_TRIALS = 40
FASTEST = 20.0  # the largest -log(factor) that is tried
_ROUNDING = 16 * np.finfo(float).eps
_SETTINGS: dict[str, Any] = {
    "direct_solve_method": "faer",  # the matrices are dense
    "max_threads": 1,
    "equilibrate_enable": False,  # `_solve` scales them
    "static_regularization_constant": 1e-6,  # the default often fails on them
    "tol_gap_rel": 1e-2,  # only the sign of the margin matters
    "tol_gap_abs": 1e-6,
    "tol_feas": 1e-7,
}


class Certificate(NamedTuple):
    """V = now' matrix now + weights . phi(models) falls by ``factor`` in a period."""

    factor: float
    matrix: np.ndarray
    weights: np.ndarray


class Conditions(NamedTuple):
    """What must be positive, as linear functions of the unknowns, which are axis 0."""

    positive: np.ndarray  # [unknowns, s, s]
    falls: np.ndarray  # [unknowns, N, N]
    numbers: np.ndarray  # [unknowns, k]: weights of assumptions and of values

    def at(self, unknowns: np.ndarray) -> list[np.ndarray]:
        """Return the two matrices and the numbers."""
        return [np.tensordot(unknowns, each, 1) for each in self]

    def hold(self, unknowns: np.ndarray) -> bool:
        """Return whether all are positive by more than rounding can explain."""
        *matrices, numbers = self.at(unknowns)
        *bounds, bound = Conditions(*map(abs, self)).at(_ROUNDING * abs(unknowns))
        return all(numbers > bound) and all(map(is_definite, matrices, bounds))


def is_definite(matrix: np.ndarray, error: np.ndarray) -> bool:
    """Return whether all matrices within these errors are positive definite."""
    if not (np.diag(matrix) > 0).all():
        return False
    scale = np.sqrt(np.outer(np.diag(matrix), np.diag(matrix)))
    worst = worst_error(error)
    return np.linalg.eigvalsh((matrix - worst) / scale)[0] > _ROUNDING


def worst_error(error: np.ndarray) -> np.ndarray:
    """Return a form that is above all matrices whose entries are within the errors."""
    size = np.sqrt(np.diag(error))
    return np.diag(size * (error @ (1 / size)))


def search(period: Period, slowest: float) -> Certificate | None:
    """Return the best certificate with -log(factor) >= slowest, if one is found."""
    fixed, per_factor, matrices, weights = _conditions(period)
    best, scaling = None, None

    def proves(speed: float, attempts: int = 1) -> bool:
        nonlocal best, scaling
        factor, like = math.exp(-speed), scaling
        pairs = zip(fixed, per_factor, strict=True)
        conditions = Conditions(*(a + factor * b for a, b in pairs))
        for _ in range(attempts):
            unknowns, margin = _solve(conditions, like)
            if unknowns is None:
                break
            like = conditions.at(unknowns)
            if conditions.hold(unknowns):
                matrix = np.tensordot(unknowns, matrices, 1)
                best, scaling = Certificate(factor, matrix, unknowns @ weights), like
                return True
            if margin < (-1e-5 if best else -1e-3):
                break
        return False

    low, high = slowest, min(FASTEST, _on_quadratics(period))
    if not (low < high and proves(low, attempts=6)):
        return None
    speed = high * (1 - _PRECISION / 2)  # often a quadratic is the worst case
    for _ in counted(range(_MAX_TRIALS), "worst_case: trial {} of at most {}"):
        if high <= low * (1 + _PRECISION):
            break
        low, high = (speed, high) if proves(speed, attempts=2) else (low, speed)
        speed = max(math.sqrt(low * high), high / 4)
    return best


def _on_quadratics(period: Period) -> float:
    """Return -log(factor) for the curvature mu or L without errors: a limit."""
    r, radii = period.inputs[0].variable, []
    for curvature in 0, 1:
        variables = np.eye(period.now.rows.shape[1], r)
        for worker, variable, query, value, *_ in period.inputs:
            missing = (curvature * (worker >= 0) * query - value) @ variables
            variables[variable] = missing / value[variable]
        ends = [(end.probability, end.rows[:r] @ variables) for end in period.ends]
        if len(ends) == 1:
            radii.append(abs(np.linalg.eigvals(ends[0][1])).max() ** 2)
        else:
            moments = np.sum([p * np.kron(a, a) for p, a in ends], 0)
            radii.append(abs(np.linalg.eigvals(moments)).max())
    return -np.log(max(radii))


def _outer(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    return (np.outer(a, b) + np.outer(b, a)) / 2


def assumptions(
    inputs: list[Input], size: int, *, of_twins: bool = True
) -> tuple[np.ndarray, ...]:
    """Return F [k, N, N], f [k, N], and whether each is an inequality or is zero.

    The value of phi at a gradient's query has the index of that gradient. Without
    ``of_twins``, it leaves out those that follow from swapping the virtual workers.
    """
    unit, zero, found = np.eye(size), np.zeros(size), []
    workers = {each.worker for each in inputs if of_twins or not each.is_twin}
    for worker in workers - {-1}:
        points = [(zero, zero, zero)]  # the optimum
        points += [
            (p.query, p.value, unit[p.variable]) for p in inputs if p.worker == worker
        ]
        for (x, g, a), (y, h, b) in itertools.permutations(points, 2):
            # phi(x) >= phi(y) + <h, x - y> + |g - h|^2 / 2
            found.append((-_outer(h, x - y) - _outer(g - h, g - h) / 2, a - b, True))
    for _, variable, v, e, correlation, is_twin in (x for x in inputs if x.worker < 0):
        is_new = of_twins or not is_twin
        found += [(_outer(v, v) - _outer(e, e), zero, True)] * is_new
        if correlation is not None:
            *earlier, last = unit[:variable]
            found += [(_outer(e, each), zero, False) for each in earlier] * is_new
            variance = (_outer(e, e) + _outer(last, last)) / 2
            found.append((_outer(e, last) - correlation * variance, zero, False))
    return tuple(map(np.array, zip(*found, strict=True)))


def _conditions(
    period: Period,
) -> tuple[Conditions, Conditions, np.ndarray, np.ndarray]:
    """Return the conditions as ``a + factor * b``, and V's matrix and weights.

    The unknowns are V's matrix and weights, and the weights of the assumptions on the
    first step and on all steps.
    """
    (s, size), inputs = period.now.rows.shape, period.inputs
    n = len(period.now.losses)
    first = inputs[: len(period.first_step.sources)]
    pairs = itertools.combinations_with_replacement(np.eye(s), 2)
    entries = np.array([_outer(*pair) for pair in pairs])
    assumed = [assumptions(some, size) for some in (first, inputs)]
    ends = np.cumsum([len(entries), n, *(len(each[0]) for each in assumed)])
    of_matrix, weights, *multipliers = np.split(np.eye(ends[-1]), ends[:-1], 1)
    matrices = np.tensordot(of_matrix, entries, 1)

    def mean_of_v(points: list[Point]) -> tuple[np.ndarray, np.ndarray]:
        forms = [p * rows.T @ matrices @ rows for p, rows, _ in points]
        values = [p * weights @ np.eye(size)[losses] for p, _, losses in points]
        return np.stack(forms).sum(0), np.stack(values).sum(0)

    now, now_values = mean_of_v([period.now])
    then, then_values = mean_of_v(period.ends)
    (early, early_values, early_signs), (late, late_values, late_signs) = (
        (np.tensordot(own, forms, 1), own @ values, own[:, is_inequality])
        for own, (forms, values, is_inequality) in zip(
            multipliers, assumed, strict=True
        )
    )
    few, many = (
        [p.variable for p in some if p.worker >= 0] for some in (first, inputs)
    )
    others = np.hstack([early_signs, late_signs, (now_values - early_values)[:, few]])
    end = first[-1].variable + 1
    positive = (now - early)[:, :end, :end]
    values = -(then_values + late_values)[:, many]
    return (
        Conditions(positive, -then - late, np.hstack([others, values])),
        Conditions(0 * positive, now, np.hstack([0 * others, now_values[:, many]])),
        matrices,
        weights,
    )


def _solve(
    conditions: Conditions, like: list[np.ndarray] | None
) -> tuple[np.ndarray | None, float]:
    """Return the unknowns that meet the conditions by the widest margin, and that.

    Near rate 1 a certificate spans more digits than a solver has. So the conditions
    are scaled such that an earlier solution, ``like``, has only ones.
    """
    import cvxpy as cp

    def sizes(values):
        return np.maximum(abs(values), 1e-18 * abs(values).max())

    *matrices, numbers = conditions
    if like is not None:
        numbers = numbers / sizes(like[2])
        for k, (values, vectors) in enumerate(map(np.linalg.eigh, like[:2])):
            white = vectors / np.sqrt(sizes(values))
            matrices[k] = white.T @ matrices[k] @ white
    blocks = [each.reshape(len(each), -1) for each in (*matrices, numbers)]
    whole = np.hstack(blocks)
    norms = np.linalg.norm(whole, axis=1, keepdims=True)
    u, values, _ = np.linalg.svd(whole / norms, full_matrices=False)
    to_unknowns = (u / norms / values)[:, values > _ROUNDING * values[0]]
    x, margin = cp.Variable(to_unknowns.shape[1]), cp.Variable()
    *flat, scalars = ((block.T @ to_unknowns) @ x for block in blocks)
    constraints: list[Any] = [scalars >= margin]
    total = cp.sum(scalars - 1)
    for entries, matrix in zip(flat, matrices, strict=True):
        ones = np.eye(matrix.shape[1])
        square = cp.reshape(entries, ones.shape, order="C")
        constraints.append(square >> margin * ones)
        total += cp.trace(square - ones)
    problem = cp.Problem(cp.Maximize(margin), [*constraints, total == 0])
    try:
        with warnings.catch_warnings(action="ignore"):  # `hold` judges the accuracy
            problem.solve(solver="CLARABEL", **_SETTINGS)
    except cp.SolverError:
        return None, -math.inf
    if x.value is None or margin.value is None:
        return None, -math.inf
    return to_unknowns @ np.asarray(x.value), np.asarray(margin.value).item()
