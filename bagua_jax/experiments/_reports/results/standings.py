"""Choose among the points of the pipeline, and name them.

``sweep``, ``compare`` and the page read their numbers here, and only format them.

- A *setting* is the runs that differ only in their seed.
- Its *condition* is the problem that it solves, such as ``sharding label``.
- A *contender* is an algorithm in one condition, with one value of each field that is
  shown. Its settings are tuned: the best one stands for it.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.quality import direction, percent, rounding
from bagua_jax.experiments._reports.results import ranking
from bagua_jax.experiments._reports.results.pipeline import (
    FINAL,
    SCORE,
    Pipeline,
    to_target,
)
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.grid import (
    ALGORITHM,
    Grid,
    is_within,
)
from bagua_jax.experiments._reports.settings.question import Question
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._reports.time_and_bytes.costs import Aligned
from bagua_jax.experiments.runs.finished import Finished

if TYPE_CHECKING:
    import pandas

MOST_LINES = 12
"""The number of lines that a figure gets unasked."""

Parts = tuple[str, ...]
"""The label in a name, and the texts of its fields."""

_BASELINES = seeds.BASELINE, "fedavg"
_FEW_SETTINGS = 8  # all of them are drawn
_FAR_BEHIND = 0.1  # share of the best setting's progress


@dataclasses.dataclass(frozen=True)
class Standings:
    """The settings of one task, ranked.

    Attributes:
        pipeline: their numbers.
        grid: their fields.
        question: that of the pipeline, perhaps with further fields that are shown.
    """

    pipeline: Pipeline
    grid: Grid
    question: Question

    @classmethod
    def asked(
        cls, settings: Mapping[str, Aligned], grid: Grid, question: Question
    ) -> "Standings":
        """Make the table; the grid may have further settings."""
        return cls(Pipeline(settings, question), grid, question)

    @classmethod
    def of(cls, aligned: Iterable[Aligned], metric: str, **rules: Any) -> "Standings":
        """Make the table; ``rules`` are further attributes of its question."""
        settings = {setting.name: setting for setting in aligned}
        grid = Grid({name: setting.runs for name, setting in settings.items()})
        return cls.asked(settings, grid, Question(metric, **rules))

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
        return self if len(kept) == len(self.settings) else self.with_settings(kept)

    def with_settings(self, settings: Mapping[str, Aligned]) -> "Standings":
        """Ask the same of these settings, which may have another order or clock."""
        return self.asked(settings, self.grid, self.question)

    def showing(self, *fields: str) -> "Standings":
        """Tune each value of further fields separately."""
        by = (*dict.fromkeys([*self.question.by, *fields]),)
        question = dataclasses.replace(self.question, by=by)
        return (
            self
            if by == self.question.by
            else dataclasses.replace(self, question=question)
        )

    # --- rows ---

    @property
    def settings(self) -> Mapping[str, Aligned]:
        """The settings by name, in the order of the tables."""
        return self.pipeline.settings

    @property
    def metric(self) -> str:
        """A name such as ``eval/accuracy``."""
        return self.question.metric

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

    def column(self, cost: str) -> str:
        """Return the pipeline's column for a result.

        Args:
            cost: an axis, for the cost to ``until`` or else of the whole run; or one of
                ``costs.PACES``. If it is empty, the result is the final metric.
        """
        if not cost:
            return FINAL
        is_pace = cost in (*costs.PACES, *map(costs.of_compute, costs.PACES))
        return cost if is_pace or self.question.until is None else to_target(cost)

    def result(self, name: str, cost: str = "") -> tuple[float, float, str]:
        """Return the mean of a :meth:`column`, its error, and why there is none."""
        return self.pipeline.point(name, self.column(cost))[:3]

    def spent(self, axis: str) -> str:
        """Return the column of a cost in rows, which has a target even unasked."""
        return axis if self.question.has_totals else to_target(axis)

    def frame(self, column: str) -> "pandas.DataFrame":
        """Return the points of a column, with their fields, contenders and ranks."""
        names = [*self.settings]
        return (
            self.pipeline.points(column)
            .join(self.grid.frame)
            .assign(
                label=[self.grid.labels[name] for name in names],
                contender=[self.contenders[name] for name in names],
                best=[name in self.best for name in names],
            )
        )

    # --- targets and baselines ---

    @property
    def target(self) -> float:
        """``until``, or else the best value that all runs reach."""
        return self.pipeline.target

    @functools.cached_property
    def usual_baseline(self) -> str:
        """The stated label, or that of all-reduce, or of FedAvg; else empty."""
        runs = sorted(
            self.runs, key=_bytes_per_step, reverse=True
        )  # uncompressed first
        labels = [
            x.label for x in runs if x.label == self.question.firsts.get(ALGORITHM)
        ]
        if (cost := self.question.cost) in ("bytes", *totals.LINKS):
            runs = [x for x in runs if totals.at_end(x, cost) != 0]  # no gain over 0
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
    def is_target_rounded(self) -> bool:
        """Whether rounding errors decide who reaches ``until``, and when."""
        until = self.question.until
        return until is not None and rounding.decides(until, self.runs, self.metric)

    @property
    def is_reached_inside_a_round(self) -> bool:
        """Whether a run's cost to the target includes a part of a round."""
        spent = self._by_seed(self.settings, to_target("rounds"))
        return bool((abs(spent - spent.round()) > 1e-3).any())

    def leaders(self) -> "Standings | None":
        """Keep the settings that made nine tenths of the best one's progress.

        Otherwise a setting that hardly learns would set the target, and win. The
        result's target is the worst final value of its runs. It is ``None`` if no
        setting made progress.
        """
        sign = direction.sign(self.metric)
        names = [name for name in self.settings if not self.result(name)[2]]
        names = [name for name in names if not self.pipeline.point(name, "end")[2]]
        starts, ends = (
            {name: sign * self.pipeline.point(name, column)[0] for name in names}
            for column in ("start", "end")
        )
        best = max(ends.values(), default=0)
        progress = best - min(starts.values(), default=0)
        if not progress > 0:
            return None
        close = [name for name in names if ends[name] >= best - _FAR_BEHIND * progress]
        target = sign * float(np.nanmin(sign * self._by_seed(close, "end")))
        runs = [run for name in close for run in self.groups[name]]
        target = rounding.reachable(target, runs, self.metric)
        question = dataclasses.replace(self.question, until=target)
        return self.asked({x: self.settings[x] for x in close}, self.grid, question)

    # --- the best settings ---

    def _by_seed(self, names: Iterable[str], column: str) -> np.ndarray:
        """Return the values of some settings, [settings, seeds]."""
        return np.array([self.pipeline.point(name, column)[-1] for name in names])

    def best_of(
        self,
        names: Iterable[str],
        column: str = FINAL,
        rule: Callable[[np.ndarray], list[int]] = ranking.order,
    ) -> str:
        """Name the setting with the best mean of a column; empty if none has a mean.

        Equal costs go to the better end. All reports break an exact tie alike. Among
        several values of a metric without a direction, none is the best.
        """
        labels = self.grid.labels
        names = sorted(
            names, key=lambda x: (labels[x] != seeds.BASELINE, labels[x] + "-")
        )
        names = [name for name in names if not self.has_diverged(name)]
        if not names:
            return ""
        sign = direction.sign(self.metric)
        if column == SCORE:
            sign = direction.sign(self.question.tuned_by or self.metric)
        elif column != FINAL:
            names.sort(key=lambda name: -sign * self.result(name)[0])
            sign = -1
        if names[1:] and not sign:
            return ""
        return next((names[k] for k in rule(sign * self._by_seed(names, column))), "")

    def paying(self, names: Iterable[str], axis: str) -> list[str]:
        """Leave out the settings whose whole runs cost nothing; they win nothing."""
        return [name for name in names if self.pipeline.point(name, axis)[0] != 0]

    def overlapping(self, best: str, names: Iterable[str], column: str) -> list[str]:
        """Name the other settings that may cost less than the cheapest, or more."""
        spent = self.pipeline.estimates(column)
        others = [name for name in names if name != best]
        if self.is_target_rounded:
            return others
        return [name for name in others if spent[name].overlaps(spent[best])]

    def unranked(self, names: Sequence[str]) -> list[str]:
        """Return the single runs among some settings, if others have several seeds."""
        pairs = zip(names, ranking.are_ranked(self._by_seed(names, FINAL)), strict=True)
        return [x for x, is_ranked in pairs if not (is_ranked or self.result(x)[2])]

    def finals(self, *names: str, column: str = FINAL) -> list[dict[int, float]]:
        """Return the final values of some settings, for ``ranking.difference``."""
        return [*map(ranking.of_seeds, self._by_seed(names, column))]

    def difference(
        self, first: str, second: str, column: str = FINAL
    ) -> ranking.Difference:
        """Compare the ends of two settings that have a :data:`FINAL` or a score."""
        metric = (column == SCORE and self.question.tuned_by) or self.metric
        if rounding.hides_differences(self.groups[first] + self.groups[second], metric):
            return ranking.SAME
        return ranking.difference(*self.finals(first, second, column=column))

    def same_as(
        self, best: str, names: Iterable[str], column: str = FINAL
    ) -> list[str]:
        """Name the other settings whose ends differ from one only by rounding."""
        others = (
            x for x in names if x != best and not self.pipeline.point(x, column)[2]
        )
        return [x for x in others if self.difference(x, best, column).is_same]

    def behind_best(self, names: Sequence[str]) -> dict[str, ranking.Difference]:
        """Return the difference of each ranked setting from the best of these."""
        best = self.best_of(names)
        left_out = best, *self.unranked(names)
        return {
            name: self.difference(name, best)
            for name in names
            if best and name not in left_out and not self.result(name)[2]
        }

    @functools.cached_property
    def conditions(self) -> dict[str, dict[str, Any]]:
        """The fields that define each setting's problem, if there are several."""
        return seeds.conditions(self.groups)

    @functools.cached_property
    def problem_keys(self) -> list[str]:
        """The keys of all conditions."""
        return sorted(
            {key for condition in self.conditions.values() for key in condition}
        )

    @functools.cached_property
    def _nameable(self) -> dict[str, set[str]]:
        """The keys of each setting's problem that its name may have."""
        unlike = seeds.unlike_problems(self.groups)
        problems = [unlike[name] | self.conditions[name] for name in self.settings]
        firsts = [runs[0] for runs in self.groups.values()]
        return dict(zip(self.settings, seeds.nameable(firsts, problems), strict=True))

    def describe(
        self, name: str, problem: Iterable[str], shown: Iterable[str]
    ) -> Parts:
        """Name a setting by its label, some keys of its condition, and some fields."""
        keys = (key for key in problem if key in self._nameable[name])
        parts = {key: seeds.said(key, self.conditions[name][key]) for key in keys}
        for field in shown:
            if not any(is_within(field, key) for key in parts):
                parts[field] = self.grid.said(name, field)
        return self.grid.labels[name], *filter(None, parts.values())

    def parts(self, name: str) -> Parts:
        """Return the parts of the name of a setting's contender."""
        return self.describe(name, self.conditions[name], self.question.by)

    @functools.cached_property
    def contenders(self) -> dict[str, str]:
        """The contender of each setting."""
        return {name: ", ".join(self.parts(name)) for name in self.settings}

    @functools.cached_property
    def peculiarities(self) -> dict[str, dict[str, str]]:
        """The parts of each setting's problem in which only algorithms differ."""
        return {
            name: {
                key: seeds.said(key, value)
                for key, value in problem.items()
                if key not in self.problem_keys and key in self._nameable[name]
            }
            for name, problem in seeds.unlike_problems(self.groups).items()
        }

    @functools.cached_property
    def details(self) -> dict[str, dict[str, str]]:
        """The texts of the fields that a contender's name omits, but a reader needs.

        These are the :attr:`peculiarities`, and all tuned fields except learning rates.
        """
        grid = self.grid
        tuned = [field for field in self.tuned if field in grid.subjects]
        details = {}
        for names in seeds.by_value(
            {x: grid.labels[x] for x in self.settings}
        ).values():
            fields = [field for field in tuned if grid.varies(field, [names])]
            for name in names:
                texts = self.peculiarities[name] | {
                    x: grid.said(name, x) for x in fields
                }
                details[name] = {
                    key: text
                    for key, text in texts.items()
                    if text and not any(is_within(x, key) for x in self.question.by)
                }
        return details

    @functools.cached_property
    def rivals(self) -> dict[str, list[str]]:
        """The settings of each contender."""
        return seeds.by_value(self.contenders)

    @property
    def has_a_choice(self) -> bool:
        """Whether some contender has several settings."""
        return len(self.rivals) < len(self.settings)

    @functools.cached_property
    def chosen(self) -> dict[str, str]:
        """The best setting of each contender, unless all of its settings diverged.

        It is the cheapest to reach ``until``, or else the one with the best end.
        Nothing is chosen by a metric without a direction.
        """
        chooser = self.question.tuned_by or self.metric
        if self.has_a_choice and not direction.sign(chooser):
            return {}
        columns = [SCORE]
        if self.question.is_tuned_by_cost:
            columns.insert(0, to_target(self.question.cost))
        chosen = {}
        for contender, names in self.rivals.items():
            bests = (self.best_of(names, column, ranking.tuned) for column in columns)
            if best := next(filter(None, bests), ""):
                chosen[contender] = best
        return chosen

    @functools.cached_property
    def best(self) -> set[str]:
        """The settings that were :attr:`chosen`."""
        return {*self.chosen.values()}

    @functools.cached_property
    def undecided(self) -> list[str]:
        """The contenders of which another setting may be cheaper than the chosen."""
        if not self.question.is_tuned_by_cost:
            return []
        column = to_target(self.question.cost)
        return [
            contender
            for contender, best in self.chosen.items()
            if self.overlapping(best, self.rivals[contender], column)
        ]

    def is_chosen_by_rounding(self, contender: str) -> bool:
        """Return whether a contender's best end is one of several rounding errors."""
        best = self.chosen[contender]
        metric = self.question.tuned_by or self.metric
        if self.question.is_tuned_by_cost:
            return False
        is_rounded = rounding.level(self.groups[best], metric) > 0
        return is_rounded and bool(self.same_as(best, self.rivals[contender], SCORE))

    @functools.cached_property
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
    def contests_of_means(self) -> list[list[str]]:
        """The contests that have several settings and seeds."""
        return [
            names
            for names in self.contests.values()
            if len(names) > 1 and any(len(x) > 1 for x in self.finals(*names))
        ]

    def winners(self, axis: str = "") -> set[str]:
        """Return the settings that get a star: by their cost, or else by their end.

        Settings with the same result share it, unless they are all. Of costs whose
        ranges overlap, none gets it.
        """
        if axis:
            return {x for x, is_clear in self.cheapest(axis).items() if is_clear}
        winners = set()
        for names in self.contests_of_means:
            if best := self.best_of(names):
                ranked = self.behind_best(names)
                equals = {best, *self.same_as(best, ranked)}
                equals.update(self._with_mean_of(best, ranked, FINAL))
                winners |= equals if len(equals) < len(names) else set()
        return winners

    def cheapest(self, axis: str) -> dict[str, bool]:
        """Return the cheapest settings of each contest, and if the ranges agree."""
        column = to_target(axis)
        cheapest = {}
        for contest in self.contests.values():
            names = self.paying(contest, axis)
            if len(names) > 1 and (best := self.best_of(names, column)):
                is_clear = not self.overlapping(best, names, column)
                ranked = {*names} - {*self.unranked(names)}
                equals = self._with_mean_of(best, ranked, column)
                if len({best, *equals}) < len(names) or not is_clear:
                    cheapest |= dict.fromkeys([best, *equals], is_clear)
        return cheapest

    def _with_mean_of(self, best: str, names: Iterable[str], column: str) -> list[str]:
        """Name the settings whose mean equals that of one, whatever their seeds do."""
        mean = self.pipeline.point(best, column)[0]
        means = {name: self.pipeline.point(name, column)[0] for name in names}
        return [name for name, x in means.items() if ranking.are_same(x, mean)]

    @functools.cached_property
    def differences(self) -> dict[str, ranking.Difference]:
        """The difference of each ranked setting from the winner of its contest."""
        differences = {}
        for names in self.contests_of_means:
            differences |= (gaps := self.behind_best(names))
            if ranking.SAME in gaps.values():
                differences[self.best_of(names)] = ranking.SAME
        return differences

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

        Contenders whose settings all tie are left out, as at an accuracy of 100%. So
        are those whose best setting the records do not tell.
        """
        at_edge: dict[tuple[str, str, str], list[str]] = {}
        for contender, best in self.chosen.items():
            names = self.rivals[contender]
            if len(names) == 1 or self._is_tie(contender):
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

    def _is_tie(self, contender: str) -> bool:
        if self.question.is_tuned_by_cost:
            return contender in self.undecided
        names = self.rivals[contender]
        equals = self.same_as(self.chosen[contender], names, SCORE)
        return len(equals) == len(names) - 1 or self.is_chosen_by_rounding(contender)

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
    sent = totals.in_program(run.summary)
    return sent.steady if sent else 0
