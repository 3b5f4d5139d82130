"""Compare the points of an effect with each other."""

import dataclasses
import functools
import math
from collections.abc import Mapping

import numpy as np

from bagua_jax.experiments._reports import costs, ranking
from bagua_jax.experiments._reports.effects import Effect
from bagua_jax.experiments._reports.grid import ALGORITHM, TRAFFIC, Value


@dataclasses.dataclass(frozen=True)
class Contrasts:
    """The best points of an effect, and the gains of its costs."""

    effect: Effect

    @functools.cached_property
    def wins(self) -> list[bool]:
        """Whether each point is the best of its condition and value, or of one line."""
        table = self.effect.table
        has_columns = self.effect.field not in TRAFFIC and (
            not self.effect.field
            or self.effect.points.dropna(subset="x")["line"].nunique() > 1
        )
        contests: dict[str, dict[str, float]] = {}
        places = []
        for name, x, mean in self.effect.points[["x", "mean"]].itertuples():
            key = repr((table.conditions[name], has_columns and x))
            contests.setdefault(key, {})[name] = mean
            places.append((key, name))
        winners = {key: self._best_of(means) for key, means in contests.items()}
        return [name in winners[key] for key, name in places]

    def _best_of(self, means: Mapping[str, float]) -> list[str]:
        """Name the settings with the best result, unless all have it."""
        valid = [name for name, mean in means.items() if math.isfinite(mean)]
        if not valid or (self.effect.table.tuned_by and not self.effect.cost):
            return []
        if not self.effect.cost:
            best = self.effect.table.rank(valid).best
        elif (
            self.effect.table.until is not None
            and self.effect.field
            and self.effect.quantity in costs.AXES
        ):
            best = self.effect.table.cheapest(valid, self.effect.cost)
        else:
            best = max(valid, key=lambda name: self.effect.sign * means[name])
        tied = [name for name in valid if ranking.are_same(means[name], means[best])]
        return tied if len(tied) < len(means) else []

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
    def reference(self) -> str:
        """What the gains are over."""
        if stated := self.effect.table.stated_reference:
            return stated
        if self._is_along_lines:
            return f"{self.effect.title} {next(iter(self.effect.ticks.values()))}"
        if len({*self.effect.labels.values()}) == 1:
            return next(iter(self.effect.lines))
        levels = self.effect.points.loc[self.effect.points["x"].isna(), "label"]
        return self.effect.table.usual_baseline or next(
            iter(levels), self.effect.table.baseline
        )

    @functools.cached_property
    def gains(self) -> list[float]:
        """The cost of each point's reference, divided by its own; NaN if unknown."""
        points = self.effect.points[["line", "x", "mean"]].itertuples()
        return [
            self._reference_cost(name, line, x) / mean if mean else math.nan
            for name, line, x, mean in points
        ]

    def _reference_cost(self, name: str, line: str, x: Value) -> float:
        """Of several settings of the baseline, the cheapest in the condition counts."""
        table = self.effect.table
        if table.stated_reference:
            rows = self.effect.points
            if not self.effect.field:  # each setting has a point for each network
                rows = rows.loc[rows["x"] == x]
            return rows.loc[rows.index.isin(table.references(name)), "mean"].min()
        if self._is_along_lines:
            rows = self.effect.lines[line]
            return rows.loc[rows["x"] == next(iter(self.effect.ticks)), "mean"].min()
        rows = self.effect.points
        rows = rows.loc[(rows[["label", "line"]] == self.reference).any(axis=1)]
        if len(rows) > 1 and self.effect.field not in TRAFFIC:
            rows = rows.loc[rows["x"].isna() | (rows["x"] == x)]
        if len(rows) > 1:
            conditions = self.effect.table.conditions
            rows = rows.loc[[conditions[k] == conditions[name] for k in rows.index]]
        return rows["mean"].min()

    def as_gains(self) -> Effect:
        """Replace the costs by their gains; errors omit that of the reference."""
        points = self.effect.points
        faults = [
            fault or ("no reference" if math.isnan(gain) else "")
            for fault, gain in zip(points["fault"], self.gains, strict=True)
        ]
        errors = np.asarray(points["error"] / points["mean"]) * self.gains
        points = points.assign(mean=self.gains, error=errors, fault=faults)
        return dataclasses.replace(
            self.effect, points=points, relative_to=self.reference
        )

    @functools.cached_property
    def has_gains(self) -> bool:
        """Whether a table shows gains beside its costs."""
        is_cost = self.effect.field != "" and self.effect.quantity in costs.AXES
        return is_cost and sum(map(math.isfinite, self.gains)) > 1
