"""Compare finished runs by steps, epochs, bytes or seconds."""

import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from rich.text import Text

from bagua_jax.experiments._reports import ranking, traffic
from bagua_jax.experiments._reports.clock import Clock
from bagua_jax.experiments._reports.curves import cumulative, seconds, trailing_median
from bagua_jax.experiments._reports.figures import (
    band,
    drawing,
    legend_columns,
    line_style,
    scale_bytes,
    scale_losses,
    scale_seconds,
)
from bagua_jax.experiments._reports.report import human_bytes
from bagua_jax.experiments._reports.seeds import grouped, over_seeds, written
from bagua_jax.experiments._reports.terminal import Table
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
}
"""Axes on which runs can be compared."""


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


def _available_axes(run: Finished, between: str, compute: float) -> dict[str, Axis]:
    axes: dict[str, Axis] = {"steps": lambda steps: steps}
    if "epochs" in run.summary:
        each = run.summary["epochs"] / run.summary["steps"]
        axes["epochs"] = lambda steps: each * steps
    if sent := traffic.sent(run):
        axes["bytes"] = lambda steps: cumulative(steps, sent)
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
        metric: a name such as ``eval/accuracy``. Accuracies are better if higher, all
            other metrics if lower.
        target: if ``None``, the best value that all runs reach.

    Returns:
        The target, and the step of each run; NaN if it never reaches the target.
    """
    sign = 1 if "accuracy" in metric else -1
    curves = [_metric_curve(run, metric) for run in runs]
    if target is None:
        ends = [
            np.max(sign * v)
            for (_, v), r in zip(curves, runs, strict=True)
            if not r.summary["diverged"]
        ]
        target = sign * float(min(ends)) if ends else math.nan
    found = []
    for steps, values in curves:
        hits = np.flatnonzero(sign * values >= sign * target)
        found.append(float(steps[hits[0]]) if len(hits) else math.nan)
    return target, found


def table(
    aligned: Sequence[Aligned],
    metric: str,
    target: float | None = None,
    errors: bool = True,
) -> tuple[Table, str]:
    """Tabulate the final metric of each setting, and its cost to reach the target.

    Args:
        aligned: the settings of one task.
        metric: as in :func:`reached`.
        target: as in :func:`reached`.
        errors: whether to show standard errors of the costs, too, which doubles the
            width of their columns.

    Returns:
        The table, and lines that explain it.
    """
    runs = [run for own in aligned for run in own.runs]
    target, steps = reached(runs, metric, target)
    target_steps = iter(steps)
    several = any(len(own.runs) > 1 for own in aligned)
    axes = [axis for axis in AXES if any(axis in own.axes[0] for own in aligned)]
    finals = {own.name: ranking.by_seed(own.runs, metric) for own in aligned}
    top = ranking.rank(finals if several and len(finals) > 1 else {}, metric)
    rows = []
    for own in aligned:
        at = np.array([next(target_steps) for _ in own.runs])
        diverged = any(run.summary["diverged"] for run in own.runs)
        ends = [run.summary[metric] for run in own.runs]
        costs = [
            _format_cost(
                axis,
                [a[axis](at[i : i + 1])[0] for i, a in enumerate(own.axes)],
                errors,
            )
            if all(axis in a for a in own.axes) and np.isfinite(at).all()
            else "-"
            for axis in axes
        ]
        seeds = [str(len(own.runs))] * several
        end = "diverged" if diverged else _format_metric(metric, ends)
        rows.append([Text(own.name + top.mark(own.name), "bold"), *seeds, end, *costs])
    words = metric.removeprefix("eval/").replace("_", " ")
    short_names = {"seconds": "measured s", "predicted": "predicted s"}
    short_names["bytes"] = traffic.header(runs)
    headers = ["run", *["seeds"] * several, f"final {words}"]
    headers += [short_names.get(axis, axis) for axis in axes]
    note = (
        f"Steps, bytes and seconds: until the {words} first reaches "
        f"{_format_metric(metric, [target])} at an evaluation."
    )
    if math.isnan(target):
        note = "No run ended with finite numbers."
    note += " ± is the standard error over seeds." * several
    if top.best:
        note += f" *: the best final {words}. {ranking.TIE}"
        note += " Single runs are not ranked against means." * bool(top.unranked)
    optional = ["epochs", "measured s", "steps", "seeds"]
    optional += [short_names["bytes"]] * ("predicted" in axes)
    return Table(headers, rows, optional=optional), note


def _format_metric(name: str, values: Sequence[float]) -> str:
    if "accuracy" in name:
        return written(*over_seeds([100 * value for value in values])) + "%"
    return written(*over_seeds(values))


def _format_cost(axis: str, values: Sequence[float], errors: bool) -> str:
    mean, error = over_seeds(values)
    error = error if errors else math.nan
    if axis != "bytes":
        return written(mean, error)
    return human_bytes(mean) + (f" ± {human_bytes(error)}" if error > 0 else "")


# --- the figure ---


def draw(
    aligned: Sequence[Aligned],
    metric: str,
    against: Sequence[str],
    path: Path,
    between: str = "",
    title: str = "",
) -> None:
    """Plot training loss and metric of all runs against some axes.

    Args:
        aligned: the runs.
        metric: shown in the lower row.
        against: names in :data:`AXES`; axes that no run has are left out.
        path: path of the figure; its suffix determines the format.
        between: the network for predicted seconds.
        title: title above the figure.
    """
    shown = [axis for axis in against if any(axis in own.axes[0] for own in aligned)]
    with drawing() as plt:
        size = (3.6 * len(shown) + 0.6, 5.6 + 0.22 * math.ceil(len(aligned) / 2))
        figure, panels = plt.subplots(
            2, len(shown), squeeze=False, sharex="col", sharey="row", figsize=size
        )
        for i, own in enumerate(aligned):
            for row, key in zip(panels, ("train/loss", metric), strict=True):
                if not all(len(_metric_curve(run, key)[0]) for run in own.runs):
                    continue  # curves from other programs may have no training loss
                steps, values = _curves_by_seed(own, key)
                for panel, axis in zip(row, shown, strict=True):
                    if all(axis in axes for axes in own.axes):
                        at = np.mean([axes[axis](steps) for axes in own.axes], 0)
                        kept = (at > 0) if axis not in ("steps", "epochs") else at >= 0
                        band(panel, at[kept], values[:, kept], line_style(i), own.name)
        for panel, axis in zip(panels[1], shown, strict=True):
            on = f" on {between}" if axis == "predicted" else ""
            panel.set_xlabel(AXES[axis] + on)
            if axis == "bytes":
                panel.set_xlabel(traffic.axis([own.runs[0] for own in aligned]))
                scale_bytes(panel)
            elif axis not in ("steps", "epochs"):
                scale_seconds(panel)
        panels[0][0].set_ylabel("training loss")
        panels[1][0].set_ylabel(metric.removeprefix("eval/").replace("_", " "))
        for row, key in zip(panels, ("train/loss", metric), strict=True):
            if "accuracy" not in key:
                scale_losses(row[0])
        handles, labels = panels[1][0].get_legend_handles_labels()
        columns = legend_columns(labels, figure)
        figure.legend(handles, labels, loc="outside lower center", ncols=columns)
        figure.suptitle(title)
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, bbox_inches="tight")  # makes room for long names


def _curves_by_seed(own: Aligned, key: str) -> tuple[np.ndarray, np.ndarray]:
    """Return steps, [k], and the curve of each seed at these steps, [seeds, k]."""
    curves = []
    for run in own.runs:
        steps, values = _metric_curve(run, key)
        if key == "train/loss":
            values = trailing_median(values)
        elif "accuracy" in key:  # skip the untrained model
            steps, values = steps[1:], values[1:]
        curves.append((steps, values))
    at = curves[0][0]
    at = at[at <= min(steps[-1] for steps, _ in curves)]
    return at, np.array([np.interp(at, *curve) for curve in curves])
