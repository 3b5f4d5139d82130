"""Describe one period, and the next step, as seen from the optimum.

The *variables* are coordinates of the states that a run reaches, and then the inputs of
each step. Everything else is a row of coefficients over them.

A loss is written as mu |x|^2 / 2 + (L - mu) phi(x), where phi is convex and 1-smooth.
The variable of a gradient is that of phi, which has the size of x for any L and mu.
For a worker's later gradients it is their change, which small steps would round away.

With coins, a period has several *ends*. The inputs on the way to each of them are
variables, whichever way the coins fall, so the coins are independent of all variables.
"""

import itertools
from typing import NamedTuple

import numpy as np

from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs.clock import SAME_KEY
from bagua_jax.theory._proofs.reading import MAX_VARIABLES, Method, require_small
from bagua_jax.theory._proofs.steps import Source, Step
from bagua_jax.theory._proofs.symmetry import Workers

SHARED = "Pass shared_optimum=True for its rate on losses with a common minimizer"


class Problems(NamedTuple):
    """The class of losses; the fields are arguments of ``worst_case``."""

    workers: int
    smoothness: float
    strong_convexity: float
    shared_optimum: bool


class Input(NamedTuple):
    """A gradient of phi, or an error (worker -1) whose norm is at most its query's.

    An unbiased error has a ``correlation`` with the error just before it, and none with
    earlier variables. The input of a second virtual worker ``is_twin`` of the one just
    before it.
    """

    worker: int
    variable: int
    query: np.ndarray
    value: np.ndarray
    correlation: float | None = None
    is_twin: bool = False


class Point(NamedTuple):
    """The arguments of a Lyapunov function, before a step.

    Attributes:
        probability: that the coins lead here.
        rows: [s, N], the state and the step's inputs.
        losses: the variables of the gradients at the models.
    """

    probability: float
    rows: np.ndarray
    losses: list[int]


class Period(NamedTuple):
    """A period over N variables.

    Attributes:
        inputs: of its steps and of the next, in the order of the program.
        first_step: with its distinct inputs.
        now: its start.
        ends: the same after the period.
        from_run: [s, rows], a point's rows from z and the inputs of a real run.
        rest: [rows, 1 + n], the values of those at the optimum, from the optimum and
            the workers' gradients there.
        ignored: the largest relative size that was taken for rounding.
    """

    inputs: list[Input]
    first_step: Step
    now: Point
    ends: list[Point]
    from_run: np.ndarray
    rest: np.ndarray
    ignored: float


class Reach(NamedTuple):
    """The steps of the prefix and of one cycle, and the states that a run reaches.

    Attributes:
        steps: with their distinct inputs.
        bases: for each step [m, r], columns that span the states before it.
        originals: see :func:`originals`.
    """

    steps: list[Step]
    bases: list[np.ndarray]
    originals: list[np.ndarray]


class Resting(NamedTuple):
    """A method that rests at the optimum.

    Attributes:
        reach: its steps and states.
        state: [m, 1 + n], z at the start of a period, from the optimum and the workers'
            gradients there.
        gradient: the size of a gradient that moves the models by about 1.
        sizes: [m], the typical sizes of z for such gradients; they decide ranks.
        ignored: as in :class:`Period`.
    """

    reach: Reach
    state: np.ndarray
    gradient: float
    sizes: np.ndarray
    ignored: float


class _Rounding:
    """Decides what is rounding, and remembers the largest such size."""

    def __init__(self, tolerance: float):
        self.tolerance = tolerance
        self.ignored = 0.0

    def explains(self, sizes: np.ndarray, terms: int = 1) -> np.ndarray:
        is_small = sizes <= terms * self.tolerance
        self.ignored = float(np.max(sizes, where=is_small, initial=self.ignored))
        return is_small


