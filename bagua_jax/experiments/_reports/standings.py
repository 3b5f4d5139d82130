"""The one table behind all reports: settings, the best ones, targets and costs.

``sweep``, ``compare`` and the page read their numbers here, and only format them.

- A *setting* is the runs that differ only in their seed.
- Its *condition* is the problem that it solves, such as ``sharding label``.
- A *contender* is an algorithm in one condition, with one value of each field that is
  shown. Its settings are tuned: the best one stands for it.
"""

import dataclasses
import functools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from bagua_jax.experiments._reports import costs, direction, percent, ranking, seeds
from bagua_jax.experiments._reports.costs import Aligned
from bagua_jax.experiments._reports.grid import (
    ALGORITHM,
    LENGTHS,
    Grid,
    Value,
    is_within,
)
from bagua_jax.experiments.runs import _undefined
from bagua_jax.experiments.runs.finished import Finished

if TYPE_CHECKING:
    import pandas

DIVERGED = "diverged"
MISSED = "not reached"
UNKNOWN = "not counted"
MOST_LINES = 12
"""The number of lines that a figure gets unasked."""

_BASELINES = seeds.BASELINE, "fedavg"
_FEW_SETTINGS = 8  # all of them are drawn
_FAR_BEHIND = 0.1  # share of the best setting's progress


