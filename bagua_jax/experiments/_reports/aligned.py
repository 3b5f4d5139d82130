"""Compare finished runs by steps, epochs, rounds, bytes, bits on a link, or seconds."""

import functools
import math
import textwrap
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from rich.text import Text

from bagua_jax.experiments._reports import (
    colors,
    direction,
    percent,
    ranking,
    rounds,
    traffic,
)
from bagua_jax.experiments._reports.clock import Clock
from bagua_jax.experiments._reports.curves import cumulative, seconds, trailing_median
from bagua_jax.experiments._reports.curves import words as metric_words
from bagua_jax.experiments._reports.figures import (
    band,
    drawable,
    legend_columns,
    line_style,
    scale_costs,
    scale_losses,
    styled,
    subplots,
)
from bagua_jax.experiments._reports.layout import Layout
from bagua_jax.experiments._reports.report import human_bytes
from bagua_jax.experiments._reports.seeds import (
    by_value,
    contenders,
    grouped,
    over_seeds,
    written,
)
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments.runs import _undefined
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network import ShiftedExponential

Axis = Callable[[np.ndarray], np.ndarray]
"""Maps numbers of steps, [k], to their cost, [k]."""

AXES = {
    "steps": "optimizer steps",
    "epochs": "epochs",
    "bytes": "bytes that a worker sends",
    "seconds": "seconds, measured",
    "predicted": "seconds, predicted",
    "uplink": "uplink per worker",
    "downlink": "downlink per worker",
    "uplink+downlink": "uplink + downlink per worker",
    "rounds": "communication rounds",
}
"""Axes on which runs can be compared. Uplink and downlink are in bits."""
USUAL_AXES = tuple(axis for axis in AXES if axis not in traffic.COUNTS)
_UNITS = {"bytes": "B", "seconds": "s", "predicted": "s"}
_UNITS |= dict.fromkeys(traffic.LINKS, "bit")
_LOGARITHMIC = ("bytes", "seconds", "predicted")
_MARKERS = "os^DvP<X>*"
_DEFAULT = Layout()


class Aligned(NamedTuple):
    """The runs of one setting.

    Attributes:
        name: label, and the settings that differ from those of other runs.
        runs: one for each seed.
        axes: for each run, the available :data:`AXES`.
    """

    name: str
    runs: list[Finished]
    axes: list[dict[str, Axis]]


# --- axes ---


def align(
    runs: Sequence[Finished], between: str = "", compute: float = 0.0
) -> list[Aligned]:
    """Compute the axes of runs, and group runs that differ only in their seed.

    Args:
        runs: at least one run.
        between: the network for predicted seconds; empty for none.
        compute: compute time of a step in seconds, without communication.

    Raises:
        ConfigError: as in :func:`network_of`.
    """
    return [
        Aligned(name, own, [_available_axes(run, between, compute) for run in own])
        for name, own in grouped(runs).items()
    ]


def known_axes(aligned: Sequence[Aligned]) -> list[str]:
    """Return the axes that all seeds of at least one setting have."""
    known = [x for x in AXES if any(all(x in a for a in own.axes) for own in aligned)]
    if traffic.has_server([own.runs[0] for own in aligned]):  # its links come first
        known.sort(key=lambda axis: axis == "bytes")
    return known


def _groups(aligned: Sequence[Aligned]) -> dict[str, list[Finished]]:
    return {own.name: own.runs for own in aligned}


def _available_axes(run: Finished, between: str, compute: float) -> dict[str, Axis]:
    axes: dict[str, Axis] = {"steps": lambda steps: steps}
    if run.summary.get("epochs") is not None:
        each = run.summary["epochs"] / max(1, run.summary["steps"])
        axes["epochs"] = lambda steps: each * steps
    if sent := traffic.sent(run):
        axes["bytes"] = lambda steps: cumulative(steps, sent)
    for cost in traffic.COUNTS:
        if facts := traffic.count(run, cost):
            axes[cost] = functools.partial(cumulative, facts=facts)
    if run.timing:
        axes["seconds"] = lambda steps: seconds(run.timing, steps)
    if between:
        clock = Clock(between, ShiftedExponential(compute, 0.0))
        ends = clock.seconds(run.summary, run.run)
        if ends is not None:
            axes["predicted"] = lambda steps: np.interp(steps, range(len(ends)), ends)
    return axes


# --- reaching a target ---


def _metric_curve(run: Finished, metric: str) -> tuple[np.ndarray, np.ndarray]:
    points = [(r["step"], r[metric]) for r in run.metrics if metric in r]
    steps, values = np.array(points, float).reshape(-1, 2).T
    return steps, values


