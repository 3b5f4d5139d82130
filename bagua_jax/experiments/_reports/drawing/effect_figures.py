"""Draw results against the values of a field."""

import functools
import math
import textwrap
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from bagua_jax.experiments._reports.drawing import colors, figures
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.results import baselines
from bagua_jax.experiments._reports.results.effects import SPEEDUP, Effect, named
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.results.pipeline import DIVERGED, MISSED, PARTLY
from bagua_jax.experiments._reports.time_and_bytes import costs

if TYPE_CHECKING:
    import pandas

_DEFAULT = Layout()
_MARKS = {DIVERGED: "x", MISSED: r"$\uparrow$"}
_IDEAL = {"linestyle": ":", "color": "#777777"}
_RANGE = {"linewidth": 6, "alpha": 0.3}
_RANGE_NAME = "range that the records allow"
_ARROW_UP = 10  # matplotlib's caret that stands on its point
_MARK_HEIGHT = 0.045  # of a row of marks, as a share of the panel
_TICK_LETTERS = 44  # that fit side by side below a panel


def plot(
    panel: Any,
    effect: Effect,
    layout: Layout = _DEFAULT,
    color: Mapping[str, str] | None = None,
    details: Mapping[str, str] | None = None,
) -> None:
    """Plot each line with its standard errors, and mark the points without a result.

    A result that is known only as a range has a pale bar instead of its marker.
    ``color`` and ``details`` are by line, for a panel that is one of several.
    """
    details = effect.details if details is None else details
    rename = functools.partial(layout.renamed, escape=figures.plain_text)
    scale = effect.scale
    if effect.numbers and layout.xscale != "auto":
        scale = layout.xscale
    elif effect.numbers and layout.xlim and scale == "point":
        scale = "linear"
    if scale == "log" and effect.numbers[0] <= 0:
        scale = "point"  # a logarithm would hide this value
    color = color or colors.of_lines(effect.labels, effect.table.runs)
    sloped = [line for line, rows in effect.lines.items() if any(rows["x"].notna())]
    failed = {}
    for line, rows in effect.lines.items():
        name = figures.legend_text(named(line, details.get(line, ""), rename))
        has_no_time = not effect.field and rows["fault"].iloc[0]  # on any network
        if line not in sloped or has_no_time:
            _plot_level(panel, effect, rows, color[line], name)
            continue
        at = rows["x"].map([*effect.ticks].index if scale == "point" else float)
        look = figures.look_on_paper([*color].index(line), color[line]) | {
            "markevery": None
        }
        look["markersize"] = 5 if effect.field else 4
        if not effect.is_ordered:  # side by side, so that equal results stay visible
            at += 0.5 * ((sloped.index(line) + 0.5) / len(sloped) - 0.5)
            look["linestyle"] = "none"
        rows = rows.assign(at=at).sort_values("at")
        at, mean = (rows[key].to_numpy() for key in ("at", "mean"))
        results = effect.estimates(rows)
        error = np.array([result.shown_error for result in results])
        if any(result.is_range for result in results):
            look["markevery"] = [not result.is_range for result in results]
            _plot_ranges(panel, at, results, color[line])
        panel.plot(at, mean, **look, label=name)
        panel.vlines(at, mean - error, mean + error, color[line], linewidth=1)
        if any(rows["fault"]):
            failed[color[line]] = rows.query("fault != ''")
    if any(result.is_range for result in effect.estimates()):
        panel.plot([], [], color="#555555", label=_RANGE_NAME, **_RANGE)
    if effect.relative_to and effect.field == "workers":
        _plot_linear_speedup(panel, effect)
    if "ideal" in effect.points and effect.field == "workers":
        # Of several batch sizes, the largest remains.
        ideal = dict(sorted(effect.points[["x", "ideal"]].dropna().itertuples(False)))
        panel.plot([*ideal], [*ideal.values()], **_IDEAL, label="ideal")
    is_scaling = effect.field == "workers" and effect.quantity in (
        SPEEDUP,
        "throughput",
    )
    is_like_x = is_scaling and layout.yscale == "auto"  # linear scaling looks straight
    _label_results(panel, effect, scale if is_like_x else layout.yscale)
    _label_values(panel, effect, scale)
    _mark_failures(panel, failed, is_up_worse=effect.sign < 0)
    layout.apply(panel, "x")
    layout.apply(panel, "y")


def _plot_linear_speedup(panel: Any, effect: Effect) -> None:
    """Plot the ideal, if gains are over one number of workers, and can grow with it."""
    table = effect.table
    first = (
        table.question.firsts.get("workers")
        if baselines.stated(table)
        else effect.numbers[0]
    )
    if first and not table.question.has_totals and effect.cost != "epochs":
        workers = np.geomspace(effect.numbers[0], effect.numbers[-1])
        panel.plot(workers, workers / float(first), **_IDEAL, label="linear")


