"""Bound the distance to the optimum in every step, by a chain of Lyapunov functions.

Each stage t has its own function V_t, and C is a weighted sum of the numbers of the
:class:`Start`. We search for the V_t, and for the weights with the least C, such that
the assumptions on losses and compressors imply three kinds of inequality:

1. C >= V_0, for all gradients and errors of the first step;
2. rate * V_t >= E V_(t+1), where E is the mean over the step's coins;
3. V_t >= |x_t - x*|^2, for the workers' mean model x_t.

Then E |x_t - x*|^2 <= E V_t <= rate^t E V_0 <= C rate^t, by 3, 2 and 1.

After the prefix the stages repeat, and so do their functions. So 2 must also lead back
to the first function of the cycle. It does so from the last stage, or from the first
one over the *whole* period, with rate^period. That takes longer, but compares all
gradients of the period, as ``worst_case`` does.

This is the search of Taylor, Van Scoy and Lessard, `Lyapunov Functions for First-Order
Methods`, 2018, with a function for each step. :mod:`.inequality` proves one inequality.

All vectors are measured from the optimum. A loss that is L-smooth and mu-strongly
convex is written with a convex, 1-smooth phi_i, whose minimum is phi_i(0) = 0::

    f_i(x* + y) = f_i(x*) + <grad f_i(x*), y> + mu |y|^2 / 2 + (L - mu) phi_i(y)
"""

import itertools
import math
from typing import NamedTuple

import numpy as np

from bagua_jax.theory._bounds.inequality import Inequality, Lyapunov, symmetry_blocks
from bagua_jax.theory._bounds.stages import Stage, Stages
from bagua_jax.theory._nonconvex import semidefinite
from bagua_jax.theory._nonconvex.semidefinite import ONE, Conditions
from bagua_jax.theory._proofs import period
from bagua_jax.theory._proofs.period import Input, Point

_PRECISION = 1e-2  # of C, relative
_LEAST_COST = 1e-9  # relative; a weight without any cost could grow without end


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
    """Return a certified C for the rate exp(-speed), if one is found.

    ``is_whole`` closes the cycle by one inequality for the whole period.
    """
    chain = _Chain(stages, math.exp(-speed))
    path = stages.prefix + stages.cycle
    functions = [*map(chain.function_above_distance, path)]
    for t, pair in enumerate(itertools.pairwise(path)):
        chain.require_decrease([*pair], functions[t], functions[t + 1])

    cycle = stages.cycle
    first_of_cycle = functions[len(stages.prefix)]
    if is_whole:
        chain.require_decrease([*cycle, cycle[0]], first_of_cycle, first_of_cycle)
    else:
        chain.require_decrease([cycle[-1], cycle[0]], functions[-1], first_of_cycle)

    weights = chain.weights_above_start(path[0], functions[0])
    return _least_constant(chain.conditions, weights, start)


def _least_constant(
    conditions: Conditions, weights: dict[str, int], start: Start
) -> float | None:
    """Minimize C. ``weights`` has the unknown that multiplies each field of a start."""
    unknowns = [*weights.values()]
    costs = np.zeros(conditions.count)
    costs[unknowns] = [getattr(start, field) for field in weights]
    scaled_costs = costs / (costs.max() or 1.0)
    scaled_costs[unknowns] += _LEAST_COST
    solution = semidefinite.minimize(scaled_costs, conditions, _PRECISION, "theory")
    return None if solution is None else float(costs @ solution)


