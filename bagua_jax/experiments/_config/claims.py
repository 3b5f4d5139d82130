"""Claims: comparisons of metrics that the finished runs of a config must satisfy.

A claim is one line of numbers, names, ``+ - * / **``,
``min max abs log sqrt ceil floor`` and comparisons, which can be chained::

    claims:
      - choco.eval/distance_to_optimum < 1e-3 * naive.eval/distance_to_optimum
      - naive.diverged

A name is LABEL.METRIC, or LABEL.METRIC@STEP for the value on one step. Labels can
contain - and /, so write spaces around these operators. METRIC is a metric of the run's
summary, such as ``eval/loss`` or ``wire/bytes_per_worker``, or, with @STEP, a metric
from the run's ``metrics.jsonl``. Times are excluded, because they depend on the
machine.
"""

import ast
import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from bagua_jax.experiments._config import (
    ConfigError,
    ExperimentConfig,
    Run,
    arithmetic,
    quote,
    unknown,
)

__all__ = ["Claim", "Name", "Verdict", "check", "check_metrics", "judge", "parse"]

_NAME_PATTERN = re.compile(r"(\w[\w.+-]*)\.([a-z]\w*(?:/\w+)*)(?:@(\d+))?")
_COMPARISONS = {
    ast.Lt: ("<", operator.lt),
    ast.LtE: ("<=", operator.le),
    ast.Gt: (">", operator.gt),
    ast.GtE: (">=", operator.ge),
    ast.Eq: ("==", operator.eq),
}
_MAX_LENGTH = 1_000  # characters of a claim
_BOOLEAN_METRICS = ("diverged",)  # metrics that are true or false
_DIVERGED_RUN_METRICS = (*_BOOLEAN_METRICS, "steps")  # metrics that a diverged run has


class Name(NamedTuple):
    """A metric of a run, at its end or at a step."""

    label: str
    metric: str
    step: int | None


_Lookup = Callable[[Name], Any]


class Claim(NamedTuple):
    """A parsed claim.

    Attributes:
        text: the line of the config.
        names: the metrics that it compares.
        test: takes a function that returns the value of a name; returns the measured
            numbers as a text, and whether the claim holds.
    """

    text: str
    names: tuple[Name, ...]
    test: Callable[[_Lookup], tuple[str, bool]]

    @property
    def labels(self) -> set[str]:
        """Labels of the runs that it compares."""
        return {name.label for name in self.names}


class Verdict(NamedTuple):
    """The result of a claim."""

    claim: str
    measured: str
    holds: bool


class _MissingMetric(Exception):
    """A metric has no value in these runs; the message says why."""


# --- parsing ---


def parse(text: str) -> Claim:
    """Parse a claim.

    Args:
        text: one line.

    Raises:
        ConfigError: if it is not a valid claim.

    Example:
        >>> claim = parse("sign.eval/loss@100 > 2 * topk.steps")
        >>> claim.names[0]
        Name(label='sign', metric='eval/loss', step=100)
        >>> claim.test(lambda name: 20.0 if name.step else 4)
        ('20 > 8', True)
    """
    if len(text) > _MAX_LENGTH:
        raise _claim_error(text, f"it is longer than {_MAX_LENGTH} characters")
    try:
        tree = arithmetic.parse(_quote_names(text))
        test = _compile_test(tree, text)
    except arithmetic.NotArithmeticError as why:
        raise _claim_error(text, str(why)) from None
    return Claim(text, tuple(filter(None, map(_parse_name, ast.walk(tree)))), test)


def _quote_names(text: str) -> str:
    """Put names in quotes, so that they are the only strings in the syntax tree."""
    return _NAME_PATTERN.sub(r"'\g<0>'", text.strip())


def _claim_error(text: str, why: str) -> ConfigError:
    return ConfigError(
        f"claims: {quote(text)}: {why}. A claim compares numbers and LABEL.METRIC, "
        "combined by + - * / between spaces, min, max, abs and log; or it is "
        "`LABEL.diverged` or `not LABEL.diverged`."
    )


def _parse_name(node: ast.AST) -> Name | None:
    if not isinstance(node, ast.Constant) or not isinstance(node.value, str):
        return None
    found = _NAME_PATTERN.fullmatch(node.value)
    return found and Name(found[1], found[2], int(found[3]) if found[3] else None)


def _compile_test(tree: ast.expr, text: str) -> Callable[[_Lookup], tuple[str, bool]]:
    """Make the test of a claim from its syntax tree."""
    match tree:
        case ast.Compare(left=left, ops=ops, comparators=rest):
            return _compile_comparison([left, *rest], ops, text)
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            flag, wanted = _parse_name(operand), False
        case _:
            flag, wanted = _parse_name(tree), True
    if flag is None or flag.metric not in _BOOLEAN_METRICS:
        raise _claim_error(text, "it compares nothing")

    def test_flag(read: _Lookup) -> tuple[str, bool]:
        value = bool(read(flag))
        return f"{flag.label} {'' if value else 'not '}{flag.metric}", value == wanted

    return test_flag


