"""Predictions for an algorithm on a quadratic: by its name, or from its code."""

import contextlib
import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import optax
from numpy.typing import ArrayLike

from bagua_jax._internal.warning import warn
from bagua_jax.theory import (
    _arguments,
    _by_name,
    _closed_forms,
    _consensus,
    _derived,
    moments,
)
from bagua_jax.theory._closed_forms import COVERED, NoClosedFormError
from bagua_jax.theory._derived.step import BrokenStepError
from bagua_jax.theory._losses.problem import LossProblem
from bagua_jax.theory.problems import Quadratic

__all__ = ["COVERED", "Prediction", "Trajectory", "predict", "trajectory"]


class Prediction(NamedTuple):
    r"""The behaviour of an algorithm on a quadratic.

    Each field is a number, or an array if :func:`predict` was given arrays.

    Attributes:
        rate: long-run factor by which each step multiplies the squared error
            :math:`E\|x - x^\star\|^2`; at least 1 if the algorithm diverges.
        floor: limit of :math:`\tfrac1n \sum_i E\|x_i - x^\star\|^2`; infinite if it
            diverges. For local methods it is the value right after an average; on a
            graph that changes with time, the value at the end of the period.
        consensus: the part of the floor that is
            :math:`\tfrac1n \sum_i E\|x_i - \bar x\|^2`.
        largest_learning_rate: the largest learning rate that is stable in mean square.
        bytes_per_step: bytes that a worker sends per step, on average, with float32
            parameters.
        steps_to_target: steps until the error is at most the target; infinite if the
            target is never reached; ``None`` without a target.
        bytes_to_target: bytes that a worker sends in these steps.
        gap: limit of :math:`E f(\bar x) - f^\star`, at the moment of ``floor``. Here f
            is the workers' mean loss, and :math:`\bar x` their mean model.
        gradient_norm_sq: limit of :math:`E\|\nabla f(\bar x)\|^2`, like ``gap``.
        standard_error: that of each field, if this is an estimate from samples of
            random steps; ``None`` if it is exact.
    """

    rate: float
    floor: float
    consensus: float
    largest_learning_rate: float
    bytes_per_step: float
    steps_to_target: float | None = None
    bytes_to_target: float | None = None
    gap: float = math.nan
    gradient_norm_sq: float = math.nan
    standard_error: "Prediction | None" = None


class Trajectory(list[tuple[int, moments.Energies]]):
    """Expected squared errors over time, as arrays that can be plotted.

    It is also a list of pairs (number of steps, ``moments.Energies``). As a NumPy array
    it has the columns ``steps``, ``total``, ``mean`` and ``consensus``.

    Attributes:
        gap: the expected mean loss at the workers' mean model, minus its minimum,
            [T, ...].
        gradient_norm_sq: the expected squared norm of its gradient there, [T, ...].
        standard_error: of ``total`` [T, ...] if this is an estimate; ``None`` if exact.
        standard_errors: the same for ``total``, ``consensus``, ``gap`` and
            ``gradient_norm_sq``, as a dict with these keys; ``None`` if exact.
    """

    gap: np.ndarray
    gradient_norm_sq: np.ndarray
    standard_error: np.ndarray | None = None
    standard_errors: dict[str, np.ndarray] | None = None

    @property
    def steps(self) -> np.ndarray:
        """Numbers of steps, [T]."""
        return np.array([t for t, _ in self])

    @property
    def mean(self) -> np.ndarray:
        """Squared distance of the mean model to the optimum, [T, ...]."""
        return np.array([energies.mean for _, energies in self])

    @property
    def consensus(self) -> np.ndarray:
        """Mean squared distance of the workers to their mean model, [T, ...]."""
        return np.array([energies.consensus for _, energies in self])

    @property
    def total(self) -> np.ndarray:
        """Mean squared distance of the workers to the optimum, [T, ...]."""
        return self.mean + self.consensus

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        rows = [np.broadcast_arrays(t, e.total, *e) for t, e in self]
        return np.array(rows, dtype)