def resting(method: Method, problems: Problems) -> Resting:
    """Return the state at the optimum, or raise ``NoPredictionError``."""
    n = method.workers.count
    m = len(method.first)
    rounding = _Rounding(method.tolerance)
    gradient = 1 / typical_sizes(method, np.zeros(m), 1.0)[:n].max()
    sizes = typical_sizes(method, abs(method.first[:, 0]), gradient)
    reach = _reach(method, sizes, gradient, rounding)
    basis = reach.bases[len(method.prefix)]
    cycle = reach.steps[len(method.prefix) :]
    require_small(basis.shape[1] + n)
    differences = (np.eye(n) - 1 / n) * (not problems.shared_optimum)
    rest = _resting_state(basis, cycle, differences, sizes, gradient, rounding)
    return Resting(reach, rest, gradient, sizes, rounding.ignored)


def describe(method: Method, problems: Problems) -> Period:
    """Return the period, or raise ``NoPredictionError`` if no proof can cover it."""
    _, smoothness, mu, _ = problems
    n = method.workers.count
    m = len(method.first)
    reach, rest, *_, ignored = resting(method, problems)
    basis = reach.bases[len(method.prefix)]
    cycle = reach.steps[len(method.prefix) :]
    sizes = typical_sizes(method, abs(method.first[:, 0]), smoothness)
    orthonormal = np.linalg.qr(basis / sizes[:, None])[0]
    # The slow direction gets its own variable, so that others do not round it away.
    slow = orthonormal.T @ (rest[:, :1] / sizes[:, None])
    orthonormal = orthonormal @ np.linalg.qr(slow, "complete")[0]
    step = cycle[0]
    inputs, now, ends = unrolled(
        [*cycle, step], orthonormal, orthonormal, sizes, method.workers, problems
    )
    unit = np.eye(m + len(step.sources))
    scales = with_inputs(step, sizes, smoothness)
    from_run = [orthonormal.T / sizes @ unit[:m]]
    for j, (query, source) in enumerate(
        zip(step.queries, step.sources, strict=True), m
    ):
        if source.compressors:
            from_run.append(unit[j] / (scales[j] * source.compressors.error**0.5))
        else:
            from_run.append((unit[j] - mu * query) / (smoothness - mu or np.inf))
    rest = np.vstack([rest, inputs_at_rest(step, np.eye(1 + n)[1:])])
    return Period(inputs, step, now, ends, np.vstack(from_run), rest, ignored)


def originals(
    method: Method, sizes: np.ndarray, gradient: float, tolerance: float
) -> list[np.ndarray]:
    """Find the inputs that are copies, and refuse other draws that share a key.

    For each step of the prefix and the cycle, the result has the index of the first
    input that equals each input. It is -1 for an error that is always zero.
    ``sizes`` and ``gradient`` are the typical sizes of the state and of a gradient.
    """
    return _reach(method, sizes, gradient, _Rounding(tolerance)).originals


