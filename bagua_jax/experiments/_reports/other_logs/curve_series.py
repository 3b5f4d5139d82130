"""Choose the curves among the scalars of another program, and find their units."""

import math
from collections import defaultdict
from typing import NamedTuple

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._reports.other_logs import curve_names as names
from bagua_jax.experiments._reports.other_logs import curve_repairs as repairs
from bagua_jax.experiments._reports.other_logs.curve_fields import Identity
from bagua_jax.experiments._reports.other_logs.curve_repairs import Points
from bagua_jax.experiments.config.messages import quote

_MOST_NAMED = 6  # columns in one warning
# A model with a higher cross-entropy classifies few samples correctly.
_HIGH_LOSS, _FEW_CORRECT = 4.5, 0.3
_TIMM = {"eval_top1", "eval_top5"}  # it logs percentages


class Log(NamedTuple):
    """The scalars that a run of another program logged.

    Attributes:
        series: values by step, for each name and the split that its place implies.
        seconds: the time of each step, from any origin; may be empty.
        percentages: the names whose values are written with a percent sign.
        moments: like ``series``, when each value was logged: a time, or a row's number.
        finite_gradients: by step, whether the gradient's norm is finite; may be empty.
        units: by name, what its steps count, if that is not ``unit``.
        is_trainer: whether the log is known to be of Hugging Face's Trainer.
        unit: what its steps count, such as steps, rounds or epochs.
        identity: what the columns of a table say about the run, if they name it.
    """

    series: dict[tuple[str, str], Points]
    seconds: Points
    percentages: set[str]
    moments: dict[tuple[str, str], Points]
    finite_gradients: dict[int, bool]
    units: dict[str, str]
    is_trainer: bool = False
    unit: str = "steps"
    identity: Identity | None = None

    @classmethod
    def empty(cls) -> "Log":
        """Return a log without values."""
        return cls(defaultdict(dict), {}, set(), defaultdict(dict), {}, {})


class _Series(NamedTuple):
    name: str
    split: str
    metric: str
    points: Points
    moments: Points

    @property
    def values(self) -> list[float]:
        return [x for x in self.points.values() if math.isfinite(x)]


def choose(log: Log, where: str) -> tuple[dict[str, Points], str]:
    """Return the curves by our names, the main ones first, and what their steps count.

    Accuracies are fractions. Each guess, and each loss that is left out, is warned of.

    Args:
        log: the scalars of one run.
        where: names the run in warnings.
    """
    known = [
        _Series(key[0], *names.parse(*key), points, log.moments.get(key, {}))
        for key, points in sorted(log.series.items())
    ]
    usable = [x for x in known if x.points and x.metric]
    candidates: dict[str, list[_Series]] = defaultdict(list)
    for each in usable:
        if each.split == names.EVAL:
            candidates[f"eval/{each.metric}"].append(each)
    found = {ours: _main(ours, own, where) for ours, own in candidates.items()}
    if losses := _best_losses([*found.values()], names.NAMED_LOSS):
        found["eval/loss"] = _main("eval/loss", losses, where)
    has_evaluation = bool(found)
    if loss := _training_loss(usable, where):
        found["train/loss"] = loss
    unclear = [x for x in usable if x.metric == "accuracy" and not x.split]
    if unclear and "eval/accuracy" not in found:
        fate = (
            "is left out, because"
            if has_evaluation
            else "is not used for tests, because"
        )
        warn(
            f"{where}: {quote(unclear[0].name)} {fate} it may be of the training data. "
            "If it is of held-out data, name it val_accuracy."
        )
        found |= {} if has_evaluation else {"train/accuracy": unclear[0]}
    if found:
        others = [x for x in known if x.split != names.EVAL or not x.points]
        _warn_of_other_losses(others, found, where)
        found = _by_steps(found, log, where)

    main = ("train/loss", "eval/accuracy", "eval/loss")
    others = sorted(found, key=lambda x: (names.loss_rank(found[x].metric) is None, x))
    series = {}
    for ours in dict.fromkeys(x for x in (*main, *others) if x in found):
        series[ours] = found[ours].points
    series = repairs.without_missing_evaluations(series, where)
    series = repairs.with_hidden_nans(
        series, log.finite_gradients, log.is_trainer, where
    )
    for ours, points in series.items():
        if "accuracy" in ours and _is_percent(found[ours], usable, found, log, where):
            series[ours] = {step: value / 100 for step, value in points.items()}
    units = {log.units.get(each.name, log.unit) for each in found.values()}
    return series, units.pop() if len(units) == 1 else names.ENTRIES