def predict(
    algorithm: str | Callable[..., Any],
    problem: Quadratic | LossProblem,
    options: Mapping[str, Any] | None = None,
    *,
    learning_rate: ArrayLike,
    momentum: ArrayLike = 0.0,
    start: Any = _arguments.START,
    target: float | None = None,
    **more_options: Any,
) -> Prediction:
    r"""Predict how a linear algorithm behaves on a quadratic: values, not bounds.

    A name in ``COVERED`` has a closed form for workers with equal curvature and noise.
    In all other cases the step's matrices are read off the code, in float64. Steps that
    repeat with a period are exact. Random steps are then estimated from samples, and
    the result has a ``standard_error``. See docs/predictions.md for the limits.

    A smooth loss that is not quadratic is replaced by its second-order expansion at the
    optimum. The rate is then that of the last steps, and the floor is an approximation
    for small learning rates. ``largest_learning_rate`` is an edge only for methods that
    rest at the optimum; the error of others may just keep growing beyond it.

    Linearity is tested, not proved: with inputs of sizes from 1e-12 to 1e12, in the
    first thousands of steps, at later steps that constants in the code suggest, on a
    model of up to 4,000 parameters, and in float32 if the code has further operations
    for that type. A graph that is drawn before training, such as ``random_matching``,
    gives the exact result for that draw, with a warning unless you gave it a seed.
    Random steps that depend on the draws of much earlier steps are refused.

    Constants that are rounded to float32 can break a sum that a method conserves. If a
    run then drifts away before it has converged, ``predict`` raises a ``ValueError``.
    If it drifts within a million further steps, ``predict`` warns. ``trajectory`` shows
    the drift in both cases.

    If ``make`` needs its learning rate as a Python number, as in
    ``float(learning_rate)`` or some schedules of optax, each value of the search is
    compiled, which takes ten times as long.

    Args:
        algorithm: a name in the registry, an ``@algorithm`` function or a
            ``functools.partial`` of one, which is chained with SGD; or a function
            ``make(learning_rate)`` that returns the whole update, as an optax transform
            on the axis ``"workers"``.
        problem: a quadratic with any curvatures, targets and noise; or the result of
            :func:`from_loss` for a smooth loss, at any batch size.
        options: arguments of the algorithm's factory, or keywords for ``make``. For a
            name, ``axis_name`` is ignored, and a compressor may be text, such as
            ``"randk(0.5)"``.
        learning_rate: gamma >= 0; a number or an array. With the single number 0,
            gossip is average consensus: ``rate`` is that of the workers' differences,
            and the floor includes the distance of their mean start from the optimum.
            In an array, 0 is a rate that never converges: ``rate`` is at least 1, and
            the floor is infinite.
        momentum: heavy-ball momentum beta of the SGD that a name is chained with; a
            number, or an array that broadcasts against the learning rates.
        start: x_0; a number, [d], or [n, d] with a row for each worker. For a problem
            from a loss it is a number or like its ``params``, which are the default.
        target: a value of :math:`\tfrac1n \sum_i E\|x_i - x^\star\|^2` to reach.
        **more_options: options as keywords, such as ``topology="ring"``.

    Returns:
        The prediction; its fields have the shape of the learning rates and momenta.

    Raises:
        ValueError: if the algorithm rejects the options, is not linear, has steps that
            never repeat, or is too large; or if a loss is not smooth, has no unique
            optimum, or has a ``target`` without being quadratic. The message says what
            was seen.

    Warns:
        UserWarning: if the loss is not quadratic, or if the floor is NaN because
            rounding hides it, as with features of very different scales.

    Example:
        >>> from bagua_jax.theory import problems
        >>> problem = problems.quadratic(8, [1.0], sigma=1.0)
        >>> found = predict("gradient_allreduce", problem, learning_rate=0.5)
        >>> round(found.rate, 4), round(found.floor, 6), found.largest_learning_rate
        (0.25, 0.041667, 2.0)
        >>> found = predict("local_sgd", problem, local_steps=4, learning_rate=[0.5, 3])
        >>> found.floor.round(4).tolist()
        [0.0417, inf]

        Your own algorithm, here SGD on the mean gradient with unequal curvatures:

        >>> import jax, optax
        >>> def make(learning_rate):
        ...     mean = optax.stateless(lambda g, _: jax.lax.pmean(g, "workers"))
        ...     return optax.chain(mean, optax.sgd(learning_rate))
        >>> problem = problems.quadratic(2, [[1.0], [3.0]])
        >>> found = predict(make, problem, learning_rate=0.25)
        >>> round(found.rate, 6), round(found.largest_learning_rate, 6)
        (0.25, 1.0)
    """
    shape, pairs = _arguments.broadcast_pairs(learning_rate, momentum)
    start = _arguments.read_start(start, problem)
    options = {**(options or {}), **more_options}
    algorithm, options = _by_name.resolve(algorithm, options)
    with _refusing(algorithm):
        options = _arguments.read_options(algorithm, options, pairs)
        if target is not None:
            _require_quadratic(problem, "target=")
        found = {}
        is_scan = np.ndim(learning_rate) > 0
        for beta, rates in _by_momentum(pairs).items():
            cases = _cases(algorithm, problem, options, rates, beta, start)

            def read(rates, largest=None, beta=beta):
                code = _code(_arguments.maker(algorithm, options, beta), problem, start)
                return _derived.predictions(code, rates, target, largest, is_scan)

            if cases is None:
                each = read(rates)
            else:
                each = _closed(cases, rates, target, read, is_scan)
            found |= {(rate, beta): one for rate, one in zip(rates, each, strict=True)}
    if isinstance(problem, LossProblem) and problem._expansion.miss:
        warn(
            "predict: the loss is not quadratic, so this result is not exact. It holds "
            "near the optimum, for small learning rates. Check it with theory.simulate."
        )
    values, errors = zip(*(found[pair] for pair in pairs), strict=True)

    def stacked(rows: Any) -> Prediction:
        both = zip(rows, values, strict=True)
        each = [_prediction(row[:6], v[4], target) for row, v in both]
        gap, gradient = _of_loss(problem, np.array([row[6:] for row in rows]), shape)
        result = Prediction(*_stack_results(each, shape))
        return result._replace(gap=gap, gradient_norm_sq=gradient)

    if all(e is None for e in errors):
        return stacked(values)
    errors = [np.zeros(8) if e is None else e for e in errors]
    return stacked(values)._replace(standard_error=stacked(errors))


