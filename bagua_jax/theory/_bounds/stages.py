"""Describe every step of a run as seen from the optimum, from the very first one.

The state is z minus its value at the optimum. The steps of a warm-up need not rest
there, so two *constants* follow z: the optimum, and the gradient at it. Like z's
vectors, they have a row for each worker. They are zero once no later step reads them.
"""

from typing import NamedTuple

import numpy as np

from bagua_jax.theory._proofs import period
from bagua_jax.theory._proofs.period import Problems, Resting
from bagua_jax.theory._proofs.reading import Method
from bagua_jax.theory._proofs.steps import Step
from bagua_jax.theory._proofs.symmetry import Workers


class Stage(NamedTuple):
    """A step, and an orthonormal basis [rows, r] of the states before it / sizes."""

    step: Step
    basis: np.ndarray


class Stages(NamedTuple):
    """All steps of a run.

    Attributes:
        prefix: the steps that differ from those of the cycle, in whole periods.
        cycle: the steps that then repeat for ever.
        start: the first state / sizes, as three sets of columns. The squared norms of
            their coordinates add up to those of x_0 - x*, of x*, and to the mean one
            of the workers' gradients at x* over L. A set is empty if it has no effect.
        sizes: [rows], the typical sizes of the state.
        workers: those of the matrices.
        problems: the class of losses.
    """

    prefix: list[Stage]
    cycle: list[Stage]
    start: list[np.ndarray]
    sizes: np.ndarray
    workers: Workers
    problems: Problems


def describe(method: Method, resting: Resting, problems: Problems) -> Stages:
    """Return the stages of a method."""
    n = method.workers.count
    steps = resting.reach.steps[len(method.prefix) :]
    bases = resting.reach.bases[len(method.prefix) :]
    known = abs(method.first[:, 0])
    sizes = period.typical_sizes(method, known, problems.smoothness)
    sizes = np.append(sizes, np.repeat([1, problems.smoothness], n))

    def stage(step: Step, columns: np.ndarray) -> Stage:
        return Stage(step, np.linalg.qr(columns / sizes[:, None])[0])

    warmup = _Warmup(method, resting)
    distance, optimum, gradients = warmup.start
    start = [distance, optimum, gradients * problems.smoothness / resting.gradient]
    return Stages(
        prefix=[*map(stage, warmup.steps, warmup.bases())],
        cycle=[
            stage(_extended(step, n), np.pad(basis, ((0, 2 * n), (0, 0))))
            for step, basis in zip(steps, bases, strict=True)
        ],
        start=[columns / sizes[:, None] for columns in start],
        sizes=sizes,
        workers=method.workers,
        problems=problems,
    )


