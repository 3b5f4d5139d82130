"""Draw a bar for each algorithm."""

import functools
import math
import textwrap
from collections.abc import Mapping
from typing import Any

import numpy as np

from bagua_jax.experiments._reports.drawing import colors, figures
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.results.effects import Effect, named
from bagua_jax.experiments._reports.tables import effect_tables
from bagua_jax.experiments._reports.time_and_bytes import costs

_COMPUTE = {"color": "#b9bec6", "label": "compute"}
_COMMUNICATION = {"color": "#d55e00", "label": effect_tables.COMMUNICATION}
_RANGE = {"facecolor": "#ffffff99", "edgecolor": "#555555", "linewidth": 0.5}
_RANGE["hatch"] = "////"


def plot(
    panel: Any, effect: Effect, layout: Layout, color: Mapping[str, str] | None = None
) -> None:
    """Plot horizontal bars. Those of predicted seconds begin with their compute.

    A bar is hatched over the range in which it may end.
    """
    color = color or colors.of_lines(effect.labels, effect.table.runs)
    points = effect.points
    rows = range(len(points))
    means = points["mean"].fillna(0)
    results = effect.estimates()
    errors = np.nan_to_num([result.shown_error for result in results])
    if "compute_seconds" in points:
        compute = points["compute_seconds"].fillna(0)
        panel.barh(rows, compute, **_COMPUTE)
        panel.barh(rows, means - compute, left=compute, **_COMMUNICATION)
    else:
        compute = ()
        panel.barh(rows, means, color=[color[line] for line in points["line"]])
    panel.hlines(rows, means - errors, means + errors, "#777777", linewidth=1)
    is_log = layout.xscale == "log" and any(means > 0)
    figures.scale_costs(panel, costs.UNITS.get(effect.quantity, ""), is_log)
    tips = [*(means + errors)]
    for row, result, fault in zip(rows, results, points["fault"], strict=True):
        if result.is_range:
            high = result.high if result.high < math.inf else result.mean
            tips[row] = max(tips[row], high)
            panel.fill_betweenx([row - 0.4, row + 0.4], result.low, high, **_RANGE)
        text = fault or effect_tables.short_text(effect, result)
        place = panel.get_yaxis_transform() if fault else panel.transData
        end = tips[row], row
        panel.annotate(f" {text}", end, xycoords=place, va="center", fontsize=6.5)
    rename = functools.partial(layout.renamed, escape=figures.plain_text)
    names = (named(line, effect.details[line], rename) for line in points["line"])
    panel.set_yticks(rows, [x if "$" in x else textwrap.fill(x, 24) for x in names])
    panel.set_ylim(len(rows) - 0.4, -0.6)
    room = 0.7 if any(result.is_range for result in results) else 0.3  # for the texts
    panel.margins(x=room)
    if is_log:  # the axis would begin where the shortest part ends
        ends = [x for x in (*means, *compute, *tips) if x > 0]
        left = min(ends) / 10
        panel.set_xlim(left, max(ends) * (max(ends) / left) ** room)
    panel.locator_params(
        "x",
        **({"subs": [1], "numticks": 4} if is_log else {"nbins": 3, "min_n_ticks": 3}),
    )
    panel.grid(False, axis="y")
    measure = textwrap.fill(figures.plain_text(effect.measure), 24)
    panel.set_xlabel(measure + figures.plain_text(effect.origin))
    layout.apply(panel, "x")
    layout.apply(panel, "y")
