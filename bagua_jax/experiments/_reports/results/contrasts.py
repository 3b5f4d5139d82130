"""Compare the points of an effect with each other."""

import dataclasses
import functools
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from bagua_jax.experiments._reports.results import baselines, ranking
from bagua_jax.experiments._reports.results.baselines import Baseline
from bagua_jax.experiments._reports.results.effects import Effect
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.settings.grid import ALGORITHM, TRAFFIC, is_within
from bagua_jax.experiments._reports.time_and_bytes import costs

if TYPE_CHECKING:
    import pandas


@dataclasses.dataclass(frozen=True)
class Contrasts:
    """The best points of an effect, and the gains of its costs."""

    effect: Effect

    @functools.cached_property
    def _has_columns(self) -> bool:
        """Whether each value is a contest; otherwise the values of one line compete."""
        effect = self.effect
        lines = {*effect.points.dropna(subset="x")["line"]}
        return effect.field not in TRAFFIC and (not effect.field or len(lines) > 1)

    @property
    def is_by_column(self) -> bool:
        """Whether the best are those of each column, and not of the whole table."""
        return self._has_columns and len({*self.effect.points["x"].dropna()}) > 1

    @property
    def levels(self) -> list[str]:
        """The lines without the field; they compete with each of its values."""
        points = self.effect.points
        return [*dict.fromkeys(points.loc[points["x"].isna(), "line"])]

    @functools.cached_property
    def _contests(self) -> list[dict[str, tuple[int, Estimate]]]:
        """The points that are ranked against each other, by name, with their rows."""
        effect = self.effect
        columns = effect.points["x"]
        contests: dict[tuple[str, str], dict[str, tuple[int, Estimate]]] = {}
        everywhere: dict[str, dict[str, tuple[int, Estimate]]] = {}
        points = enumerate(effect.estimates())
        for (name, x), is_level, point in zip(
            columns.items(), columns.isna(), points, strict=True
        ):
            condition = repr(effect.table.conditions[str(name)])
            if is_level or not self._has_columns:
                everywhere.setdefault(condition, {})[str(name)] = point
            else:
                contests.setdefault((condition, repr(x)), {})[str(name)] = point
        joined = [own | everywhere.get(key[0], {}) for key, own in contests.items()]
        with_columns = {condition for condition, _ in contests}
        return joined + [x for key, x in everywhere.items() if key not in with_columns]

    @functools.cached_property
    def _winners(self) -> list[list[int] | None]:
        """The best rows of each contest; ``None`` if their ranges do not tell."""
        winners = []
        for contest in self._contests:
            names = self._best_of({name: x for name, (_, x) in contest.items()})
            winners.append(names and [contest[name][0] for name in names])
        return winners

    @functools.cached_property
    def wins(self) -> list[bool]:
        """Whether each point is the best of its condition and value, or of one line."""
        rows = {row for of_contest in self._winners for row in of_contest or ()}
        return [row in rows for row in range(len(self.effect.points))]

    @property
    def is_undecided(self) -> bool:
        """Whether some contest has no winner, because its ranges overlap."""
        return None in self._winners

    def _best_of(self, results: Mapping[str, Estimate]) -> list[str] | None:
        """Name the settings with the best result, unless all have it."""
        effect = self.effect
        table = effect.table
        if effect.cost in costs.AXES:
            results = {x: results[x] for x in table.paying(results, effect.cost)}
        means = {k: x.mean for k, x in results.items() if math.isfinite(x.mean)}
        if not means or not (table.question.is_goal or effect.cost):
            return []
        has_target = table.question.until is not None and effect.quantity in costs.AXES
        if not effect.cost or (has_target and effect.field):
            best = table.best_of(means, table.column(effect.cost))
        else:
            best = max(means, key=lambda name: effect.sign * means[name])
        if not best:
            return []
        if has_target and table.is_target_rounded and len(results) > 1:
            return None
        if any(results[best].overlaps(results[name]) for name in means if name != best):
            return None
        tied = [
            name
            for name in means
            if ranking.are_same(means[name], means[best])
            or (not effect.cost and table.difference(name, best).is_same)
        ]
        return tied if len(tied) < len(results) else []

    @functools.cached_property
    def _is_along_lines(self) -> bool:
        """Whether gains are over the first point of each line, and not a baseline."""
        effect = self.effect
        if effect.field in ("", ALGORITHM):
            return False
        is_alone = len({*effect.labels.values()}) == 1
        has_first = effect.is_ordered or len(effect.lines) == 1
        return effect.field == "workers" or (is_alone and has_first)

    @functools.cached_property
    def baseline(self) -> Baseline:
        """What the gains are over."""
        effect = self.effect
        table = effect.table
        points = effect.points
        if stated := baselines.stated(table):
            # Without a field, each setting has a point for each network.
            return dataclasses.replace(stated, shares_x=not effect.field)
        if self._is_along_lines:
            first, text = next(iter(effect.ticks.items()))
            names = [*points.loc[points["x"] == first].index]
            return Baseline(f"{effect.title} {text}", names, columns=["line"])
        shares_x = effect.field not in TRAFFIC
        if table.has_one_label:
            line, rows = next(iter(effect.lines.items()))
            return Baseline(line, [*rows.index], shares_x=shares_x)
        levels = points.loc[points["x"].isna(), "label"]
        label = table.usual_baseline or next(iter(levels), table.baseline)
        baseline = baselines.of_label(table, label)
        values = points.loc[points["label"] == label, "x"]
        if shares_x and values.nunique(dropna=False) > 1:
            return dataclasses.replace(baseline, shares_x=True)
        if shares_x and not any(is_within(effect.field, x) for x in table.problem_keys):
            # Its only value serves all columns.
            details = *baseline.details, table.grid.said(values.index[0], effect.field)
            return dataclasses.replace(baseline, details=(*filter(None, details),))
        return baseline

    @functools.cached_property
    def points(self) -> "pandas.DataFrame":
        """The effect's points; costs get their gains."""
        effect = self.effect
        if effect.quantity not in costs.AXES:
            return effect.points
        return baselines.joined(effect.points, effect.table, self.baseline)

    def as_gains(self) -> Effect:
        """Replace the costs by their gains."""
        points = self.points
        faults = [
            fault or ("no reference" if math.isnan(gain) else "")
            for fault, gain in zip(points["fault"], points["gain"], strict=True)
        ]
        columns = {x: points[f"gain_{x}"] for x in ("error", "low", "high")}
        points = points.assign(mean=points["gain"], fault=faults, **columns)
        return dataclasses.replace(
            self.effect,
            points=points,
            relative_to=self.baseline.name,
            relative_details=", ".join(self.baseline.details),
        )

    @functools.cached_property
    def has_gains(self) -> bool:
        """Whether a table shows gains beside its costs."""
        is_cost = self.effect.field != "" and self.effect.quantity in costs.AXES
        return is_cost and sum(map(math.isfinite, self.points["gain"])) > 1