def reached(
    runs: Sequence[Finished], metric: str, target: float | None = None
) -> tuple[float, list[float]]:
    """Find the first evaluation at which each run reaches a target.

    Args:
        runs: at least one run.
        metric: a name such as ``eval/accuracy``; :func:`.direction.sign` says which
            values are better.
        target: if ``None``, the best value that all runs reach.

    Returns:
        The target, and the step of each run; NaN if it never reaches the target.
    """
    sign = direction.sign(metric)
    curves = [_metric_curve(run, metric) for run in runs]
    if target is None:
        ends = [
            np.max(sign * v)
            for (_, v), r in zip(curves, runs, strict=True)
            if len(v) and not r.summary["diverged"]
        ]
        target = sign * float(min(ends)) if ends else math.nan
    found = []
    for steps, values in curves:
        hits = np.flatnonzero(sign * values >= sign * target)
        found.append(float(steps[hits[0]]) if len(hits) else math.nan)
    return target, found


class _Row(NamedTuple):
    """The numbers of a setting.

    Attributes:
        name: its name.
        ends: the final metric of each seed; NaN if it is undefined.
        diverged: whether one of its runs diverged.
        difference: from the best setting; ``None`` for that one, or if it is unranked.
        costs: by axis, the cost of each seed to reach the target; empty if one did not.
    """

    name: str
    ends: list[float]
    diverged: bool
    difference: ranking.Difference | None
    costs: dict[str, list[float]]


def _rows(
    aligned: Sequence[Aligned], metric: str, target: float | None, by: str = ""
) -> tuple[list[_Row], float, dict[str, ranking.Ranking]]:
    """Return a row for each setting, the target, and the ranking of each condition.

    The ranking is by the cost on the axis ``by``, or else by the final metric.
    """
    target, steps = reached([r for own in aligned for r in own.runs], metric, target)
    target_steps = iter(steps)
    axes, rows = known_axes(aligned), []
    tops, differences = ranking.standings(_groups(aligned), metric)
    for own in aligned:
        at = np.array([next(target_steps) for _ in own.runs])
        costs = {
            axis: [a[axis](at[i : i + 1])[0] for i, a in enumerate(own.axes)]
            if all(axis in a for a in own.axes) and np.isfinite(at).all()
            else []
            for axis in axes
        }
        ends = np.array([run.summary[metric] for run in own.runs], float).tolist()
        diverged = any(run.summary["diverged"] for run in own.runs)
        rows.append(_Row(own.name, ends, diverged, differences.get(own.name), costs))
    if by:
        tops = {}
        for condition, names in ranking.contests(_groups(aligned)).items():
            rivals = [row for row in rows if row.name in names]
            if len(rivals) > 1 and (best := _cheapest(aligned, rivals, metric, by)):
                tops[condition] = ranking.Ranking(best, [], [])
        rows = [row._replace(difference=None) for row in rows]
    return rows, target, tops


def _cheapest(
    aligned: Sequence[Aligned], rows: Sequence[_Row], metric: str, axis: str
) -> str:
    """Name the setting that reaches the target at the least mean cost, if any does.

    Every seed must reach it, and none may diverge. A tie goes to the better end.
    """
    sign = -direction.sign(metric)
    seeds = {own.name: [run.settings["seed"] for run in own.runs] for own in aligned}
    valid = [row for row in rows if row.costs.get(axis) and not row.diverged]
    costs = {
        row.name: dict(zip(seeds[row.name], row.costs[axis], strict=True))
        for row in sorted(valid, key=lambda row: sign * np.mean(row.ends))
    }
    return ranking.rank(costs, "cost").best


def cheapest_of_each(
    aligned: Sequence[Aligned], metric: str, target: float, axis: str
) -> dict[str, str]:
    """Name the setting of each label that reaches a target at the least cost.

    Returns:
        Names by :func:`.seeds.contenders`; empty if no setting reaches the target.
    """
    rows = _rows(aligned, metric, target)[0]
    return {
        who: _cheapest(aligned, [r for r in rows if r.name in names], metric, axis)
        for who, names in by_value(contenders(_groups(aligned))).items()
    }


def _cost_headers(aligned: Sequence[Aligned]) -> dict[str, str]:
    names = {axis: axis for axis in AXES}
    names["steps"] = rounds.worded("steps", (own.runs[0] for own in aligned))
    names["bytes"] = traffic.header([run for own in aligned for run in own.runs])
    names |= {link: f"{link} bits" for link in traffic.LINKS}
    return names | {"seconds": "measured s", "predicted": "predicted s"}


