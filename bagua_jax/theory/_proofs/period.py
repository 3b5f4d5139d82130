"""Describe one period, and the next step, as seen from the optimum.

The *variables* are coordinates of the states that a run reaches, and then the inputs of
each step. Everything else is a row of coefficients over them.

A loss is written as mu |x|^2 / 2 + (L - mu) phi(x), where phi is convex and 1-smooth.
The variable of a gradient is that of phi, which has the size of x for any L and mu.
For a worker's later gradients it is their change, which small steps would round away.
"""

from typing import NamedTuple

import numpy as np

from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs.reading import Method, Step, require_small


class Problems(NamedTuple):
    """The class of problems; the fields are arguments of ``worst_case``."""

    workers: int
    smoothness: float
    strong_convexity: float
    delta: float | None
    omega: float | None
    shared_optimum: bool

    @property
    def error(self) -> float:
        """The bound of |C(v) - v|^2 / |v|^2."""
        return (self.omega or 0.0) if self.delta is None else 1 - self.delta


class Input(NamedTuple):
    """A gradient of phi, or an error (worker -1) whose norm is at most its query's."""

    step: int
    worker: int
    variable: int
    query: np.ndarray
    value: np.ndarray


class Period(NamedTuple):
    """A period over N variables.

    Attributes:
        length: its steps.
        inputs: of these steps and of the next, in the order of the program.
        now: [s, N], the arguments of a Lyapunov function: the variables of the state,
            of the gradients at the models, and of the step's errors.
        then: [s, N], the same after the period.
        from_run: [s, rows], these from z, the gradients and the errors of a real run.
        rest: [rows, 1 + n], the values of those at the optimum, from the optimum and
            the workers' gradients there.
    """

    length: int
    inputs: list[Input]
    now: np.ndarray
    then: np.ndarray
    from_run: np.ndarray
    rest: np.ndarray


def describe(method: Method, problems: Problems) -> Period:
    """Return the period, or raise ``NoPredictionError`` if no proof can cover it."""
    n, smoothness, mu = problems[:3]
    m = len(method.first)
    # Ranks are decided in units in which gradients move the models by about 1.
    gradient = 1 / _sizes(method, np.zeros(m), 1.0)[:n].max()
    sizes = _sizes(method, abs(method.first[:, 0]), gradient)
    basis, cycle = _reach(method, problems, sizes, gradient)
    count = basis.shape[1] + sum(len(s.workers) for s in [*cycle, cycle[0]])
    require_small(count)
    rest = _resting_state(basis, cycle, problems, sizes, gradient, method.tolerance)

    sizes = _sizes(method, abs(method.first[:, 0]), smoothness)
    orthonormal = np.linalg.qr(basis / sizes[:, None])[0]
    # The slow direction gets its own variable, so that others do not round it away.
    slow = orthonormal.T @ (rest[:, :1] / sizes[:, None])
    orthonormal = orthonormal @ np.linalg.qr(slow, "complete")[0]
    to_state, unit = orthonormal.T / sizes, np.eye(count)
    z = sizes[:, None] * orthonormal @ unit[: len(to_state)]
    inputs, arguments, errors = [], [], []
    for t, step in enumerate([*cycle, cycle[0]]):
        rows = np.pad(z, ((0, len(step.workers)), (0, 0)))
        own, errors = [], []
        scales = _with_inputs(step, sizes, smoothness)[m:]
        for j, worker in enumerate(step.workers):
            query, variable = step.queries[j] @ rows, len(to_state) + len(inputs)
            value = unit[variable]
            if worker < 0:
                errors.append(scales[j] * problems.error**0.5)
                rows[m + j], query = errors[-1] * value, query / scales[j]
            else:
                for last in [p for p in inputs if p.worker == worker][-1:]:
                    moved = np.linalg.norm(query - last.query)
                    value = last.value + np.clip(moved, 1e-4, 1) * value
                rows[m + j] = mu * query + (smoothness - mu) * value
            inputs.append(Input(t, worker, variable, query, value))
            own += [value] if j < n or worker < 0 else []
        arguments.append(np.vstack([to_state @ z, *own]))
        z = step.matrix @ rows

    z, g, e = np.split(np.eye(m + n + len(errors)), [m, m + n])
    of_phi = (g - mu * z[:n]) / (smoothness - mu or np.inf)
    from_run = np.vstack([to_state @ z, of_phi, e / np.reshape(errors, (-1, 1))])
    rest = np.vstack([rest, np.eye(n + len(errors), 1 + n, 1)])
    return Period(len(cycle), inputs, arguments[0], arguments[-1], from_run, rest)


def _with_inputs(step: Step, sizes: np.ndarray, gradient: float) -> np.ndarray:
    """Append the typical sizes of a step's inputs to those of the state."""
    for query, worker in zip(step.queries, step.workers, strict=True):
        of_error = abs(query[: len(sizes)] * sizes).max()
        sizes = np.append(sizes, of_error if worker < 0 else gradient)
    return sizes