def unrolled(
    steps: list[Step],
    basis: np.ndarray,
    last_basis: np.ndarray,
    sizes: np.ndarray,
    workers: Workers,
    problems: Problems,
) -> tuple[list[Input], Point, list[Point]]:
    """Return the inputs of some steps, and the points before the first and the last.

    The bases are orthonormal, and span z / sizes at these two points.
    """
    _, smoothness, mu, _ = problems
    m, r = basis.shape
    unit = np.eye(MAX_VARIABLES)
    inputs: list[Input] = []

    def new(source: Source, query: np.ndarray) -> Input:
        variable = r + len(inputs)
        require_small(variable + 1)
        worker = -1 if source.compressors else source.worker
        is_twin = workers.is_reduced and source.worker == 1
        correlation = None
        if source.compressors and source.compressors.is_random:
            correlation = (2 / workers.n - 1) * is_twin
        value = unit[variable]
        inputs.append(Input(worker, variable, query, value, correlation, is_twin))
        return inputs[-1]

    def gradient(source: Source, query: np.ndarray) -> Input:
        earlier = [each for each in inputs if each.worker == source.worker]
        for each in earlier:
            if abs(query - each.query).max() < 1e-14:
                return each
        added = new(source, query)
        for last in earlier[-1:]:
            moved = np.clip(np.linalg.norm(query - last.query), 1e-4, 1)
            inputs[-1] = added._replace(value=last.value + moved * added.value)
        return inputs[-1]

    states = [(1.0, sizes[:, None] * basis @ unit[:r])]
    points: list[list[Point]] = []
    for t, step in enumerate(steps, 1):
        coordinates = (last_basis if t == len(steps) else basis).T / sizes
        require_small(len(states))
        scales = with_inputs(step, sizes, smoothness)
        points.append([])
        later = []
        for probability, z in states:
            rows = np.pad(z, ((0, len(step.sources)), (0, 0)))
            used = []
            for j, source in enumerate(step.sources, m):
                query = step.queries[j - m] @ rows
                if source.compressors:
                    used.append(new(source, query / scales[j]))
                    rows[j] = scales[j] * source.compressors.error**0.5 * used[-1].value
                else:
                    used.append(gradient(source, query))
                    rows[j] = mu * query + (smoothness - mu) * used[-1].value
            arguments = np.vstack([coordinates @ z, *(each.value for each in used)])
            losses = [each.variable for each in used[: workers.count]]
            points[-1].append(Point(probability, arguments, losses))
            later += zip(
                probability * step.probabilities, step.matrices @ rows, strict=True
            )
        states = later
    size = r + len(inputs)
    now, *ends = (x._replace(rows=x.rows[:, :size]) for x in points[0] + points[-1])
    inputs = [x._replace(query=x.query[:size], value=x.value[:size]) for x in inputs]
    return inputs, now, ends


def with_inputs(step: Step, sizes: np.ndarray, gradient: float) -> np.ndarray:
    """Append the typical sizes of a step's inputs to those of the state."""
    for query, source in zip(step.queries, step.sources, strict=True):
        of_error = abs(query[: len(sizes)] * sizes).max()
        sizes = np.append(sizes, of_error if source.compressors else gradient)
    return sizes


def typical_sizes(method: Method, known: np.ndarray, gradient: float) -> np.ndarray:
    """Give each entry of the state the size of the first term that reaches it."""
    for step in method.cycle * len(known):
        terms = abs(step.matrices) * with_inputs(step, known, gradient)
        known = np.where(known > 0, known, terms.max((0, 2)))
    return np.where(known > 0, known, 1.0)


def _reach(
    method: Method, sizes: np.ndarray, gradient: float, rounding: _Rounding
) -> Reach:
    """Keep the states that a run reaches, and the inputs that differ in them.

    Without this, a conserved sum or a copy that all workers hold would have rate 1.
    """

    def span(columns):
        u, values, _ = np.linalg.svd(columns / sizes[:, None], full_matrices=False)
        return sizes[:, None] * u[:, ~rounding.explains(values)]

    def after(basis, steps):
        found = Reach([], [], [])
        for step in steps:
            scales = with_inputs(step, sizes, gradient)
            step, new, first = _distinct(step, basis, scales, method.workers, rounding)
            found.steps.append(step)
            found.bases.append(basis)
            found.originals.append(first)
            basis = span(new)
        return basis, found

    basis, prefix = after(method.first, method.prefix)
    while True:
        later, cycle = after(basis, method.cycle)
        both = span(np.hstack([basis, later]))
        if both.shape == basis.shape:
            break
        basis = both
    steps = prefix.steps + cycle.steps
    _require_own_keys(steps)
    return Reach(steps, prefix.bases + cycle.bases, prefix.originals + cycle.originals)


def _require_own_keys(steps: list[Step]) -> None:
    """Refuse draws that share a key. Only workers' contractions in one step may."""
    draws = [
        (t, source, source.compressors.is_random)
        for t, step in enumerate(steps)
        for source in step.sources
        if source.compressors and source.compressors.needs_fresh_keys
    ]
    for (t, a, is_unbiased), (later, b, _) in itertools.combinations(draws, 2):
        collide = a.sides & b.sides and (is_unbiased or a.worker == b.worker)
        if a.key == b.key and (t != later or collide):
            raise NoPredictionError(SAME_KEY)