def _plot_ranges(
    panel: Any, at: np.ndarray, results: Sequence[Estimate], color: str
) -> None:
    """Plot the results that are ranges; one without an upper end gets an arrow."""
    for x, result in zip(at, results, strict=True):
        if result.is_range:
            is_open = result.high == math.inf
            high = result.mean if is_open else result.high
            panel.vlines(x, result.low, high, color, gid=_RANGE_NAME, **_RANGE)
            if is_open:
                panel.scatter(x, high, 28, color, marker=_ARROW_UP, linewidths=0)


def _plot_level(
    panel: Any, effect: Effect, rows: "pandas.DataFrame", color: str, name: str
) -> None:
    """Plot a line that does not depend on the field."""
    result = effect.estimates(rows)[0]
    mean, error, fault = result.mean, result.shown_error, rows["fault"].iloc[0]
    look = {"color": color, "linestyle": "--", "linewidth": 1.1}
    if fault:
        panel.plot([], [], **look, label=f"{name} ({fault})")
        return
    panel.axhline(mean, **look, label=name)
    if result.is_range:
        high = result.high if result.high < math.inf else mean
        pale = {"color": color, "alpha": _RANGE["alpha"] / 2, "linewidth": 0}
        panel.axhspan(result.low, high, gid=_RANGE_NAME, **pale)
    if error > 0:
        panel.axhspan(mean - error, mean + error, color=color, alpha=0.07, linewidth=0)


def _mark_failures(
    panel: Any, by_color: Mapping[str, "pandas.DataFrame"], is_up_worse: bool
) -> None:
    """Mark points without a result in a strip at the panel's worse edge."""
    if not by_color:
        return
    strip = min(0.4, _MARK_HEIGHT * (len(by_color) + 0.5))
    added = strip / (1 - strip)
    scale = panel.yaxis.get_transform()
    low, high = scale.transform(panel.get_ylim())
    shares = np.array([0, 1 + added] if is_up_worse else [-added, 1])
    panel.set_ylim(scale.inverted().transform(low + shares * (high - low)))
    place = panel.get_xaxis_transform()
    kinds = {}
    for row, (color, rows) in enumerate(by_color.items()):
        depth = strip * (row + 0.75) / (len(by_color) + 0.5)
        faults = rows["fault"].mask(rows["fault"].str.startswith(PARTLY), MISSED)
        for fault, points in rows.groupby(faults):
            marker = _MARKS.get(str(fault), "$?$")
            kinds[fault] = {"marker": marker, "s": 28, "linewidths": 1}
            heights = np.full(len(points), 1 - depth if is_up_worse else depth)
            panel.scatter(
                points["at"], heights, color=color, transform=place, **kinds[fault]
            )
    for fault, look in kinds.items():
        panel.scatter([], [], color="#555555", label=fault, **look)


def _label_results(panel: Any, effect: Effect, scale: str) -> None:
    from matplotlib import ticker

    name = textwrap.fill(figures.plain_text(effect.measure), 26)
    panel.set_ylabel(name + figures.plain_text(effect.origin))
    figures.scale_losses(panel, effect.cost or effect.table.metric, scale)
    panel.autoscale(axis="y")
    unit = costs.UNITS.get(effect.quantity)
    if unit and unit != "s":
        panel.yaxis.set_major_formatter(ticker.EngFormatter(unit))
    if effect.points["mean"].isna().to_numpy().all():
        panel.set_yticks([])


def _label_values(panel: Any, effect: Effect, scale: str) -> None:
    from matplotlib import ticker

    panel.set_xlabel(figures.plain_text(effect.title))
    texts = [*map(figures.plain_text, effect.ticks.values())]
    longest = max(map(len, texts))
    if scale == "point":
        slant = {"rotation": 25, "ha": "right", "rotation_mode": "anchor"}
        is_tight = longest * len(texts) > _TICK_LETTERS
        panel.set_xticks(range(len(texts)), texts, **(slant if is_tight else {}))
        panel.set_xlim(-0.5, len(texts) - 0.5)
        return
    panel.set_xscale(scale)
    # The limits include values that have no result.
    panel.update_datalim([(x, 1) for x in effect.numbers], updatey=False)
    panel.autoscale(axis="x")
    along = np.log(effect.numbers) if scale == "log" else np.array(effect.numbers)
    if np.diff(along).min() > np.ptp(along) * (longest + 1) / _TICK_LETTERS:
        panel.set_xticks(effect.numbers, texts)
        panel.xaxis.set_minor_locator(ticker.NullLocator())
    elif effect.unit:
        panel.xaxis.set_major_formatter(ticker.EngFormatter(effect.unit))
        panel.xaxis.set_minor_formatter(ticker.NullFormatter())
        if scale == "log":
            panel.xaxis.set_major_locator(ticker.LogLocator(numticks=4))