def _closed(
    cases: list[_closed_forms.Case],
    rates: list[float],
    target: float | None,
    read: Callable[..., list[_derived.Found]],
    is_scan: bool,
) -> list[Any]:
    """Return the results of closed forms, or ``read`` the code where they have none."""
    largest = cases[0].largest_learning_rate()
    found = []
    at_zero = _consensus.InScan._make if is_scan else _consensus.of
    for rate, case in zip(rates, cases, strict=True):
        if case := case if rate else at_zero(case):
            found.append((_values(case, largest, target), None))
        else:
            found += read([rate], largest)
    return found


def _of_loss(
    problem: Quadratic | LossProblem, rows: np.ndarray, shape: tuple[int, ...]
) -> tuple[Any, Any]:
    """Return the last two columns, the gap and the gradient: arrays, or two floats."""
    gap, gradient = rows.T[-2:].reshape(2, *shape)
    if isinstance(problem, LossProblem) and problem._has_foreign_gradient:
        gap = gap * math.nan
    return (gap, gradient) if shape else (float(gap), float(gradient))


def _values(case: _closed_forms.Case, largest: float, target: float | None) -> tuple:
    steps = None if target is None else case.steps_to(target)
    floor, consensus, *of_loss = case.floor()
    sent = case.model.bytes_per_step
    return case.rate, floor, consensus, largest, sent, steps, *of_loss


def _prediction(values: Any, bytes_per_step: float, target: float | None) -> Prediction:
    *fields, steps = values.tolist() if isinstance(values, np.ndarray) else values
    if target is None:
        return Prediction(*fields)
    steps = int(steps) if float(steps).is_integer() else steps
    sent = steps * float(bytes_per_step) if steps else 0.0
    return Prediction(*fields)._replace(steps_to_target=steps, bytes_to_target=sent)