def records(
    aligned: Sequence[Aligned],
    metric: str,
    target: float | None = None,
    against: Collection[str] = USUAL_AXES,
    by: str = "",
) -> list[dict[str, Any]]:
    """Return the rows of :func:`table` as plain numbers; unknown ones are NaN."""
    rows, target, tops = _rows(aligned, metric, target, by)
    best = {top.best for top in tops.values()}
    headers, found = _cost_headers(aligned), []
    for row in rows:
        mean, margin, _ = row.difference or (math.nan, math.nan, False)
        record = _final_record(row, metric)
        for axis, costs in row.costs.items():
            if axis in against:
                record |= _with_error(f"{headers[axis]} to target", costs)
        record |= {"target": target, "best": row.name in best}
        record |= {
            ranking.DIFFERENCE: mean,
            "low": mean - margin,
            "high": mean + margin,
        }
        found.append(record)
    return found


def final_records(aligned: Sequence[Aligned], metric: str) -> list[dict[str, Any]]:
    """Return the rows of :func:`final_values` as plain numbers."""
    return [_final_record(row, metric) for row in _rows(aligned, metric, None)[0]]


def _final_record(row: _Row, metric: str) -> dict[str, Any]:
    record = {"run": row.name, "seeds": len(row.ends), "diverged": row.diverged}
    ends = [] if row.diverged else row.ends
    return record | _with_error(f"final {metric.removeprefix('eval/')}", ends)


def _with_error(name: str, values: Sequence[float]) -> dict[str, float]:
    mean, error = over_seeds(values) if values else (math.nan, math.nan)
    return {name: mean, f"standard error of {name}": error}


def table(
    aligned: Sequence[Aligned],
    metric: str,
    target: float | None = None,
    errors: bool = True,
    against: Collection[str] = USUAL_AXES,
    by: str = "",
) -> tuple[Table, str]:
    """Tabulate the final metric of each setting, and its cost to reach the target.

    Args:
        aligned: the settings of one task.
        metric: as in :func:`reached`.
        target: as in :func:`reached`.
        errors: whether to show standard errors of the costs, too, which doubles the
            width of their columns.
        against: the costs to show.
        by: the axis whose least cost marks the best; empty for the final metric.

    Returns:
        The table, and lines that explain it.
    """
    found, target, tops = _rows(aligned, metric, target, by)
    best = {top.best for top in tops.values()}
    several = any(len(row.ends) > 1 for row in found)
    factor = percent.factor(metric, (run for own in aligned for run in own.runs))
    is_ranked = any(row.difference for row in found)
    rows = []
    for row in found:
        end = "diverged" if row.diverged else _format_metric(factor, row.ends)
        cells = [*[str(len(row.ends))] * several, end]
        cells += [
            row.difference.text(metric, factor or 1) if row.difference else ""
        ] * is_ranked
        cells += [
            _format_cost(axis, values, errors) if values else "-"
            for axis, values in row.costs.items()
            if axis in against
        ]
        rows.append([Text(row.name + " *" * (row.name in best), "bold"), *cells])
    words, short_names = (
        metric.removeprefix("eval/").replace("_", " "),
        _cost_headers(aligned),
    )
    axes = [axis for axis in found[0].costs if axis in against]
    headers = ["run", *["seeds"] * several, f"final {words}"]
    headers += [ranking.DIFFERENCE] * is_ranked + [short_names[axis] for axis in axes]
    has_links = bool({*axes} & {*traffic.LINKS})
    costs = f"{short_names['steps'].capitalize()}, bytes and seconds"
    costs = "Costs per worker" if {*axes} & {*traffic.COUNTS} else costs
    note = (
        f"{costs}: until the {words} first reaches "
        f"{_format_metric(factor, [target])} at an evaluation."
    )
    if _is_reached_at_once([r for own in aligned for r in own.runs], metric, target):
        note += (
            " Some runs reach it by their first evaluation, so they may need much "
            "less: train with a smaller eval_every, or choose a harder target."
        )
    if math.isnan(target):
        note = "No run ended with finite numbers."
    note += " ± is the standard error over seeds." * several
    among = " in its condition" * any(tops)
    if best and by:
        note += f" *: the fewest {short_names[by]}{among}."
    elif best:
        note += f" *: the best final {words}{among}."
        note += f" {ranking.INTERVAL}" * is_ranked
        if any(top.unranked for top in tops.values()):
            note += " Single runs are not ranked against means."
    optional = ["epochs", "measured s", "steps", "seeds"]
    optional += [short_names["bytes"]] * ("predicted" in axes or has_links)
    optional += [ranking.DIFFERENCE]
    return Table(headers, rows, optional=optional), note


