"""Place the values that a log has without a step, such as a closing test result."""

import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._reports.other_logs import curve_names as names
from bagua_jax.experiments._reports.other_logs.curve_series import Log, listed

_FINAL = {"final", "result", "results", "summary"}
_MAIN_LOSSES = range(names.NAMED_LOSS + 1)  # ranks


@dataclasses.dataclass(frozen=True, kw_only=True)
class Value:
    """A metric in a record without a step.

    Attributes:
        name: as the log has it.
        split: the data that its record implies.
        value: the number.
        is_percent: whether it has a percent sign.
        record: the position of its record in the log.
        after: the run and the step that were logged before it; ``None`` at the start.
    """

    name: str
    split: str
    value: float
    is_percent: bool
    record: int
    after: tuple[str, int] | None


def place(values: Sequence[Value], logs: Mapping[str, Log], where: str) -> None:
    """Add evaluations to the logs, each at the step before it; warn of every value.

    A single result counts only in a run without other evaluations. Otherwise it could
    replace a curve as the main metric, or be of other data than the curve.
    """
    counts = Counter((x.after[0], x.name, x.split) for x in values if x.after)
    known = {
        run: {x for key in log.series if (x := names.parse(*key))[0] == names.EVAL}
        for run, log in logs.items()
    }
    evaluated = {run for run, metrics in known.items() if metrics}
    evaluated |= {
        run
        for (run, *key), count in counts.items()
        if count > 1 and names.parse(*key)[0] == names.EVAL
    }
    placed = []
    lost = []
    for each in values:
        name = each.name
        if _FINAL.intersection(names.words(name)):
            name = "_".join(x for x in names.words(name) if x not in _FINAL)
        split, metric = names.parse(name, each.split)
        is_main = metric == "accuracy" or names.loss_rank(metric) in _MAIN_LOSSES
        if each.after and split == names.EVAL and is_main:
            run, step = each.after
            is_curve = counts[run, each.name, each.split] > 1
            if (split, metric) not in known[run] and (is_curve or run not in evaluated):
                logs[run].series[name, each.split][step] = each.value
                logs[run].moments[name, each.split][step] = each.record
                logs[run].percentages.update([name] * each.is_percent)
                placed.append(each.name)
                continue
        if each.after or is_main:  # a setting such as eval_every is no value
            lost.append(each.name)
    if placed:
        warn(
            f"{where}: without a step, {listed(placed)} counts for the last step that "
            "was logged before it."
        )
    if lost:
        warn(f"{where}: left out, because the record has no step: {listed(lost)}.")
