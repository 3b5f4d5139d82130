"""Compare the points of an effect with each other."""

import dataclasses
import functools
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from bagua_jax.experiments._reports.results import baselines, ranking
from bagua_jax.experiments._reports.results.baselines import Baseline
from bagua_jax.experiments._reports.results.effects import Effect
from bagua_jax.experiments._reports.settings.grid import ALGORITHM, TRAFFIC, is_within
from bagua_jax.experiments._reports.time_and_bytes import costs

if TYPE_CHECKING:
    import pandas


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
        effect = self.effect
        table = effect.table
        if not valid or not (table.question.is_goal or effect.cost):
            return []
        has_target = table.question.until is not None and effect.quantity in costs.AXES
        if not effect.cost or (has_target and effect.field):
            best = table.best_of(valid, table.column(effect.cost))
        else:
            best = max(valid, key=lambda name: self.effect.sign * means[name])
        if not best:
            return []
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
        points = points.assign(
            mean=points["gain"], error=points["gain_error"], fault=faults
        )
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