def final_values(aligned: Sequence[Aligned], metric: str) -> tuple[Table, str]:
    """Tabulate a number that is no goal, without a target or a ranking."""
    rows = []
    for row in _rows(aligned, metric, None)[0]:
        end = "diverged" if row.diverged else _format_metric(None, row.ends)
        rows.append([Text(row.name, "bold"), str(len(row.ends)), end])
    several = any(len(own.runs) > 1 for own in aligned)
    headers = ["run", "seeds", f"final {metric.removeprefix('eval/')}"]
    note = "The method's last record." + " ± is the standard error." * several
    return Table(headers, rows), note


def _is_reached_at_once(runs: Sequence[Finished], metric: str, target: float) -> bool:
    """Return whether a run has the target at its first evaluation after step 1."""
    for run, step in zip(runs, reached(runs, metric, target)[1], strict=True):
        steps, _ = _metric_curve(run, metric)
        if step > 1 and step == steps[steps > 0][0]:
            return True
    return False


def _format_metric(factor: int | None, values: Sequence[float]) -> str:
    if np.isnan(values).any():
        return _undefined.WORD
    if factor:
        return written(*over_seeds([factor * value for value in values])) + "%"
    return written(*over_seeds(values))


def _format_cost(axis: str, values: Sequence[float], errors: bool) -> str:
    mean, error = over_seeds(values)
    error = error if errors else math.nan
    if axis not in ("bytes", *traffic.LINKS):
        return written(mean, error)
    text = human_bytes(mean) + (f" ± {human_bytes(error)}" if error > 0 else "")
    return text.replace("B", _UNITS[axis])


# --- the figure ---


def draw(
    aligned: Sequence[Aligned],
    metric: str,
    against: Sequence[str],
    path: Path,
    between: str = "",
    title: str = "",
    layout: Layout = _DEFAULT,
) -> None:
    """Plot training loss and metric of all runs against some axes.

    Args:
        aligned: the runs.
        metric: shown in the lower row.
        against: names in :data:`AXES`; axes that no run has are left out.
        path: path of the figure; its suffix determines the format.
        between: the network for predicted seconds.
        title: title above the figure.
        layout: for the metric's row, and for all horizontal axes.
    """
    shown = [axis for axis in against if axis in known_axes(aligned)]
    with styled():
        size = (3.6 * len(shown) + 0.6, 5.6 + 0.22 * math.ceil(len(aligned) / 2))
        figure, panels = subplots(
            2, len(shown), squeeze=False, sharex="col", sharey="row", figsize=size
        )
        for row, key in zip(panels, ("train/loss", metric), strict=True):
            for panel, axis in zip(row, shown, strict=True):
                _plot(panel, aligned, key, axis, layout, metric=metric)
            _label_metric(row[0], key, layout if key == metric else _DEFAULT)
        for panel, axis in zip(panels[1], shown, strict=True):
            _label_axis(panel, aligned, axis, between, layout)
        handles, labels = panels[1][0].get_legend_handles_labels()
        columns = legend_columns(labels, figure)
        figure.legend(handles, labels, loc="outside lower center", ncols=columns)
        figure.suptitle(drawable(title))
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, bbox_inches="tight")  # makes room for long names


def draw_panel(
    aligned: Sequence[Aligned],
    metric: str,
    axis: str,
    path: Path,
    between: str = "",
    width: float = 3.25,
    layout: Layout = _DEFAULT,
) -> None:
    """Plot one metric against one axis, without a title, for a column of a paper.

    Args:
        aligned: the runs.
        metric: ``train/loss``, or a name such as ``eval/accuracy``.
        axis: a name in :data:`AXES`.
        path: path of the figure; its suffix determines the format.
        between: the network for predicted seconds.
        width: in inches. At this width the text has 7 and 8 points.
        layout: scales, limits and labels.
    """
    small = {"font.size": 8, "legend.fontsize": 7, "savefig.dpi": 300}
    small |= {"xtick.labelsize": 7, "ytick.labelsize": 7}
    with styled(small):
        figure, panel = subplots()
        _plot(panel, aligned, metric, axis, layout, _look_on_paper, metric)
        _label_metric(panel, metric, layout)
        _label_axis(panel, aligned, axis, between, layout)
        handles, labels = panel.get_legend_handles_labels()
        longest = max(map(len, labels), default=0)
        columns = max(1, min(len(labels), int(width / (0.45 + 0.054 * longest))))
        room = int((width - 0.5) / 0.056)  # a line break would end a formula
        labels = [x if "$" in x else textwrap.fill(x, room) for x in labels]
        lines = math.ceil(sum(x.count("\n") + 1 for x in labels) / columns)
        figure.set_size_inches(width, min(0.65 * width, 2.6) + 0.1 + 0.145 * lines)
        place = {"loc": "outside lower center", "columnspacing": 1.0}
        figure.legend(handles, labels, ncols=columns, **place)
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path)


