"""Join each point with its baseline, and compare their costs seed by seed."""

import dataclasses
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

import numpy as np

from bagua_jax.experiments._reports.results import pipeline
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.grid import LENGTHS, is_within

if TYPE_CHECKING:
    import pandas

_NEVER_CROSSED = "task", "text", "tokenizer", "sharding", "network"


@dataclasses.dataclass(frozen=True)
class Baseline:
    """What gains are over.

    Attributes:
        name: as in the header of a column.
        settings: the candidates. If several fit a point, the cheapest counts.
        conditions: the keys of the condition that a point and its baseline share.
        columns: the same for columns of the points.
        shares_x: whether they share ``x`` too, if the baseline has that field.
        details: the candidates' values that some points do not share.
    """

    name: str
    settings: Collection[str]
    conditions: Collection[str] = ()
    columns: Collection[str] = ()
    shares_x: bool = False
    details: tuple[str, ...] = ()

    def full_name(self, rename: Callable[[str], str]) -> str:
        """Return the name, as ``--legend`` has it, with its details."""
        return ", ".join([rename(self.name), *self.details])


def stated(table: Standings) -> Baseline | None:
    """Return the first values of ``--by``, if there is only one algorithm."""
    grid = table.grid
    firsts = table.question.firsts
    names = [
        name
        for name in table.settings
        if all(grid.value(name, field) == x for field, x in firsts.items())
    ]
    if not (firsts and names and table.has_one_label):
        return None
    same = [
        field
        for field in {*table.question.by, *{*table.problem_keys} - {*LENGTHS}}
        if field in grid.frame
        and not any(is_within(x, field) or is_within(field, x) for x in firsts)
    ]
    name = ", ".join(grid.said(names[0], field) for field in firsts)
    return Baseline(name, names, columns=same)


def of_label(table: Standings, label: str) -> Baseline:
    """Return an algorithm's settings, each for the points with the same problem.

    A baseline that ran with only one number of workers, say, also serves the others,
    and its name says so. No gain crosses to other data, or to another network.
    """
    names = [name for name in table.settings if table.grid.labels[name] == label]
    same = []
    details = []
    for key in table.problem_keys:
        values = [table.conditions[name].get(key) for name in names]
        is_data = any(is_within(key, section) for section in _NEVER_CROSSED)
        if is_data or len({*map(repr, values)}) > 1:
            same.append(key)
        elif values[0] is None:
            details.append(f"without {seeds.short_name(key)}")
        else:
            details.append(seeds.said(key, values[0]))
    details += table.peculiarities[names[0]].values()
    return Baseline(label, names, same, details=(*details,))


def of_rows(table: Standings) -> Baseline:
    """Return the baseline of a table with a row for each setting."""
    if table.has_one_label:
        return stated(table) or Baseline("the first row", [*table.settings][:1])
    return of_label(table, table.baseline)


def of_settings(table: Standings) -> "pandas.DataFrame":
    """Return the cost and the gain of each row of such a table."""
    points = table.frame(table.spent(table.question.cost))
    return joined(points, table, of_rows(table))


def joined(
    points: "pandas.DataFrame", table: Standings, baseline: Baseline
) -> "pandas.DataFrame":
    """Add ``baseline``, ``gain`` and ``gain_error`` to rows of ``Standings.frame``.

    The gain is the baseline's mean cost over the point's. Its error is that of
    ``(baseline - gain * cost) / mean cost``, in which equal seeds are paired. All three
    are missing if no baseline fits, if it costs nothing, or if rounding errors decide
    about the target. So are ``gain_low`` and ``gain_high``, the range that the costs'
    ranges allow. ``cost``, ``cost_error``, ``cost_low`` and ``cost_high`` repeat the
    point.
    """
    import pandas

    shared = points[[*baseline.columns]].to_numpy().tolist()
    keys = [
        repr([*map(table.conditions[name].get, baseline.conditions), *values])
        for name, values in zip(points.index, shared, strict=True)
    ]
    means = points["mean"].to_numpy()
    at = points["x"].to_numpy() if baseline.shares_x else np.nan
    columns = {"key": keys, "x": at, "mean": means, "low": points["low"].to_numpy()}
    rows = pandas.DataFrame(columns).reset_index()
    candidates = [] if table.is_target_rounded else [*baseline.settings]
    bases = rows.loc[points.index.isin(candidates) & (means > 0)]
    pairs = rows.merge(bases, on="key", suffixes=("", "_base"))
    pairs = pairs.loc[pairs["x_base"].isna() | (pairs["x_base"] == pairs["x"])]
    least = pairs.groupby("index")["low_base"].min()  # any of them may be the cheapest
    pairs = pairs.sort_values("mean_base", kind="stable").drop_duplicates("index")
    point, base = pairs.loc[pairs["mean"] > 0, ["index", "index_base"]].to_numpy().T

    by_seed = np.stack([*points["by_seed"]])
    _, parts = pipeline.spread(by_seed, table.question.has_deviations)
    gains, errors = np.full((2, len(points)), np.nan)
    gains[point] = means[base] / means[point]
    residuals = parts[base] - gains[point, None] * parts[point]
    errors[point] = np.linalg.norm(residuals, axis=1) / means[point]
    names = np.full(len(points), None)
    names[point] = points.index[base]
    costs = [*map(Estimate.of, points.to_dict("records"))]
    lows, highs = gains.copy(), gains.copy()
    for own, other in zip(point, base, strict=True):
        if own != other:
            gain = costs[other]._replace(low=least[own]).over(costs[own])
            lows[own], highs[own] = gain.low, gain.high
    repeated = {f"cost_{x}": points[x].to_numpy() for x in ("error", "low", "high")}
    points = points.assign(cost=means, **repeated, baseline=names)
    return points.assign(gain=gains, gain_error=errors, gain_low=lows, gain_high=highs)
