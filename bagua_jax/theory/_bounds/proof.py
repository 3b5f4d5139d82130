"""Prove a bound for a transform, a class of losses and a start."""

import dataclasses
import functools
import hashlib
import math
from typing import Any

import numpy as np

from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory import _derived
from bagua_jax.theory._bounds import chain, stages
from bagua_jax.theory._bounds.chain import Start
from bagua_jax.theory._bounds.classes import Classes, Make
from bagua_jax.theory._bounds.stages import Stages
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import certificate, clock, period, reading, rounding
from bagua_jax.theory._proofs.period import Problems
from bagua_jax.theory._proofs.steps import TooLargeError

# A *speed* is -log(rate). Together these two give up a tenth of the best one at most.
_PRECISION = 0.97
_SLOWER = 0.93
_WORTH_SLOWING = 1.2  # the factor by which that must lower the constant
_MAX_TRIALS = 40
_MAX_WHOLE_ROWS = 32  # a larger inequality for a whole period takes a minute
_MAX_WORK = 4 * reading.MAX_VARIABLES**5  # time grows with about this power of the rows
_MAX_KNOWN = 1024

_known: dict[bytes, tuple[float, float] | None] = {}  # by all that the search reads


@dataclasses.dataclass(frozen=True, kw_only=True)
class Bound:
    """After t steps, the workers' mean model has E|x - x*|^2 <= constant exp(-speed t).

    Attributes:
        constant: for this start.
        speed: per step.
        is_random: whether a run depends on draws.
        shift: how far the terms that were taken for rounding move the resting point, as
            a share of the optimum's size.
        assumptions: sentences on the method.
    """

    constant: float
    speed: float
    is_random: bool
    shift: float
    assumptions: tuple[str, ...]


def prove(
    make: Make, model: Any, learning_rate: float, problems: Problems, start: Start
) -> Bound | None:
    """Return a certified bound, or ``None`` if the search finds none.

    Args:
        make: returns the transform.
        model: the shapes and types of one worker's parameters.
        learning_rate: is not taken for a rounded constant.
        problems: the class of losses.
        start: of the run.

    Raises:
        NoPredictionError: if no proof can cover the method.
    """
    n = problems.workers
    with _derived.reading("theory"):
        classes = Classes(make, model, n)
        code = reading.read(classes.make, n, learning_rate, model, _limit, "theory")
        method = code.method
        with reading.explaining_size(code.asymmetry):
            resting = period.resting(method, problems)
            steps = stages.describe(method, resting, problems)
            found = _shared_search(steps, start, 4 * method.tolerance)
        if found is None:
            return None
        speed, constant = found
        factor = math.exp(-speed * len(method.cycle))
        if classes.assumptions:
            longer = functools.partial(classes.make, is_longer=True)
            reading.require_same_steps(
                code, [longer, classes.make], learning_rate, model
            )
        rounding.require_stable(code, problems)
        shift = rounding.shift(method, problems, resting.ignored, factor)
        if rounding.needs_float64(code, problems, factor):
            raise NoPredictionError(
                "a long run leaves the optimum once its constants are rounded to "
                "float32. Use compute: float64"
            )
    has_coins = any(len(step.probabilities) > 1 for step in resting.reach.steps)
    return Bound(
        constant=constant,
        speed=speed,
        is_random=has_coins or classes.are_random,
        shift=shift,
        assumptions=(
            *classes.assumptions,
            *["its coins are fresh, and all workers share them"] * has_coins,
        ),
    )


def _limit(workers: int, length: int) -> None:
    reading.require_small(1 + 2 * workers)
    if length > clock.MAX_PERIOD:
        raise NoPredictionError(
            f"it is too large. Its period has {length:,} steps; the limit is "
            f"{clock.MAX_PERIOD}. {reading.SHORTER_PERIOD}"
        )