def _look_on_paper(index: int, color: str) -> dict[str, Any]:
    """Tell lines apart by markers, which also works in print without colors."""
    return {
        "color": color,
        "linestyle": "-",
        "linewidth": 1.2,
        "marker": _MARKERS[index % len(_MARKERS)],
        "markersize": 4,
        "markeredgecolor": "white",
        "markeredgewidth": 0.4,
        "markevery": (0.04 + 0.13 * (index * 0.382 % 1), 0.13),
    }


def _is_logarithmic(axis: str, layout: Layout) -> bool:
    return layout.xscale == "log" or (layout.xscale == "auto" and axis in _LOGARITHMIC)


def _plot(
    panel: Any,
    aligned: Sequence[Aligned],
    key: str,
    axis: str,
    layout: Layout,
    look: Callable[[int, str], dict[str, Any]] = line_style,
    metric: str = "",
) -> None:
    """Plot the settings that have this metric and axis, each as a mean over seeds."""
    color = colors.of_settings(
        _groups(aligned), "" if metric == "train/loss" else metric
    )
    labels = [own.runs[0].label for own in aligned]
    renamed = dict(word.split("=", 1) for word in layout.legend)
    for i, (own, label) in enumerate(zip(aligned, labels, strict=True)):
        if not all(len(_metric_curve(run, key)[0]) for run in own.runs):
            continue  # curves from other programs may have no training loss
        if all(axis in axes for axes in own.axes):
            steps, values = _curves_by_seed(own, key)
            at = np.mean([axes[axis](steps) for axes in own.axes], 0)
            kept = at > 0 if _is_logarithmic(axis, layout) else at >= 0
            # In a label, matplotlib reads $...$ as a formula, and hides _name.
            name = own.name.replace("$", r"\$")
            if label in renamed:  # several lines of a label keep their settings
                settings = name.removeprefix(label) * (labels.count(label) > 1)
                name = renamed[label] + settings
            name = " " * (name[:1] == "_") + name
            band(panel, at[kept], values[:, kept], look(i, color[own.name]), name)


def _label_metric(panel: Any, key: str, layout: Layout) -> None:
    panel.set_ylabel("training loss" if key == "train/loss" else metric_words(key))
    scale_losses(panel, key, layout.yscale)
    layout.apply(panel, "y")


def _label_axis(
    panel: Any, aligned: Sequence[Aligned], axis: str, between: str, layout: Layout
) -> None:
    name = rounds.worded(AXES[axis], (own.runs[0] for own in aligned))
    panel.set_xlabel(name + f" on {between}" * (axis == "predicted"))
    if axis == "bytes":
        panel.set_xlabel(traffic.axis([own.runs[0] for own in aligned]))
    scale_costs(panel, _UNITS.get(axis, ""), _is_logarithmic(axis, layout))
    if layout.ylim and not layout.xlim:
        _end_at_last_visible_point(panel, *layout.ylim)
    layout.apply(panel, "x")


def _end_at_last_visible_point(panel: Any, low: float, high: float) -> None:
    """End the horizontal axis where the last curve leaves the vertical limits."""
    ends = []
    for line in panel.get_lines():
        at, values = map(np.asarray, line.get_data())
        for last in np.flatnonzero((low <= values) & (values <= high))[-1:]:
            ends.append(at[min(last + 1, len(at) - 1)])
    if ends and max(ends) > 0:
        left = panel.get_xlim()[0] if panel.get_xscale() == "log" else 0
        panel.set_xlim(left, 1.02 * max(ends))


def _curves_by_seed(own: Aligned, key: str) -> tuple[np.ndarray, np.ndarray]:
    """Return steps, [k], and the curve of each seed at these steps, [seeds, k]."""
    curves = []
    for run in own.runs:
        steps, values = _metric_curve(run, key)
        if key == "train/loss":
            values = trailing_median(values)
        elif "accuracy" in key and steps[0] == 0 < steps[-1]:  # the untrained model
            steps, values = steps[1:], values[1:]
        curves.append((steps, values))
    at = curves[0][0]
    at = at[at <= min(steps[-1] for steps, _ in curves)]
    return at, np.array([np.interp(at, *curve) for curve in curves])