def trajectory(
    algorithm: str | Callable[..., Any],
    problem: Quadratic | LossProblem,
    options: Mapping[str, Any] | None = None,
    *,
    learning_rate: ArrayLike | optax.Schedule,
    steps: int,
    momentum: ArrayLike = 0.0,
    start: Any = _arguments.START,
    **more_options: Any,
) -> Trajectory:
    """Predict the expected squared errors and the gap up to a step: values, not bounds.

    All other arguments are those of :func:`predict`. The steps need not repeat, so the
    learning rate may be an optax schedule. A loss must be quadratic.

    Returns:
        The errors after every step. A closed form of local steps or of a changing graph
        gives them after every period, and an estimate after every independent round.

    Example:
        >>> from bagua_jax.theory import problems
        >>> problem = problems.quadratic(2, [1.0])
        >>> path = trajectory("local_sgd", problem, {"local_steps": 2},
        ...                   learning_rate=0.5, steps=4, start=1.0)
        >>> path.steps.tolist(), path.total.round(9).tolist()
        ([0, 2, 4], [1.0, 0.0625, 0.00390625])
    """
    shape, pairs = _arguments.broadcast_pairs(
        _arguments.first_rate(learning_rate), momentum
    )
    start = _arguments.read_start(start, problem)
    options = {**(options or {}), **more_options}
    algorithm, options = _by_name.resolve(algorithm, options)
    with _refusing(algorithm):
        options = _arguments.read_options(algorithm, options, pairs)
        _require_quadratic(problem, "theory.trajectory")
        found = {}
        for beta, rates in _by_momentum(pairs).items():
            cases = _cases(algorithm, problem, options, rates, beta, start)
            if cases is None or callable(learning_rate):
                make = _arguments.maker(algorithm, options, beta)
                code = _code(_arguments.scheduled(make, learning_rate), problem, start)
                each = _derived.paths(code, rates, steps)
            else:
                paths = (
                    itertools.takewhile(lambda at: at[0] <= steps, case.path())
                    for case in cases
                )
                each = [{t: (e, None) for t, e in path} for path in paths]
            found |= {(rate, beta): one for rate, one in zip(rates, each, strict=True)}
    paths = [found[pair] for pair in pairs]
    times = [t for t in paths[0] if all(t in path for path in paths)]
    result = Trajectory(
        (
            t,
            _stack_results(
                [moments.Energies(*map(float, p[t][0][:2])) for p in paths], shape
            ),
        )
        for t in times
    )
    values, errors = zip(*(path[t] for t in times for path in paths), strict=True)
    shape = len(times), *shape
    result.gap, result.gradient_norm_sq = _of_loss(problem, np.array(values), shape)
    if any(e is not None for e in errors):
        table = np.array([np.zeros(4) if e is None else e for e in errors])
        columns = *table.T[:2].reshape(2, *shape), *_of_loss(problem, table, shape)
        names = "total", "consensus", "gap", "gradient_norm_sq"
        result.standard_errors = dict(zip(names, columns, strict=True))
        result.standard_error = result.standard_errors["total"]
    return result


@contextlib.contextmanager
def _refusing(algorithm: Any) -> Iterator[None]:
    """Name the algorithm and the way out, if it has no prediction."""
    try:
        yield
    except _derived.NoPredictionError as error:
        name = getattr(algorithm, "__name__", algorithm)
        cure = " Measure it with theory.simulate."
        if isinstance(error, BrokenStepError):
            cure = ""
        raise ValueError(
            f"predict: {name!r} has no prediction: {error}.{cure}"
        ) from error.__cause__


def _require_quadratic(problem: Quadratic | LossProblem, what: str) -> None:
    if isinstance(problem, LossProblem) and (miss := problem._expansion.miss):
        raise _derived.NoPredictionError(
            "the gradient of the loss is not linear in the parameters, as it is for "
            f"least squares. {miss}. Such a loss is predicted only near its optimum, "
            f"and {what} needs the whole way from the start"
        )


def _code(
    make: _derived.Make, problem: Quadratic | LossProblem, start: ArrayLike
) -> _derived.Code:
    if isinstance(problem, LossProblem):
        return _derived.Code(make, problem._rows, start, problem._layout.on_vectors)
    return _derived.Code(make, problem, start)


def _by_momentum(pairs: list[tuple[float, float]]) -> dict[float, list[float]]:
    """Group the learning rates; the largest stable one is found once per momentum."""
    groups: dict[float, list[float]] = {}
    for rate, beta in pairs:
        groups.setdefault(beta, []).append(rate)
    return groups


def _cases(
    algorithm: Any,
    problem: Quadratic | LossProblem,
    options: Any,
    rates: Any,
    beta: float,
    start: Any,
) -> list[_closed_forms.Case] | None:
    """Return the closed form for each rate; ``None`` if there is none."""
    if callable(algorithm) or isinstance(problem, LossProblem):
        return None
    try:
        return [
            _closed_forms.case(algorithm, problem, options, rate, beta, start)
            for rate in rates
        ]
    except NoClosedFormError:
        return None


def _stack_results(results: list[Any], shape: tuple[int, ...]) -> Any:
    """Stack named tuples of numbers into one named tuple of arrays with this shape.

    If the shape is ``()``, the only result is returned unchanged.
    """
    if not shape:
        return results[0]
    fields = zip(*results, strict=True)
    return results[0]._make(None if None in f else np.reshape(f, shape) for f in fields)