def _shared_search(
    steps: Stages, start: Start, slowest: float
) -> tuple[float, float] | None:
    """Search once for runs with equal steps and constants, such as further seeds."""
    digest = hashlib.sha256(repr((steps.problems, start, slowest)).encode())
    digest.update(repr((steps.workers, len(steps.prefix))).encode())
    for step, basis in steps.prefix + steps.cycle:
        digest.update(repr([source[:2] for source in step.sources]).encode())
        for array in *step[:3], basis, *steps.start, steps.sizes:
            digest.update(repr(array.shape).encode() + array.tobytes())
    key = digest.digest()
    if key not in _known:
        if len(_known) >= _MAX_KNOWN:
            _known.clear()
        _known[key] = _search(steps, start, slowest / len(steps.cycle))
    return _known[key]


def _search(steps: Stages, start: Start, slowest: float) -> tuple[float, float] | None:
    """Return a speed near the best one, and its constant."""
    _require_affordable(steps)
    closures = [False, True] if _has_small_period(steps) else [False]

    @functools.cache
    def constant(speed: float) -> float | None:
        found = (chain.constant(steps, start, speed, is_whole=x) for x in closures)
        return next((each for each in found if each is not None), None)

    low = slowest
    high = min(certificate.FASTEST, _on_quadratics(steps)) / len(steps.cycle)
    speed = (1 + _PRECISION) / 2 * high  # often a quadratic is the worst case
    if not low < speed or (constant(speed) is None and constant(low) is None):
        return None
    for _ in counted(range(_MAX_TRIALS), "theory: trial {} of at most {}"):
        if low >= _PRECISION * high:
            break
        low, high = (low, speed) if constant(speed) is None else (speed, high)
        speed = max(math.sqrt(low * high), high / 4)
    if (fast := constant(low)) is None:
        return None
    # Next to the best speed, the constant can be much larger than the first distance.
    slow = constant(_SLOWER * low) if fast > _WORTH_SLOWING * start.distance else None
    if slow is not None and _WORTH_SLOWING * slow < fast:
        return _SLOWER * low, slow
    return low, fast


def _rows(steps: Stages, basis: np.ndarray, inputs: int) -> float:
    """Return the rows of the largest matrix of an inequality, about."""
    return (basis.shape[1] + inputs) / (1 + steps.workers.is_reduced)


def _has_small_period(steps: Stages) -> bool:
    """Return whether a period has several steps, and one inequality can hold them."""
    ways = 1
    inputs = 0
    for step, _ in [*steps.cycle, steps.cycle[0]]:
        inputs += ways * len(step.sources)
        ways *= len(step.probabilities)
    basis = steps.cycle[0].basis
    fits = basis.shape[1] + inputs <= reading.MAX_VARIABLES
    return (
        len(steps.cycle) > 1 and fits and _rows(steps, basis, inputs) <= _MAX_WHOLE_ROWS
    )


def _require_affordable(steps: Stages) -> None:
    path = steps.prefix + steps.cycle
    rows = [_rows(steps, basis, 2 * len(step.sources)) for step, basis in path]
    if sum(count**5 for count in rows) > _MAX_WORK:
        raise TooLargeError(
            f"it is too large. Its warm-up and its period have {len(path)} steps, with "
            f"up to {max(rows):.0f} vectors each. Shorter ones take less time"
        )


def _on_quadratics(steps: Stages) -> float:
    """Return a period's speed for the curvature mu or L without errors: a limit."""
    sizes = steps.sizes[:, None]
    has_coins = any(len(step.probabilities) > 1 for step, _ in steps.cycle)
    later = [stage.basis for stage in steps.cycle[1:] + steps.cycle[:1]]
    radii = []
    for curvature in steps.problems.strong_convexity, steps.problems.smoothness:
        maps = []
        for (step, basis), after in zip(steps.cycle, later, strict=True):
            sides = rounding.on_quadratic(
                step, curvature, np.zeros(steps.workers.count)
            )
            sides = (after / sizes).T @ sides[:, :-1, :-1] @ (sizes * basis)
            of_moments = [np.kron(a, a) if has_coins else a for a in sides]
            maps.append(np.tensordot(step.probabilities, of_moments, 1))
        whole = functools.reduce(lambda product, step: step @ product, maps)
        radius = abs(np.linalg.eigvals(whole)).max() if np.isfinite(whole).all() else 2
        radii.append(radius if has_coins else radius**2)
    return -np.log(max(radii))