class _Warmup:
    """The steps before the cycle, in the units in which ``period`` decides ranks.

    Attributes:
        steps: with the constants.
        start: as in :class:`Stages`, but not scaled, and for gradients in these units.
    """

    def __init__(self, method: Method, resting: Resting):
        n = self._n = method.workers.count
        self._gradient = resting.gradient
        self._units = np.append(resting.sizes, np.repeat([1, resting.gradient], n))
        self._tolerance = method.tolerance
        mean = np.full((n, n), 1 / n)
        # All workers have one optimum, and their gradients there cancel.
        self._optimum = np.hstack([mean, 0 * mean])
        self._slopes = np.hstack([0 * mean, np.eye(n) - mean])

        rests = [resting.state @ np.vstack([self._optimum[0], self._slopes])]
        for step in resting.reach.steps[len(method.prefix) :]:
            rests.append(step.matrices[0] @ self._with_inputs(step, rests[-1]))
        phases = np.arange(_length(method, resting)) % len(method.cycle)
        self.steps = [
            self._with_misses(resting.reach.steps[t], rests[phase], rests[phase + 1])
            for t, phase in enumerate(phases)
        ]
        is_read = self._pass_constants_on()

        constants = np.vstack([self._optimum, self._slopes]) * is_read[:, None]
        of_optimum, of_slopes = np.hsplit(np.vstack([-rests[0], constants]), 2)
        distance = np.pad(method.first, ((0, 2 * n), (0, 0)))
        differences = np.linalg.svd(np.eye(n) - mean)[0][:, : n - 1] * n**0.5
        optimum = distance + of_optimum.sum(1, keepdims=True)
        gradients = of_slopes @ differences * resting.gradient
        self.start = [
            x if self._matters(x / self._units[:, None]).any() else x[:, :0]
            for x in (distance, optimum, gradients)
        ]

    def bases(self) -> list[np.ndarray]:
        """Return columns that span the states before each step."""
        units = self._units[:, None]
        columns = np.hstack(self.start)
        bases = []
        for step in self.steps:
            u, values, _ = np.linalg.svd(columns / units, full_matrices=False)
            bases.append(units * u[:, values > self._tolerance])
            sizes = period.with_inputs(step, self._units, self._gradient)[len(units) :]
            of_state, of_inputs = np.split(step.matrices, [len(units)], -1)
            columns = np.hstack([*of_state @ bases[-1], *of_inputs * sizes])
        return bases

    def _matters(self, shares: np.ndarray) -> np.ndarray:
        return abs(shares) > 4 * self._tolerance  # as for the resting state

    def _with_inputs(self, step: Step, rest: np.ndarray) -> np.ndarray:
        return np.vstack([rest, period.inputs_at_rest(step, self._slopes)])

    def _with_misses(self, step: Step, before: np.ndarray, after: np.ndarray) -> Step:
        """Extend a step by how it misses the resting states [m, 2 n] around it."""
        m = len(before)
        of_state, of_constants = np.split(self._units, [m])
        is_gradient = np.array([[not source.compressors] for source in step.sources])
        of_inputs = period.with_inputs(step, of_state, self._gradient)[m:, None]
        at_rest = self._with_inputs(step, before)
        moves = step.matrices @ at_rest - after
        moves *= self._matters(moves * of_constants / of_state[:, None])
        aims = step.queries @ at_rest - is_gradient * self._optimum[0]
        aims *= self._matters(aims * of_constants / np.where(is_gradient, 1, of_inputs))
        step = _extended(step, self._n)
        step.matrices[:, :m, m : len(self._units)] = moves
        step.queries[:, m : len(self._units)] = aims
        return step

    def _pass_constants_on(self) -> np.ndarray:
        """Keep each constant up to its last use; return which rows [2 n] have one."""
        n = self._n
        own = slice(len(self._units) - 2 * n, len(self._units))
        is_read = np.zeros(2 * n, bool)
        for step in reversed(self.steps):
            step.matrices[:, own, own] = np.diag(is_read)
            columns = np.vstack([*step.matrices, step.queries])[:, own]
            is_read = columns.reshape(-1, 2, n).any((0, 2)).repeat(n)
        return is_read


def _length(method: Method, resting: Resting) -> int:
    """Return the start of the first period from which all are like the cycle."""
    steps, bases, _ = resting.reach
    length = len(method.cycle)

    def keyless(t: int) -> Step:
        return steps[t]._replace(sources=[x._replace(key=0) for x in steps[t].sources])

    for t in reversed(range(len(method.prefix))):
        same = len(method.prefix) + t % length
        states, span = (bases[k] / resting.sizes[:, None] for k in (t, same))
        outside = abs(states - span @ span.T @ states).max(initial=0)
        if outside > 4 * method.tolerance or not keyless(t).equals(keyless(same)):
            return (t // length + 1) * length
    return 0


def _extended(step: Step, n: int) -> Step:
    """Give a step rows and columns of zeros for the constants."""
    places = [step.matrices.shape[1]] * 2 * n
    matrices = np.insert(np.insert(step.matrices, places, 0, 2), places, 0, 1)
    return step._replace(
        matrices=matrices, queries=np.insert(step.queries, places, 0, 1)
    )