def _sizes(method: Method, known: np.ndarray, gradient: float) -> np.ndarray:
    """Give each entry of the state the size of the first term that reaches it."""
    for step in method.cycle * len(known):
        terms = abs(step.matrix) * _with_inputs(step, known, gradient)
        known = np.where(known > 0, known, terms.max(1))
    return np.where(known > 0, known, 1.0)


def _reach(
    method: Method, problems: Problems, sizes: np.ndarray, gradient: float
) -> tuple[np.ndarray, list[Step]]:
    """Return a basis of the states at the start of a period, and its distinct inputs.

    Without this, a conserved sum or a copy that all workers hold would have rate 1.
    """

    def span(columns):
        u, values, _ = np.linalg.svd(columns / sizes[:, None], full_matrices=False)
        return sizes[:, None] * u[:, values > method.tolerance]

    def after(basis, steps):
        distinct = []
        for step in steps:
            scales = _with_inputs(step, sizes, gradient)
            step, new = _distinct(step, basis, scales, problems, method.tolerance)
            basis = span(new)
            distinct.append(step)
        return basis, distinct

    basis, prefix = after(method.first, method.prefix)
    while True:
        later, cycle = after(basis, method.cycle)
        both = span(np.hstack([basis, later]))
        if both.shape == basis.shape:
            break
        basis = both
    keys = [s.keys[j] for s in prefix + cycle for j in np.flatnonzero(s.workers < 0)]
    if problems.omega and len(set(keys)) < len(keys):
        raise NoPredictionError(
            "it compresses different vectors with the same random key, so their errors "
            "are not independent, as omega= assumes. Fold the step's count into the "
            "key, split it for each compression, and use bagua_jax.worker_key"
        )
    return basis, cycle


def _distinct(
    step: Step, basis: np.ndarray, scales: np.ndarray, problems: Problems, slack: float
) -> tuple[Step, np.ndarray]:
    """Merge inputs with equal queries and keys, such as all copies of a server's error.

    Returns the step with the remaining inputs, and columns that span its results.
    """
    (m, r), k = basis.shape, len(step.workers)
    merge, kept = np.diag(np.arange(m + k) < m).astype(float), []
    spread = np.block(
        [[basis, np.zeros((m, k))], [np.zeros((k, r)), np.diag(scales[m:])]]
    )

    def is_same(i, j):
        if (step.workers[i], step.keys[i]) != (step.workers[j], step.keys[j]):
            return False
        a, b = step.queries[[i, j]] @ merge @ spread
        return abs(a - b).max() <= slack * abs(step.queries[j] * scales).max()

    for j in range(k):
        if step.workers[j] >= 0 or problems.error * scales[m + j]:  # else C(v) = v
            same = next((i for i in kept if is_same(i, j)), j)
            merge[m + j, m + same] = 1
            kept += [j] if same == j else []
    used = merge[:, merge.any(0)]
    keys = [step.keys[j] for j in kept]
    new = Step(step.matrix @ used, step.queries[kept] @ used, step.workers[kept], keys)
    return new, step.matrix @ merge @ spread


def _resting_state(
    basis: np.ndarray,
    cycle: list[Step],
    problems: Problems,
    sizes: np.ndarray,
    gradient: float,
    tolerance: float,
) -> np.ndarray:
    """Find a state that keeps all models at the optimum, and compresses only zeros."""
    n, (m, r) = problems.workers, basis.shape
    state, optimum, own = np.split(np.eye(r + 1 + n), [r, r + 1])
    gradients = gradient * (own - own.mean(0)) * (not problems.shared_optimum)
    z, zeros = basis @ state, []
    for step in cycle:
        is_gradient = step.workers[:, None] >= 0
        rows = np.vstack([z, gradients[step.workers] * is_gradient])
        queries, scales = step.queries @ rows, _with_inputs(step, sizes, gradient)
        zeros.append(
            np.where(is_gradient, queries - optimum, queries / scales[m:, None])
        )
        z = step.matrix @ rows
    zeros = np.vstack([*zeros, (z - basis @ state) / sizes[:, None]])
    found = np.linalg.lstsq(zeros[:, :r], -zeros[:, r:], rcond=tolerance)[0]
    rests = abs(zeros[:, :r] @ found + zeros[:, r:]).max(0) <= 4 * tolerance
    if not rests[0]:
        raise NoPredictionError(
            "it does not rest at the optimum, even if all workers share it, as with "
            "weight decay or with compressed models"
        )
    if not rests.all():
        raise NoPredictionError(
            "it does not rest at the optimum when the workers' losses differ. Pass "
            "shared_optimum=True for its rate on losses with a common minimizer"
        )
    return basis @ found / np.append(1, np.full(n, gradient))