@dataclasses.dataclass(frozen=True)
class Standings:
    """The settings of one task, ranked.

    Attributes:
        settings: by name, in the order of the tables.
        grid: their fields.
        metric: a name such as ``eval/accuracy``.
        until: the target that the user has set.
        cost: the axis whose cost to ``until`` chooses a contender's best setting.
        by: fields that are shown, and so not tuned.
        tuned_by: the metric that chooses the best settings, if ``metric`` is no goal.
        has_totals: whether tables have the costs of whole runs, and no target.
        per: an axis such as ``epochs``, by which those totals are divided.
        firsts: the label, or the values of fields, that the user wants gains over.
        has_deviations: whether errors are standard deviations over seeds, in place of
            standard errors.
    """

    settings: Mapping[str, Aligned]
    grid: Grid
    metric: str
    until: float | None = None
    cost: str = ""
    by: tuple[str, ...] = ()
    tuned_by: str = ""
    has_totals: bool = False
    per: str = ""
    firsts: Mapping[str, Value | None] = dataclasses.field(default_factory=dict)
    has_deviations: bool = False

    @classmethod
    def of(cls, aligned: Iterable[Aligned], metric: str, **rules: Any) -> "Standings":
        """Make the table; ``rules`` are its further attributes."""
        settings = {setting.name: setting for setting in aligned}
        grid = Grid({name: setting.runs for name, setting in settings.items()})
        return cls(settings, grid, metric, **rules)

    @classmethod
    def of_groups(
        cls, groups: Mapping[str, Sequence[Finished]], metric: str
    ) -> "Standings":
        """Make a table without costs, from the runs of each setting."""
        aligned = (Aligned(k, [*runs], [{}] * len(runs)) for k, runs in groups.items())
        return cls.of(aligned, metric)

    def only(self, names: Collection[str]) -> "Standings":
        """Keep some rows, with all columns."""
        kept = {name: x for name, x in self.settings.items() if name in names}
        return dataclasses.replace(self, settings=kept)

    def showing(self, *fields: str) -> "Standings":
        """Tune each value of further fields separately."""
        return dataclasses.replace(self, by=(*dict.fromkeys([*self.by, *fields]),))

    # --- rows ---

    @functools.cached_property
    def groups(self) -> dict[str, list[Finished]]:
        """The runs of each setting."""
        return {name: setting.runs for name, setting in self.settings.items()}

    @property
    def runs(self) -> list[Finished]:
        """All runs."""
        return [run for runs in self.groups.values() for run in runs]

    @property
    def has_seeds(self) -> bool:
        """Whether some setting has several seeds."""
        return any(len(runs) > 1 for runs in self.groups.values())

    @functools.cached_property
    def factor(self) -> int | None:
        """The factor that turns the metric into percent, if it is an accuracy."""
        return percent.factor(self.metric, self.runs)

    def has_diverged(self, name: str) -> bool:
        """Return whether a run of a setting has diverged."""
        return any(run.summary.get("diverged") for run in self.groups[name])

    @property
    def valid(self) -> list[str]:
        """The settings without a diverged run."""
        return [name for name in self.settings if not self.has_diverged(name)]

    def result(self, name: str, cost: str = "") -> tuple[float, float, str]:
        """Return the mean over seeds, its standard error, and why there is none.

        Args:
            name: a setting.
            cost: an axis, for the cost to ``until`` or else of the whole run; or one of
                ``costs.PACES``. Without it, the result is the final metric.
        """
        if self.has_diverged(name):
            return math.nan, math.nan, DIVERGED
        if not cost:
            values = [*ranking.by_seed(self.groups[name], self.metric).values()]
            fault = _undefined.WORD
        elif cost in costs.PACES:
            values = costs.pace(self.settings[name], cost)
            fault = UNKNOWN
        elif self.until is None:
            values = costs.total(self.settings[name], cost, self.per)
            fault = UNKNOWN
        else:
            values = self.costs_to_target(name, cost)
            fault = UNKNOWN if self.reaches_target(name) else MISSED
        if not values:
            return math.nan, math.nan, fault
        return *self._over_seeds(values), ""

    def _over_seeds(self, values: Sequence[float]) -> tuple[float, float]:
        mean, error = seeds.over_seeds(values)
        return mean, error * math.sqrt(len(values)) if self.has_deviations else error

    @property
    def error_name(self) -> str:
        """What the errors are."""
        return "standard deviation" if self.has_deviations else "standard error"

    def frame(self, cost: str = "") -> "pandas.DataFrame":
        """Return the grid, with each setting's :meth:`result`, contender and rank."""
        names = [*self.settings]
        results = (self.result(name, cost) for name in names)
        means, errors, faults = zip(*results, strict=True)
        return self.grid.frame.loc[names].assign(
            label=[self.grid.labels[name] for name in names],
            contender=[self.contenders[name] for name in names],
            best=[name in self.best for name in names],
            mean=means,
            error=errors,
            fault=faults,
        )

    # --- targets and costs ---

    @functools.cached_property
    def target(self) -> float:
        """``until``, or else the best value that all runs reach."""
        if self.until is not None:
            return self.until
        return costs.reached(self.runs, self.metric)[0]

    @functools.cached_property
    def _steps_to_target(self) -> dict[str, list[float]]:
        return {
            name: costs.reached(runs, self.metric, self.target)[1]
            for name, runs in self.groups.items()
        }

    def reaches_target(self, name: str) -> bool:
        """Return whether every seed of a setting reaches the target."""
        return bool(np.isfinite(self._steps_to_target[name]).all())

    def costs_to_target(self, name: str, axis: str) -> list[float]:
        """Return the cost of each seed; empty if one misses the target or the axis."""
        return costs.after(self.settings[name], axis, self._steps_to_target[name])

    def spent(self, name: str, axis: str) -> tuple[float, float]:
        """Return the mean cost that tables show, and its standard error; or NaNs."""
        if self.has_totals:
            return self.result(name, axis)[:2]
        values = self.costs_to_target(name, axis)
        return self._over_seeds(values) if values else (math.nan, math.nan)

    @functools.cached_property
    def usual_baseline(self) -> str:
        """The stated label, or that of all-reduce, or of FedAvg; else empty."""
        runs = sorted(
            self.runs, key=_bytes_per_step, reverse=True
        )  # uncompressed first
        labels = [x.label for x in runs if x.label == self.firsts.get(ALGORITHM)]
        for name in _BASELINES:
            labels += [x.label for x in runs if x.label.lower() == name]
            labels += [
                x.label for x in runs if x.settings.get("algorithm.name") == name
            ]
        return next(iter(labels), "")

    @property
    def baseline(self) -> str:
        """The label that gains are over."""
        return self.usual_baseline or self.runs[0].label

    @property
    def has_one_label(self) -> bool:
        """Whether gains are between the settings of one algorithm."""
        return len({self.grid.labels[name] for name in self.settings}) == 1

    @functools.cached_property
    def _with_firsts(self) -> list[str]:
        return [
            name
            for name in self.settings
            if all(self.grid.value(name, k) == x for k, x in self.firsts.items())
        ]

    @property
    def stated_reference(self) -> str:
        """The values that one algorithm's gains are over; empty if none are stated."""
        if not (self.has_one_label and self._with_firsts):
            return ""
        return ", ".join(self.grid.said(self._with_firsts[0], x) for x in self.firsts)

    def references(self, name: str) -> list[str]:
        """Return the settings of which the cheapest is the baseline of this one."""
        if self.stated_reference:
            grid = self.grid
            same = [
                field
                for field in {*self.by, *self.conditions[name].keys() - {*LENGTHS}}
                if not any(
                    is_within(x, field) or is_within(field, x) for x in self.firsts
                )
            ]
            (alike,) = (names for names in grid.split(same) if name in names)
            return [x for x in self._with_firsts if x in alike]
        if self.has_one_label:
            return [*self.settings][:1]
        rows = [x for x in self.settings if self.grid.labels[x] == self.baseline]
        (contest,) = (names for names in self.contests.values() if name in names)
        return [x for x in rows if x in contest or len(rows) == 1]

    def gain(self, name: str) -> float:
        """Divide the ``cost`` of a setting's baseline by its own."""
        rows = self.references(name)
        known = (self.spent(x, self.cost)[0] for x in rows if not self.has_diverged(x))
        least = min(filter(math.isfinite, known), default=math.nan)
        mean, _ = self.spent(name, self.cost)
        return least / mean if mean and not self.has_diverged(name) else math.nan

    @property
    def is_reached_at_once(self) -> bool:
        """Whether a run has the target at its first evaluation after step 1."""
        for name, runs in self.groups.items():
            for run, step in zip(runs, self._steps_to_target[name], strict=True):
                steps, _ = costs.curve(run, self.metric)
                if step > 1 and step == steps[steps > 0][0]:
                    return True
        return False

    @property
    def is_reached_inside_a_round(self) -> bool:
        """Whether a run's cost to the target includes a part of a round."""
        spent = [
            x for name in self.groups for x in self.costs_to_target(name, "rounds")
        ]
        return not np.allclose(spent, np.round(spent), rtol=0, atol=1e-3)

    def leaders(self) -> "Standings | None":
        """Keep the settings that made nine tenths of the best one's progress.

        Otherwise a setting that hardly learns would set the target, and win. The
        result's target is the worst final value of its runs. It is ``None`` if no
        setting made progress.
        """
        sign = direction.sign(self.metric)
        starts, ends = {}, {}
        for name, runs in self.groups.items():
            curves = [sign * costs.curve(run, self.metric)[1] for run in runs]
            if all(map(len, curves)) and not self.result(name)[2]:
                starts[name] = np.mean([curve[0] for curve in curves])
                ends[name] = np.array([curve[-1] for curve in curves])
        best = max((x.mean() for x in ends.values()), default=0)
        progress = best - min(starts.values(), default=0)
        if not progress > 0:
            return None
        least = best - _FAR_BEHIND * progress
        close = [name for name, x in ends.items() if x.mean() >= least]
        target = sign * float(min(ends[name].min() for name in close))
        return dataclasses.replace(self.only(close), until=target)

    # --- the best settings ---

    def _in_order(self, names: Iterable[str]) -> list[str]:
        """Sort settings so that every report gives an exact tie to the same one."""
        labels = self.grid.labels
        return sorted(
            names, key=lambda x: (labels[x] != seeds.BASELINE, labels[x] + "-")
        )

    def finals(self, names: Iterable[str]) -> dict[str, dict[int, float]]:
        """Return the final values that rank some settings, by seed."""
        metric = self.tuned_by or self.metric
        return {
            name: ranking.by_seed(self.groups[name], metric)
            for name in self._in_order(names)
        }

    def rank(self, names: Iterable[str]) -> ranking.Ranking:
        """Rank some settings by their final values."""
        return ranking.rank(self.finals(names), self.tuned_by or self.metric)

    def cheapest(self, names: Iterable[str], axis: str) -> str:
        """Name the setting that reaches the target at the least mean cost, if any does.

        Every seed must reach it, and none may diverge. A tie goes to the better end.
        """
        sign = direction.sign(self.metric)
        valid = [name for name in self._in_order(names) if not self.has_diverged(name)]
        by_seed = {}
        for name in sorted(valid, key=lambda name: -sign * self.result(name)[0]):
            if spent := self.costs_to_target(name, axis):
                numbers = (run.settings["seed"] for run in self.groups[name])
                by_seed[name] = dict(zip(numbers, spent, strict=True))
        return ranking.rank(by_seed, "cost").best

    @functools.cached_property
    def conditions(self) -> dict[str, dict[str, Any]]:
        """The fields that define each setting's problem, if there are several."""
        return seeds.conditions(self.groups)

    def describe(self, name: str, problem: Iterable[str], shown: Iterable[str]) -> str:
        """Name a setting by its label, some keys of its condition, and some fields."""
        parts = {key: seeds.said(key, self.conditions[name][key]) for key in problem}
        for field in shown:
            if not any(is_within(field, key) for key in parts):
                parts[field] = self.grid.said(name, field)
        return ", ".join(filter(None, [self.grid.labels[name], *parts.values()]))

    @functools.cached_property
    def contenders(self) -> dict[str, str]:
        """The contender of each setting."""
        return {
            name: self.describe(name, condition, self.by)
            for name, condition in self.conditions.items()
        }

    @functools.cached_property
    def rivals(self) -> dict[str, list[str]]:
        """The settings of each contender."""
        return seeds.by_value(self.contenders)

    @functools.cached_property
    def chosen(self) -> dict[str, str]:
        """The best setting of each contender, unless all of its settings diverged.

        It is the cheapest to reach ``until``, or else the one with the best end.
        """
        chosen = {}
        for contender, names in self.rivals.items():
            cheapest = "" if self.until is None else self.cheapest(names, self.cost)
            if best := cheapest or self.rank(names).best:
                chosen[contender] = best
        return chosen

    @functools.cached_property
    def best(self) -> set[str]:
        """The settings that were :attr:`chosen`."""
        return {*self.chosen.values()}

    @property
    def tuned(self) -> list[str]:
        """The fields among whose values the best settings were chosen."""
        return [x for x in self.grid.swept if self.grid.varies(x, self.rivals.values())]

    @functools.cached_property
    def problems(self) -> dict[str, list[str]]:
        """The settings of each condition, by its description."""
        return seeds.by_value(
            {
                name: ", ".join(seeds.said(*pair) for pair in condition.items())
                for name, condition in self.conditions.items()
            }
        )

    @property
    def contests(self) -> dict[str, list[str]]:
        """The settings that are ranked against each other, by their condition.

        If no two settings share a condition, the conditions are what is compared.
        """
        if len(self.problems) < len(self.settings):
            return self.problems
        return {"": [*self.settings]}

    @functools.cached_property
    def rankings(self) -> dict[str, ranking.Ranking]:
        """The ranking of each contest that has several settings and seeds."""
        return {
            condition: self.rank(names)
            for condition, names in self.contests.items()
            if len(names) > 1 and any(len(x) > 1 for x in self.finals(names).values())
        }

    def winners(self, axis: str = "") -> set[str]:
        """Return the settings that get a star: by their cost, or else by their end."""
        if not axis:
            return {top.best for top in self.rankings.values()}
        contests = (names for names in self.contests.values() if len(names) > 1)
        return {self.cheapest(names, axis) for names in contests} - {""}

    @functools.cached_property
    def differences(self) -> dict[str, ranking.Difference]:
        """The difference of each ranked setting from the winner of its contest."""
        behind = {}
        for condition, top in self.rankings.items():
            behind |= ranking.from_best(self.finals(self.contests[condition]), top)
        return behind

    def with_subjects(self) -> "Standings":
        """Show the swept fields other than learning rates, while their lines fit."""
        table = self
        for field in self.grid.subjects:
            finer = table.showing(field)
            if len(table.rivals) < len(finer.rivals) <= MOST_LINES:
                table = finer
        return table

    def drawn(self) -> list[Aligned]:
        """Return the settings whose curves a figure shows unasked."""
        if len(self.settings) <= _FEW_SETTINGS or not self.chosen:
            return [*self.settings.values()]
        return [self.settings[name] for name in self.with_subjects().chosen.values()]

    def edges(self) -> list[str]:
        """Say whose best learning rate is the largest or the smallest one tried.

        Contenders whose settings all tie are left out, as at an accuracy of 100%.
        """
        at_edge: dict[tuple[str, str, str], list[str]] = {}
        for contender, best in self.chosen.items():
            names = self.rivals[contender]
            is_tie = ranking.are_all_same([*self.finals(names).values()])
            if len(names) == 1 or (is_tie and self.until is None):
                continue
            for rate, field in self.grid.rates(best).items():
                if end := self._end_of_grid(best, names, rate):
                    number = f"{self.grid.value(best, field):g}"
                    shown = self.grid.formula(best, field) or number
                    key = self.grid.title(rate), shown, end
                    at_edge.setdefault(key, []).append(contender)
        return [
            f"{self._owners(who)} best {title}, {shown}, is the {end}est tried; a "
            f"{end}er one may be better."
            for (title, shown, end), who in at_edge.items()
        ]

    def _owners(self, contenders: Sequence[str]) -> str:
        """Begin a sentence about some contenders; a label stands for all of its own."""
        labels = {k: self.grid.labels[names[0]] for k, names in self.rivals.items()}
        partial = {label for k, label in labels.items() if k not in contenders}
        who = dict.fromkeys(
            k if labels[k] in partial else labels[k] for k in contenders
        )
        return f"{'; '.join(who)}: {'their' if len(who) > 1 else 'its'}"

    def _end_of_grid(self, best: str, names: Iterable[str], rate: str) -> str:
        """Return the stem of "largest" or "smallest"; empty inside the grid."""
        kind = f"{rate.rpartition('.')[0]}.name"  # Adam's rates are not those of SGD
        tried: dict[str, Any] = {
            name: self.grid.value(name, field)
            for name in names
            if (field := self.grid.rates(name).get(rate))
            and self.grid.value(name, kind) == self.grid.value(best, kind)
        }
        ends = {min(tried.values()): "small", max(tried.values()): "larg"}
        return ends.get(tried[best], "") if len(ends) > 1 else ""


def _bytes_per_step(run: Finished) -> float:
    return (run.summary["wire"] or {}).get("bytes_per_worker", 0)


def best_of_each(groups: Mapping[str, Sequence[Finished]], metric: str) -> set[str]:
    """Name the best setting of each label in each condition; a released name."""
    return Standings.of_groups(groups, metric).best
