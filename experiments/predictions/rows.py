"""Rows of the predictions table, and rules that compare a measurement with theory."""

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from bagua_jax.experiments.studies.measure import Estimate

__all__ = [
    "AT_MOST",
    "EQUAL",
    "ROWS",
    "SIDES",
    "SIGMAS",
    "Statement",
    "Rule",
    "Verdict",
    "add",
    "check",
    "exact",
    "identity",
    "join",
    "ratio",
    "row",
]

SIGMAS = 4.0
"""Allowed error of a measurement, in standard errors: a correct row exceeds it 6 times
in 100,000. Seeds are fixed, so each run gives the same verdict."""


class Rule(NamedTuple):
    """The rule that decides whether a measurement agrees with its prediction.

    Attributes:
        kind: with ``"equal"``, the two may differ by the tolerance. With ``"at most"``,
            the measurement may exceed the prediction only by the tolerance. With
            ``"sides"``, the prediction is a stability threshold. The measured growth
            factor must be less than 1 just below it, and more than 1 just above it.
        relative: allowed rounding error, relative to the prediction.
        absolute: allowed rounding error, absolute.
    """

    kind: Literal["equal", "at most", "sides"]
    relative: float = 0.0
    absolute: float = 0.0


EQUAL = Rule("equal", 1e-6)
AT_MOST = Rule("at most", 1e-6)
SIDES = Rule("sides")


def identity(absolute: float) -> Rule:
    """Return the rule for values of order 1 that are equal up to float32 rounding."""
    return Rule("equal", 1e-6, absolute)


class Statement(NamedTuple):
    """A row of the table.

    Attributes:
        name: name of the row.
        section: constants of compressors (A), mixing (B), exact values (C.1),
            counterexamples (C.2), identities (C.3) or virtual time (D).
        claim: the statement in words or symbols.
        rule: decides whether prediction and measurement agree.
        predict: returns one number or several.
        measure: effort -> estimate; the number of replicas is proportional to effort.
        quick: whether the default test run checks it.
    """

    name: str
    section: str
    claim: str
    rule: Rule
    predict: Callable[[], Any]
    measure: Callable[[int], Estimate]
    quick: bool


class Verdict(NamedTuple):
    """The result of checking a row.

    Attributes:
        row: the row.
        agrees: whether prediction and measurement agree.
        predicted: predicted values, [...].
        measured: measured values, [...].
        error: standard error of the measurement, [...].
        tolerance: allowed difference, [...].
        seconds: CPU time of the measurement.
    """

    row: Statement
    agrees: bool
    predicted: np.ndarray
    measured: np.ndarray
    error: np.ndarray
    tolerance: np.ndarray
    seconds: float

    @property
    def worst(self) -> int:
        """Index of the number with the largest error, relative to its tolerance."""
        if self.row.rule.kind == "sides":
            return 0
        off = np.abs(self.measured - self.predicted).ravel()
        return int(np.argmax(off / np.maximum(self.tolerance.ravel(), 1e-300)))


def check(row: Statement, effort: int = 1) -> Verdict:
    """Compare the prediction of a row with a measurement.

    Args:
        row: one of :data:`ROWS`.
        effort: multiplies the number of replicas.
    """
    predicted = np.asarray(row.predict(), np.float64)
    begin = time.process_time()
    value, error = row.measure(effort)
    seconds = time.process_time() - begin
    measured = np.asarray(value, np.float64)
    error = np.broadcast_to(np.asarray(error, np.float64), measured.shape)
    tolerance = SIGMAS * error
    if row.rule.kind == "sides":
        slack = tolerance * np.array([1, -1])
        below, above = measured + slack
        agrees = bool(below < 1 < above)
    else:
        tolerance = (
            tolerance + row.rule.relative * np.abs(predicted) + row.rule.absolute
        )
        off = measured - predicted
        off = np.abs(off) if row.rule.kind == "equal" else off
        agrees = bool(np.all(off <= tolerance))
    return Verdict(row, agrees, predicted, measured, error, tolerance, seconds)


ROWS: dict[str, Statement] = {}
"""Every statement, by name."""


def add(
    name: str,
    section: str,
    claim: str,
    rule: Rule,
    predict: Callable[[], Any],
    measure: Callable[[int], Estimate],
    quick: bool = True,
) -> None:
    """Register a row."""
    assert name not in ROWS, name
    ROWS[name] = Statement(name, section, claim, rule, predict, measure, quick)


def row(
    section: str,
    rule: Rule,
    predict: Callable[[], Any] | None = None,
    quick: bool = True,
):
    """Return a decorator that registers a measuring function as a row.

    The function's name becomes the row's name, and its docstring becomes the claim. If
    ``predict`` is ``None``, the decorated function takes no arguments and returns both
    functions of the row, ``(predict, measure)``.
    """

    def register(make):
        name = make.__name__.replace("_", " ")
        claim = " ".join(make.__doc__.split()).removesuffix(".")
        predicted, measure = (predict, make) if predict else make()
        add(name, section, claim, rule, predicted, measure, quick)
        return make

    return register


def exact(value: Any) -> Estimate:
    """Return the estimate of a measurement without randomness."""
    return Estimate(np.asarray(value, np.float64))


def ratio(above: np.ndarray, below: np.ndarray) -> Estimate:
    """Estimate mean(above) / mean(below) from R replicas of each, [R, ...]."""
    above, below = np.asarray(above, np.float64), np.asarray(below, np.float64)
    value = above.mean(0) / below.mean(0)
    error = (above - value * below).std(0, ddof=1) / math.sqrt(len(above))
    return Estimate(value, error / below.mean(0))


def join(estimates: Sequence[Estimate]) -> Estimate:
    """Stack several estimates into one."""
    values, errors = zip(*estimates, strict=True)
    return Estimate(np.stack(values), np.stack(np.broadcast_arrays(*errors)))