def _compile_comparison(
    sides: list[ast.expr], ops: list[ast.cmpop], text: str
) -> Callable[[_Lookup], tuple[str, bool]]:
    for op in ops:
        if type(op) not in _COMPARISONS:
            raise _claim_error(text, "the comparisons are < <= > >= ==")
    signs, holds = zip(*(_COMPARISONS[type(op)] for op in ops), strict=True)
    numbers = [_compile_term(side, text) for side in sides]

    def comparison(read: _Lookup) -> tuple[str, bool]:
        values = [number(read) for number in numbers]
        links = list(zip(signs, holds, values, values[1:], strict=False))
        words = "".join(f" {sign} {right:.4g}" for sign, _, _, right in links)
        return f"{values[0]:.4g}{words}", all(ok(a, b) for _, ok, a, b in links)

    return comparison


def _compile_term(node: ast.expr, text: str) -> Callable[[_Lookup], float]:
    """Make the function that computes one side of a comparison."""

    def number_of(node: ast.expr) -> Name | None:
        name = _parse_name(node)
        if name is not None and name.metric in _BOOLEAN_METRICS:
            raise _claim_error(text, f"{name.metric} is true or false, not a number")
        return name

    return arithmetic.term(node, _quote_names(text), number_of)


# --- before the runs ---


def check(claims: Iterable[Claim], config: ExperimentConfig) -> None:
    """Check that claims name only runs of the config, and no timing metrics.

    Raises:
        ConfigError: if the check fails. The message suggests the most similar label.
    """
    labels = [algorithm.label for algorithm in config.algorithms]
    for claim in claims:
        for name in claim.names:
            if name.label not in labels:
                raise unknown(
                    f"claims: {quote(claim.text)}", name.label, labels, "label"
                )
            if name.metric.startswith("time"):
                raise _claim_error(claim.text, "times depend on the machine")


def check_metrics(
    claims: Iterable[Claim], run: Run, known: Mapping[bool, Sequence[str]]
) -> None:
    """Check that a run will measure all metrics that the claims need.

    Args:
        claims: claims of the experiment.
        run: one run.
        known: names of the run's metrics. The key ``False`` maps to the metrics of the
            summary, and the key ``True`` to the metrics that are recorded per step.

    Raises:
        ConfigError: if a metric is missing. The message suggests the most similar
            metric, or the steps that have it.
    """
    for claim in claims:
        for label, metric, step in claim.names:
            if label != run.label:
                continue
            where, valid = f"claims: {quote(claim.text)}", known[step is not None]
            if metric not in valid:
                raise unknown(where, metric, valid, f"metric of {label}")
            if step is None:
                continue
            if run.seconds and step:
                raise ConfigError(
                    f"{where}: with seconds, the steps of {label} depend on its seed. "
                    "Compare the final values."
                )
            every = run._in_steps(run._eval_interval)
            if metric.startswith("train/"):
                is_measured = 0 < step <= run.steps
            else:
                is_evaluated = step % every == 0 or step == run.steps
                is_measured = is_evaluated and step <= run.steps
            if not is_measured:
                raise ConfigError(
                    f"{where}: {metric} of {label} is not measured on step {step} of "
                    f"{run.steps}. The training loss is recorded from step 1, and the "
                    f"model is evaluated on every {every}th step."
                )


# --- after the runs ---


def judge(
    claims: Iterable[Claim],
    summaries: Mapping[str, Mapping[str, Any]],
    metrics: Mapping[str, Sequence[Mapping[str, Any]]],
) -> list[Verdict]:
    """Check claims against the results of the runs.

    Args:
        claims: the claims.
        summaries: summaries of the finished runs, by label.
        metrics: metrics of the finished runs, one record per step from 0.

    Returns:
        One verdict per claim. A claim does not hold if a value is missing, because the
        run failed or diverged.
    """

    def read(name: Name) -> Any:
        label, metric, step = name
        if label not in summaries:
            raise _MissingMetric(f"{label} failed")
        summary = summaries[label]
        if step is not None:
            lines = metrics[label]
            if (
                step < len(lines)
                and not summary.get("diverged")
                and metric not in lines[step]
            ):
                raise _MissingMetric(f"{label} has no {metric} at step {step}")
            if step >= len(lines) or metric not in lines[step]:
                raise _MissingMetric(f"{label} diverged before step {step}")
            return lines[step][metric]
        if metric.startswith("wire/"):
            if summary["wire"] is None:
                raise _MissingMetric(f"bytes of {label} were not counted")
            is_in_warmup = summary["steps"] <= summary["wire"].get("warmup_steps", -1)
            summary, metric = summary["wire"], metric.removeprefix("wire/")
            if is_in_warmup and "warmup" not in metric:
                raise _MissingMetric(f"{label} ended inside its warm-up")
        if summary.get("diverged") and metric not in _DIVERGED_RUN_METRICS:
            raise _MissingMetric(f"{label} diverged")
        if summary.get(metric) is None:  # it is undefined, or newer than the run
            raise _MissingMetric(f"{label} has no {metric}")
        return summary[metric]

    verdicts = []
    for claim in claims:
        try:
            verdicts.append(Verdict(claim.text, *claim.test(read)))
        except _MissingMetric as missing:
            verdicts.append(Verdict(claim.text, str(missing), False))
        except (ArithmeticError, ValueError) as error:  # 1/0, log(-1)
            verdicts.append(Verdict(claim.text, f"undefined: {error}", False))
    return verdicts