class _Chain:
    """Collects the conditions of the three kinds of inequality, for one rate."""

    def __init__(self, stages: Stages, rate: float):
        self.conditions = Conditions()
        self._stages = stages
        self._workers = stages.workers
        self._rate = rate

    def function_above_distance(self, stage: Stage) -> Lyapunov:
        """Return a new V for a stage, and require V - |mean model|^2 >= 0."""
        function = self._new_function(stage)
        inputs, now, _ = self._unrolled([stage], stage.basis)
        mean_model = self._models(inputs).mean(0, keepdims=True)
        inequality = Inequality(inputs, self._swap(stage))
        inequality.add_function(function, now, 1)
        inequality.add_squares(ONE, mean_model, -1)
        inequality.require_nonnegative(self.conditions)
        return function

    def require_decrease(
        self, path: list[Stage], first: Lyapunov, last: Lyapunov
    ) -> None:
        """Require rate^steps * first - E last >= 0, at the two ends of a path."""
        inputs, now, ends = self._unrolled(path, path[0].basis)
        inequality = Inequality(inputs, self._swap(path[0]))
        inequality.add_function(first, now, self._rate ** (len(path) - 1))
        for end in ends:  # one for each outcome of the coins
            inequality.add_function(last, end, -1)
        inequality.require_nonnegative(self.conditions)

    def weights_above_start(self, stage: Stage, function: Lyapunov) -> dict[str, int]:
        """Require C - V >= 0 at the start; return C's unknowns by field of ``Start``.

        The first variables are the coordinates of x_0 - x*, of x*, and of the gradients
        at x*. With y = x_0 - x* and s = mu / L, the other two fields are::

            change = mean |s y + (1 - s) grad phi_i(y)|^2
            gap = s |y|^2 / 2 + (1 - s) mean phi_i(y)

        The gap has no linear term, because the gradients at x* add up to zero.
        """
        problems = self._stages.problems
        s = problems.strong_convexity / problems.smoothness
        n = self._workers.count
        counts = [columns.shape[1] for columns in self._stages.start]
        # Virtual workers share x_0 and x*, and have opposite gradients at x*.
        swap = np.diag(np.repeat([1, 1, -1], counts))
        inputs, now, _ = self._unrolled([stage], np.hstack(self._stages.start))
        inequality = Inequality(inputs, swap)
        inequality.add_function(function, now, -1)

        models = self._models(inputs)
        gradients_of_phi = np.array([each.value for each in inputs[:n]])
        distance, optimum, gradients, _ = np.split(
            inequality.variables, np.cumsum(counts)
        )
        squared_rows = {
            "distance": distance,
            "optimum": optimum,
            "gradients": gradients,
            "change": (s * models + (1 - s) * gradients_of_phi) / n**0.5,
            "gap": models * (s / 2 / n) ** 0.5,
        }
        weights = {}
        for field, rows in squared_rows.items():
            if len(rows):  # otherwise the method does not depend on this field
                weights[field] = self.conditions.unknown()
                inequality.add_squares(weights[field], rows, 1)
                self.conditions.require_positive([weights[field]], [1.0])
        inequality.add_losses(np.full(n, weights["gap"]), now, (1 - s) / n)
        inequality.require_nonnegative(self.conditions)
        return weights

    def _new_function(self, stage: Stage) -> Lyapunov:
        """Return unknowns for any V that treats the virtual workers alike."""
        is_reduced = self._workers.is_reduced
        is_twin = [is_reduced and each.worker == 1 for each in stage.step.sources]
        blocks = symmetry_blocks(self._swap(stage), is_twin)
        pairs = [math.comb(len(block) + 1, 2) for block in blocks]
        coefficients = [*map(self.conditions.unknowns, pairs)]
        if is_reduced:
            loss_weights = np.full(self._workers.count, self.conditions.unknown())
        else:
            loss_weights = self.conditions.unknowns(self._workers.count)
        return Lyapunov(blocks, coefficients, loss_weights)

    def _unrolled(
        self, path: list[Stage], basis: np.ndarray
    ) -> tuple[list[Input], Point, list[Point]]:
        """Return a path's inputs, its first point, and its possible last points.

        The first variables are coordinates in ``basis``.
        """
        stages = self._stages
        steps = [stage.step for stage in path]
        return period.unrolled(
            steps, basis, path[-1].basis, stages.sizes, stages.workers, stages.problems
        )

    def _models(self, inputs: list[Input]) -> np.ndarray:
        """Return the rows [n, N] of the models, where the first gradients are taken."""
        return np.array([each.query for each in inputs[: self._workers.count]])

    def _swap(self, stage: Stage) -> np.ndarray:
        """Return the swap [r, r] of the virtual workers, in the basis of a stage."""
        rows = np.arange(len(stage.basis))
        if self._workers.is_reduced:  # each vector has a row for each of the two
            rows = rows.reshape(-1, 2)[:, ::-1].ravel()
        return stage.basis.T @ stage.basis[rows]