def _by_steps(found: dict[str, _Series], log: Log, where: str) -> dict[str, _Series]:
    """Give steps to evaluations that count epochs while the loss counts steps."""
    if (loss := found.get("train/loss")) is None:
        return found
    new, said = dict(found), {}
    for ours, own in found.items():
        steps = repairs.steps_of_epochs(own.moments, loss.moments)
        if steps is None:
            log.units[own.name] = names.ENTRIES
            said["early"] = said.get("early") or (
                f"{quote(own.name)} ends at step {max(own.points):,} of "
                f"{max(loss.points):,}. If it counts epochs, log it with the step."
            )
        elif steps:
            log.units[own.name] = log.units.get(loss.name, log.unit)
            new[ours] = own._replace(points={steps[k]: own.points[k] for k in steps})
            said["moved"] = said.get("moved") or (
                f"{quote(own.name)} counts epochs. Each evaluation gets the last step "
                f"that was logged before it: epoch {max(steps):,} is step "
                f"{steps[max(steps)]:,}."
            )
            for epoch in steps.keys() & log.seconds.keys():
                if log.seconds[epoch] > log.seconds.get(steps[epoch], math.inf):
                    del log.seconds[epoch]  # the time of the evaluation, not the step's
    for text in said.values():
        warn(f"{where}: {text}")
    return new


def _main(ours: str, choices: list[_Series], where: str) -> _Series:
    """Choose among evaluations with one meaning."""
    # Lightning's val_loss_step is of single batches.
    whole = [x for x in choices if not {"step", "batch"} & {*names.words(x.name)}]
    chosen = max(whole or choices, key=lambda x: len(x.points))
    if others := sorted({x.name for x in choices} - {chosen.name}):
        warn(f"{where}: {ours} is {quote(chosen.name)}, not {listed(others)}.")
    return chosen


def _best_losses(series: list[_Series], worst: int) -> list[_Series]:
    """Return the losses of the best rank, unless that is above ``worst``."""
    for rank in range(worst + 1):
        if found := [x for x in series if names.loss_rank(x.metric) == rank]:
            return found
    return []


def _training_loss(series: list[_Series], where: str) -> _Series | None:
    losses = _best_losses([x for x in series if x.split != names.EVAL], names.ANY_LOSS)
    if not losses:
        return None
    chosen = max(losses, key=lambda x: len(x.points))
    rank = names.loss_rank(chosen.metric) or 0
    if rank == names.ANY_LOSS and len({x.metric for x in losses}) > 1:
        return None  # these are the terms of a sum
    if rank > names.NAMED_LOSS:
        warn(f"{where}: {quote(chosen.name)} is used as the training loss.")
    return chosen


def _warn_of_other_losses(
    series: list[_Series], found: dict[str, _Series], where: str
) -> None:
    losses = [x for x in series if names.loss_rank(x.metric) is not None]
    if others := sorted({x.name for x in losses if x not in found.values()}):
        loss = found.get("train/loss")
        chosen = f"is {quote(loss.name)}" if loss else "needs the name train/loss"
        warn(f"{where}: left out: {listed(others)}. The training loss {chosen}.")


def listed(texts: list[str]) -> str:
    """Quote the first few distinct names."""
    texts = [*dict.fromkeys(texts)]
    more = len(texts) - _MOST_NAMED
    return ", ".join(map(quote, texts[:_MOST_NAMED])) + f" and {more} more" * (more > 0)


def _is_percent(
    accuracy: _Series,
    series: list[_Series],
    found: dict[str, _Series],
    log: Log,
    where: str,
) -> bool:
    """Return whether an accuracy is in percent. Up to 1, only its context tells."""
    best, name = max(accuracy.values, default=0), accuracy.name
    if best > 1 or name in log.percentages or names.says_percent(name):
        return True
    if best <= 0:
        return False
    above = [
        (names.is_top5(x.metric), x.split == accuracy.split, max(x.values), x.name)
        for x in series
        if names.is_accuracy(x.metric) and max(x.values, default=0) > 1
    ]
    loss = found.get("eval/loss") or found.get("train/loss")
    lowest = min(loss.values, default=None) if loss else None
    is_high = lowest is not None and lowest > _HIGH_LOSS
    if above:
        is_top5, is_same_split, other, other_name = max(above, key=lambda x: x[1::-1])
        # As a fraction, it would exceed its top-5 accuracy, or be far from the other.
        is_percent = best * (100 if is_top5 and is_same_split else 10) > other
        why = f"although {quote(other_name)} is in percent"
        why = f"like {quote(other_name)}" if is_percent else why
    elif is_high and _TIMM <= {x.name for x in series}:
        is_percent, why = True, "as timm logs it"
    elif is_high and best > _FEW_CORRECT:
        is_percent, why = False, f"although the loss is {lowest:.3g}"
    elif names.is_often_percent(name) and (is_high or lowest is None):
        is_percent, why = False, "because no value is above 1"
    else:
        return False
    unit = "a percentage" if is_percent else "a fraction"
    cure = "" if is_percent else " If it is in percent, add (%) to its name."
    warn(f"{where}: {quote(name)} is read as {unit}, {why}.{cure}")
    return is_percent
