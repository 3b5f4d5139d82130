"""The numbers of all reports: from evaluations to runs, and from runs to points.

:mod:`.standings` chooses among the points, and :mod:`.baselines` adds their gains.
"""

import dataclasses
import functools
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

import numpy as np

from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.settings.question import Question
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._store import undefined
from bagua_jax.experiments.runs.finished import Finished

if TYPE_CHECKING:
    import pandas

FINAL = "final"
"""The column with the last value of the metric."""
SCORE = "score"
"""The same for the metric that chooses settings."""

DIVERGED = "diverged"
MISSED = "not reached"
PARTLY = "reached by"
UNKNOWN = "not counted"

_TO_TARGET = " to target"
_Point = tuple[float, float, str, np.ndarray]


def to_target(axis: str) -> str:
    """Name the column with a cost to the target; ``axis`` alone is that of the run."""
    return axis + _TO_TARGET


def _bounds_of(column: str) -> tuple[str, str]:
    return f"least {column}", f"most {column}"


@dataclasses.dataclass(frozen=True)
class Pipeline:
    """The tables of some settings, each made when it is first needed."""

    settings: Mapping[str, costs.Aligned]
    question: Question
    _points: dict[str, "pandas.DataFrame"] = dataclasses.field(default_factory=dict)
    _rows: dict[str, dict[str, _Point]] = dataclasses.field(default_factory=dict)
    _estimates: dict[str, dict[str, Estimate]] = dataclasses.field(default_factory=dict)

    @functools.cached_property
    def _members(self) -> list[tuple[str, Finished, dict[str, costs.Axis]]]:
        """The setting and the axes of each run."""
        return [
            (name, run, axes)
            for name, setting in self.settings.items()
            for run, axes in zip(setting.runs, setting.axes, strict=True)
        ]

    @functools.cached_property
    def evaluations(self) -> "pandas.DataFrame":
        """A row for each ``value`` of the metric, with its ``run`` and its ``step``."""
        import pandas  # slow to import, and many commands do not need it

        curves = (costs.curve(run, self.question.metric) for _, run, _ in self._members)
        steps, values = zip(*curves, strict=True)
        return pandas.DataFrame(
            {
                "run": np.repeat(range(len(steps)), [*map(len, steps)]),
                "step": np.concatenate(steps),
                "value": np.concatenate(values),
            }
        )

    @functools.cached_property
    def target(self) -> float:
        """``until``, or else the best value that all runs reach."""
        if self.question.until is not None:
            return self.question.until
        runs = [run for _, run, _ in self._members]
        return costs.common_best(runs, self.question.metric)

    @functools.cached_property
    def runs(self) -> "pandas.DataFrame":
        """A row for each run, with its ``setting``, ``seed`` and ``diverged``.

        Its numbers are :data:`FINAL`, :data:`SCORE`, the ``start`` and ``end`` of its
        curve, the step ``arrival`` at the target, its costs with their bounds, and its
        paces. A run that has diverged has none of them.
        """
        import pandas

        rows = self.evaluations
        is_stated = self.question.until is not None
        values = rows["value"].to_numpy()
        hits = costs.reaches(values, self.question.metric, self.target, is_stated)
        marks = rows.assign(arrival=np.where(hits, rows["step"], np.nan)).groupby("run")
        firsts = marks.first().assign(end=marks["value"].last())
        firsts = firsts.rename(columns={"value": "start"}).drop(columns="step")
        firsts = firsts.reindex(range(len(self._members))).to_dict("records")
        records = []
        for (name, run, axes), first in zip(self._members, firsts, strict=True):
            numbers = first | self._numbers(run, axes, first["arrival"])
            has_diverged = bool(run.summary.get("diverged"))
            record = dict.fromkeys(numbers, math.nan) if has_diverged else numbers
            keys = {"setting": name, "seed": run.settings["seed"]}
            records.append(keys | {"diverged": has_diverged} | record)
        return pandas.DataFrame(records)

    def _numbers(
        self, run: Finished, axes: Mapping[str, costs.Axis], arrival: float
    ) -> dict[str, float]:
        question = self.question
        steps = np.array([run.summary.get("steps", math.nan), arrival], float)
        is_unknown = np.isnan(steps)
        steps[is_unknown] = 0
        spent = {
            k: np.where(is_unknown, np.nan, cost(steps)) for k, cost in axes.items()
        }
        totals = {axis: float(total) for axis, (total, _) in spent.items()}
        units = (totals.get(question.per) or math.nan) if question.per else 1
        finals = {
            FINAL: run.summary.get(question.metric),
            SCORE: run.summary.get(question.tuned_by or question.metric),
        }
        return (
            {key: math.nan if x is None else float(x) for key, x in finals.items()}
            | {axis: total / units for axis, total in totals.items()}
            | {to_target(axis): float(cost) for axis, (_, cost) in spent.items()}
            | costs.paces(run, totals)
            | self._bounds(run, axes, arrival)
        )

    def _bounds(
        self, run: Finished, axes: Mapping[str, costs.Axis], arrival: float
    ) -> dict[str, float]:
        """Return the range of each cost; one per step, round or epoch needs none."""
        earliest = costs.earliest(run, self.question.metric, arrival)
        end = math.nan if self.question.per else run.summary.get("steps", math.nan)
        bounds = {}
        for axis in axes:
            spans = {to_target(axis): (earliest, arrival), axis: (end, end)}
            for column, (first, last) in spans.items():
                if not math.isnan(last):
                    ends = costs.bounds(run, axes, axis, first, last)
                    bounds.update(zip(_bounds_of(column), ends, strict=True))
        return bounds

    @functools.cached_property
    def counts(self) -> "pandas.DataFrame":
        """The ``seeds`` of each setting, and how many ``reached`` and ``diverged``."""
        runs = self.runs
        flags = runs[["diverged"]].assign(seeds=1, reached=runs["arrival"].notna())
        return cast(
            "pandas.DataFrame", flags.groupby(runs["setting"], sort=False).sum()
        )

    def points(self, column: str) -> "pandas.DataFrame":
        """Average a number of :attr:`runs` over the seeds of each setting.

        Returns:
            The ``mean``, its ``error``, and the ``fault`` if there is no mean. A single
            seed without the number leaves none, because the mean of the others would
            flatter a setting. ``by_seed`` has arrays with a place for every seed of any
            setting, for paired comparisons. ``low`` and ``high`` are the range that
            the records allow for the mean.
        """
        if column not in self._points:
            self._points[column] = self._averaged(column)
        return self._points[column]

    def point(self, name: str, column: str) -> _Point:
        """Return one row of :meth:`points`; a DataFrame's own look-up is slow."""
        if column not in self._rows:
            points = self.points(column)[["mean", "error", "fault", "by_seed"]]
            rows = points.itertuples(index=False, name=None)
            self._rows[column] = dict(zip(self.settings, rows, strict=True))
        return self._rows[column][name]

    def estimates(self, column: str) -> dict[str, Estimate]:
        """Return the mean, the error and the range of each row of :meth:`points`."""
        if column not in self._estimates:
            rows = self.points(column).to_dict("index")
            self._estimates[column] = {str(k): Estimate.of(x) for k, x in rows.items()}
        return self._estimates[column]

    def _by_seed(self, column: str) -> np.ndarray:
        """Return [settings, seeds]; a setting's row is NaN if a run has no number."""
        runs = self.runs
        rows, _ = runs["setting"].factorize()
        places, seeds = runs["seed"].factorize()
        values = np.full((len(self.settings), len(seeds)), np.nan)
        values[rows, places] = runs.get(column, np.nan)
        values[rows[np.isnan(values[rows, places])]] = np.nan
        return values

    def _averaged(self, column: str) -> "pandas.DataFrame":
        import pandas

        values = self._by_seed(column)
        is_whole = ~np.isnan(values).all(1)
        means, deviations = spread(values, self.question.has_deviations)
        low, high = (spread(self._by_seed(x), False)[0] for x in _bounds_of(column))
        counts = self.counts.to_numpy().tolist()
        columns = {
            "mean": means,
            "error": np.linalg.norm(deviations, axis=1),
            "fault": [
                "" if has_mean else _fault(column, *count)
                for has_mean, count in zip(is_whole, counts, strict=True)
            ],
            "by_seed": [*values],
            "low": np.fmin(low, means),
            "high": np.fmax(high, means),
        }
        return pandas.DataFrame(columns, [*self.settings])


def spread(values: np.ndarray, has_deviations: bool) -> tuple[np.ndarray, np.ndarray]:
    """Return the means of [settings, seeds], and each seed's part of their errors.

    An error is the norm of its parts. They are 0 for missing seeds, which are NaN in
    ``values``, and NaN for a setting with fewer than two seeds.
    """
    is_known = ~np.isnan(values)
    count = is_known.sum(1, keepdims=True)
    with np.errstate(invalid="ignore", divide="ignore"):
        means = np.nansum(values, 1, keepdims=True) / count
        freedom = (count - 1) * (1 if has_deviations else count)
        return means[:, 0], np.where(is_known, values - means, 0) / np.sqrt(freedom)


def _fault(column: str, diverged: int, seeds: int, reached: int) -> str:
    if diverged:
        return DIVERGED
    if column in (FINAL, SCORE):
        return undefined.WORD
    if column.endswith(_TO_TARGET) and reached < seeds:
        return f"{PARTLY} {reached} of {seeds}" if reached else MISSED
    return UNKNOWN
