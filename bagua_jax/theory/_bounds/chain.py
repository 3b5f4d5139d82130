"""Bound the distance to the optimum in every step, by a chain of Lyapunov functions.

Each stage has a function V like that of ``certificate``. With C, a weighted sum of the
numbers of the :class:`Start`, the assumptions must imply that

- C >= E V before the first step, for all its gradients and errors;
- rate * V >= E V of the next stage;
- V >= the squared distance of the workers' mean model from the optimum.

So the mean of that distance is at most C * rate^t. The cycle is closed by its last
step, or by one inequality for the *whole* period. That takes longer, but compares all
gradients of the period, as ``worst_case`` does.

The workers' mean and their deviations are orthogonal. So with virtual workers, each
condition splits into two *halves*, and the second worker's assumptions add nothing.
"""

import itertools
import math
from typing import NamedTuple

import numpy as np

from bagua_jax.theory._bounds.stages import Stage, Stages
from bagua_jax.theory._nonconvex import semidefinite
from bagua_jax.theory._nonconvex.semidefinite import ONE, Conditions, Terms
from bagua_jax.theory._proofs import certificate, period
from bagua_jax.theory._proofs.period import Input, Point

_PRECISION = 1e-2  # of C, relative
_LEAST_COST = 1e-9  # relative; a factor without any cost could grow without end


class Start(NamedTuple):
    """Upper bounds on the start x_0 of a run, with means over the workers i.

    Attributes:
        distance: |x_0 - x*|^2.
        optimum: |x*|^2.
        gradients: mean |grad f_i(x*)|^2 / L^2.
        change: mean |grad f_i(x_0) - grad f_i(x*)|^2 / L^2.
        gap: mean (f_i(x_0) - f_i(x*)) / L.
    """

    distance: float
    optimum: float
    gradients: float
    change: float
    gap: float


def constant(
    stages: Stages, start: Start, speed: float, *, is_whole: bool
) -> float | None:
    """Return a certified C for the rate exp(-speed), if one is found."""
    chain = _Chain(stages, math.exp(-speed))
    path = stages.prefix + stages.cycle
    functions = [*map(chain.function_above_distance, path)]
    for t, pair in enumerate(itertools.pairwise(path)):
        chain.require_fall([*pair], functions[t], functions[t + 1])
    head = functions[len(stages.prefix)]
    if is_whole:
        chain.require_fall([*stages.cycle, stages.cycle[0]], head, head)
    else:
        chain.require_fall([stages.cycle[-1], stages.cycle[0]], functions[-1], head)
    factors = chain.factors_of_start(path[0], functions[0])
    costs = np.zeros(chain.conditions.count)
    costs[[*factors.values()]] = [start[k] for k in factors]
    unit = costs.max() or 1.0
    shares = costs / unit
    shares[[*factors.values()]] += _LEAST_COST
    unknowns = semidefinite.minimize(shares, chain.conditions, _PRECISION, "theory")
    return None if unknowns is None else float(costs @ unknowns)


class _Function(NamedTuple):
    """V's unknowns: a triangle for each half [h, s] of a point, and phi's weights."""

    halves: list[np.ndarray]
    triangles: list[np.ndarray]
    weights: np.ndarray


class _Inequality:
    """A quadratic form plus values of phi, over coordinates of a state and inputs."""

    def __init__(self, inputs: list[Input], swap: np.ndarray):
        self.inputs = inputs
        self.unit = np.eye(len(swap) + len(inputs))
        self._halves = _halves(swap, [each.is_twin for each in inputs])
        self._forms: list[list[Terms]] = [[] for _ in self._halves]
        self._values: list[tuple[np.ndarray, np.ndarray]] = []

    def add_squares(self, unknown: int, rows: np.ndarray, factor: float) -> None:
        """Add the squared norms of rows [k, N]."""
        self._add_products(np.full(len(rows), unknown), rows, rows, factor)

    def add_losses(self, unknowns: np.ndarray, point: Point, factor: float) -> None:
        """Add the values of phi at the workers' models, each with its unknown."""
        self._values.append((unknowns, factor * self.unit[point.losses]))

    def add(self, function: _Function, point: Point, factor: float) -> None:
        """Add V at a point, weighted by its probability."""
        factor *= point.probability
        for half, triangle in zip(function.halves, function.triangles, strict=True):
            left, right = (half[k] @ point.rows for k in np.triu_indices(len(half)))
            self._add_products(triangle, left, right, factor)
        self.add_losses(function.weights, point, factor)

    def require(self, conditions: Conditions) -> None:
        """Require that it is a sum of assumptions, a definite form, and values."""
        forms, values, is_inequality = certificate.assumptions(
            self.inputs, len(self.unit), of_twins=False
        )
        multipliers = conditions.unknowns(len(forms))
        for unknown in multipliers[is_inequality]:
            conditions.require_positive([unknown], [1.0])
        for parts, half in zip(self._forms, self._halves, strict=True):
            sizes = abs(half) @ abs(forms) @ abs(half.T)
            assumed = Terms(multipliers, -half @ forms @ half.T, sizes)
            conditions.require([*parts, assumed])
        pairs = *self._values, (multipliers, -values)
        unknowns, values = map(np.concatenate, zip(*pairs, strict=True))
        twins = {each.variable for each in self.inputs if each.is_twin}
        for k in sorted({x.variable for x in self.inputs if x.worker >= 0} - twins):
            equal = values[:, k : k + 1 + (k + 1 in twins)]
            conditions.require_positive(unknowns.repeat(equal.shape[1]), equal)

    def _add_products(
        self, unknowns: np.ndarray, left: np.ndarray, right: np.ndarray, factor: float
    ) -> None:
        for forms, half in zip(self._forms, self._halves, strict=True):
            products = (left @ half.T)[..., None] * (right @ half.T)[:, None]
            a, b = (abs(rows) @ abs(half.T) for rows in (left, right))
            sizes = a[..., None] * b[:, None]
            forms.append(Terms(unknowns, factor * products, abs(factor) * sizes))


