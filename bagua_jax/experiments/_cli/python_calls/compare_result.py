"""The result of ``experiments.compare``: its runs, its points and its figure."""

import functools
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from bagua_jax.experiments._cli.comparisons.compare_answer import Comparison
from bagua_jax.experiments._config import names
from bagua_jax.experiments._reports.drawing import aligned
from bagua_jax.experiments._reports.results import baselines
from bagua_jax.experiments._reports.results.contrasts import Contrasts
from bagua_jax.experiments._reports.results.pipeline import FINAL
from bagua_jax.experiments._reports.settings import object_names, seeds
from bagua_jax.experiments._reports.settings.grid import ALGORITHM
from bagua_jax.experiments.runs import _fields
from bagua_jax.experiments.runs.finished import Finished

if TYPE_CHECKING:
    import matplotlib.figure
    import pandas

_OF_POINT = "label", "line", "x", "mean", "error", "fault", "compute_seconds", "ideal"
_OF_GAIN = "gain", "gain_error", "baseline"
_BOUNDS = "cost_low", "cost_high", "gain_low", "gain_high"


class Compared(list[Finished]):
    """The compared runs; ``experiments.compare`` describes the attributes."""

    def __init__(
        self, runs: Iterable[Finished], comparisons: Sequence[Comparison] = ()
    ):
        super().__init__(runs)
        self._comparisons = comparisons

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        """Pickle only the runs, as a list that every version can read."""
        return list, ([*self],)

    @property
    def figure(self) -> "matplotlib.figure.Figure":
        """The figure; of several tasks, that of the first."""
        return self._comparisons[0].figure.drawn

    @functools.cached_property
    def table(self) -> "pandas.DataFrame":
        """A row for each drawn point."""
        import pandas

        with names._without_imports():
            return pandas.concat(map(_tidy, self._comparisons), ignore_index=True)


def _tidy(comparison: Comparison) -> "pandas.DataFrame":
    table = comparison.table
    question = table.question
    points = _points(comparison)
    finals = table.pipeline.points(FINAL)
    counts = ["seeds"] if question.until is None else ["seeds", "reached"]
    of_settings = (
        table.pipeline.counts[counts]
        .assign(final=finals["mean"], final_error=finals["error"])
        .join(table.grid.frame[table.grid.fields])
    )
    for name, (run, *_) in table.groups.items():
        for key in {*_fields.replaced(run.settings)} & {*of_settings}:
            of_settings.loc[name, key] = np.nan
    if question.kind == "curves":
        points = _curves(comparison).join(
            points.drop(columns=[*_OF_POINT], errors="ignore")
        )
    rows = points.rename_axis("setting").reset_index()
    rows = rows.join(of_settings, on="setting")
    if "task" not in rows:
        rows.insert(0, "task", comparison.task)
    rows = rows.infer_objects()
    for name in rows.select_dtypes(exclude=["number", "bool"]):
        rows[name] = rows[name].map(functools.partial(object_names.in_column, name))
    order = sorted(rows, key=_BOUNDS.__contains__)  # released columns keep their places
    return rows.filter(order).infer_objects()


def _points(comparison: Comparison) -> "pandas.DataFrame":
    """Return the cells of the last printed table."""
    table = comparison.kept
    question = table.question
    if effect := comparison.effect:
        points = Contrasts(effect).points
        if effect.field == ALGORITHM:
            points = points.assign(x=points["line"])
    else:
        points = (
            baselines.of_settings(table) if question.has_span else table.frame(FINAL)
        )
        points = points.assign(line=points.index, x=np.nan)
    return points.filter([*_OF_POINT, "cost", "cost_error", *_OF_GAIN, *_BOUNDS])


def _curves(comparison: Comparison) -> "pandas.DataFrame":
    """Return the points of the mean learning curves."""
    import pandas

    table = comparison.table
    question = table.question
    parts = []
    for name, line in comparison.figure.curves.items():
        setting = table.settings[name]
        if curve := aligned.by_seed(setting, question.curve, question.axes.drawn[0]):
            at, values, _ = curve
            mean, error = seeds.band_over_seeds(values, question.has_deviations)
            columns = {
                "label": table.grid.labels[name],
                "line": line,
                "x": at,
                "mean": mean,
                "error": error if len(values) > 1 else np.nan,
                "fault": table.result(name)[2],
            }
            parts.append(pandas.DataFrame(columns, [name] * len(at)))
    return pandas.concat(parts) if parts else pandas.DataFrame(columns=[*_OF_POINT[:6]])