def _distinct(
    step: Step,
    basis: np.ndarray,
    scales: np.ndarray,
    workers: Workers,
    rounding: _Rounding,
) -> tuple[Step, np.ndarray, np.ndarray]:
    """Merge inputs with equal queries and keys, such as all copies of a server's error.

    Returns the step with the remaining inputs, columns that span its results, and
    the index of the input that each input was merged into.
    """
    m, r = basis.shape
    k = len(step.sources)
    merge = np.diag(np.arange(m + k) < m).astype(float)
    kept: dict[int, Source] = {}
    spread = np.block(
        [[basis, np.zeros((m, k))], [np.zeros((k, r)), np.diag(scales[m:])]]
    )

    def have_one_query(i, j):
        a, b = step.queries[[i, j]] @ merge @ spread
        size = abs(step.queries[[i, j]] * scales).max() or 1.0
        return rounding.explains(abs(a - b).max() / size)

    def is_same(i, j):
        a, b = step.sources[i], step.sources[j]
        if (a.compressors, a.key) != (b.compressors, b.key):
            return False
        # Opposite deviations differ, so virtual workers share only means.
        if a.worker != b.worker and (
            not a.compressors or (workers.is_reduced and not have_one_query(j, j ^ 1))
        ):
            return False
        return have_one_query(i, j)

    for j, source in enumerate(step.sources):
        if source.compressors and not source.compressors.error * scales[m + j]:
            continue  # C(v) = v
        same = next((i for i in kept if is_same(i, j)), j)
        merge[m + j, m + same] = 1
        first = kept.get(same, source)
        kept[same] = first._replace(sides=first.sides | source.sides)
    used = merge[:, merge.any(0)]
    queries = step.queries[list(kept)] @ used
    new = Step(step.matrices @ used, step.probabilities, queries, list(kept.values()))
    firsts = np.where(merge.any(1), merge.argmax(1) - m, -1)[m:]
    return new, np.hstack([*step.matrices @ merge @ spread]), firsts


def inputs_at_rest(step: Step, gradients: np.ndarray) -> np.ndarray:
    """Return a step's inputs at the optimum, from rows for the workers' gradients."""
    return np.array([gradients[s.worker] * (not s.compressors) for s in step.sources])


def _resting_state(
    basis: np.ndarray,
    cycle: list[Step],
    differences: np.ndarray,
    sizes: np.ndarray,
    gradient: float,
    rounding: _Rounding,
) -> np.ndarray:
    """Find a state that keeps all models at the optimum, and compresses only zeros.

    ``differences`` [n, n] spans the gradients that the workers can have there.
    """
    n = len(differences)
    m, r = basis.shape
    state, optimum, slopes = np.split(np.eye(r + 1 + n), [r, r + 1])
    z = basis @ state
    zeros = []
    for step in cycle:
        is_gradient = np.array([[not source.compressors] for source in step.sources])
        rows = np.vstack([z, inputs_at_rest(step, gradient * differences @ slopes)])
        queries = step.queries @ rows
        scales = with_inputs(step, sizes, gradient)
        zeros.append(
            np.where(is_gradient, queries - optimum, queries / scales[m:, None])
        )
        z, *other_sides = step.matrices @ rows
        zeros += [(other - z) / sizes[:, None] for other in other_sides]
    zeros = np.vstack([*zeros, (z - basis @ state) / sizes[:, None]])
    solution = np.linalg.lstsq(zeros[:, :r], -zeros[:, r:], rounding.tolerance)[0]
    rests = rounding.explains(abs(zeros[:, :r] @ solution + zeros[:, r:]).max(0), 4)
    if not rests[0]:
        raise NoPredictionError(
            "it does not rest at the optimum, even if all workers share it, as with "
            "weight decay or with compressed models"
        )
    if not rests.all():
        raise NoPredictionError(
            f"it does not rest at the optimum when the workers' losses differ. {SHARED}"
        )
    return basis @ solution / np.append(1, np.full(n, gradient))