def _halves(swap: np.ndarray, is_twin: list[bool]) -> list[np.ndarray]:
    """Return orthonormal rows for the means and for the deviations; or one identity.

    ``swap`` [r, r] exchanges the virtual workers in the coordinates of the state.
    """
    r = len(swap)
    whole = np.eye(r + len(is_twin))
    if not any(is_twin):
        return [whole]
    whole[:r, :r] = swap
    for k in r + np.flatnonzero(is_twin):
        whole[[k - 1, k]] = whole[[k, k - 1]]
    signs, vectors = np.linalg.eigh(whole)
    return [vectors.T[signs > 0], vectors.T[signs < 0]]


class _Chain:
    """Collects the conditions for one rate."""

    def __init__(self, stages: Stages, rate: float):
        self.conditions = Conditions()
        self._stages = stages
        self._workers = stages.workers
        self._rate = rate

    def function_above_distance(self, stage: Stage) -> _Function:
        """Return a new V for a stage."""
        is_reduced = self._workers.is_reduced
        is_twin = [is_reduced and each.worker == 1 for each in stage.step.sources]
        halves = _halves(self._swap(stage), is_twin)
        triangles = [self.conditions.unknowns(math.comb(len(x) + 1, 2)) for x in halves]
        weights = self.conditions.unknowns(1 if is_reduced else self._workers.count)
        function = _Function(halves, triangles, np.resize(weights, self._workers.count))

        inputs, now, _ = self._unrolled([stage], stage.basis)
        above = _Inequality(inputs, self._swap(stage))
        above.add(function, now, 1)
        above.add_squares(ONE, self._models(above).mean(0, keepdims=True), -1)
        above.require(self.conditions)
        return function

    def require_fall(
        self, path: list[Stage], first: _Function, last: _Function
    ) -> None:
        """Require the rate between the functions of a path's first and last stage."""
        inputs, now, ends = self._unrolled(path, path[0].basis)
        falls = _Inequality(inputs, self._swap(path[0]))
        falls.add(first, now, self._rate ** (len(path) - 1))
        for end in ends:
            falls.add(last, end, -1)
        falls.require(self.conditions)

    def factors_of_start(self, stage: Stage, function: _Function) -> dict[int, int]:
        """Require that C >= V. Return C's unknowns, by their places in ``Start``."""
        _, smoothness, mu, _ = self._stages.problems
        n = self._workers.count
        share = mu / smoothness
        counts = [each.shape[1] for each in self._stages.start]
        swap = np.diag(np.repeat([1, 1, -1], counts))  # the gradients cancel
        inputs, now, _ = self._unrolled([stage], np.hstack(self._stages.start))
        above = _Inequality(inputs, swap)
        above.add(function, now, -1)
        models = self._models(above)
        of_phi = np.array([each.value for each in above.inputs[:n]])
        squares = [
            *np.split(above.unit, np.cumsum(counts))[:-1],
            (share * models + (1 - share) * of_phi) / n**0.5,
            models * (share / 2 / n) ** 0.5,
        ]
        factors = {
            k: self.conditions.unknown() for k, x in enumerate(squares) if len(x)
        }
        for k, unknown in factors.items():
            above.add_squares(unknown, squares[k], 1)
            self.conditions.require_positive([unknown], [1.0])
        of_gap = factors[Start._fields.index("gap")]
        above.add_losses(np.full(n, of_gap), now, (1 - share) / n)
        above.require(self.conditions)
        return factors

    def _unrolled(
        self, path: list[Stage], basis: np.ndarray
    ) -> tuple[list[Input], Point, list[Point]]:
        *_, sizes, workers, problems = self._stages
        steps = [stage.step for stage in path]
        return period.unrolled(steps, basis, path[-1].basis, sizes, workers, problems)

    def _models(self, inequality: _Inequality) -> np.ndarray:
        """Return the rows [n, N] of the models, where the first gradients are taken."""
        return np.array([x.query for x in inequality.inputs[: self._workers.count]])

    def _swap(self, stage: Stage) -> np.ndarray:
        others = np.arange(len(stage.basis)) ^ self._workers.is_reduced
        return stage.basis.T @ stage.basis[others]
