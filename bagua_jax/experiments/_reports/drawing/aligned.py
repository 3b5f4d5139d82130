"""Draw the curves of finished runs against their costs."""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax.experiments._reports.drawing import colors, figures, theory_lines
from bagua_jax.experiments._reports.drawing.figures import (
    band,
    drawable,
    legend_columns,
    line_style,
    scale_costs,
    scale_losses,
    styled,
    subplots,
)
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.quality.curves import (
    have_own_models,
    trailing_median,
    visible,
)
from bagua_jax.experiments._reports.quality.curves import words as metric_words
from bagua_jax.experiments._reports.results.effects import named
from bagua_jax.experiments._reports.settings.seeds import (
    in_legend,
    on_common_steps,
)
from bagua_jax.experiments._reports.time_and_bytes import (
    costs,
    origins,
    rounds,
    simulated,
    traffic,
)
from bagua_jax.experiments._reports.time_and_bytes.costs import Aligned, known_axes

_LOGARITHMIC = ("bytes", "seconds", "predicted")
_DEFAULT = Layout()
_LOSS = "train/loss"
_RECORDED = "recorded"  # identifies the faint lines


@dataclasses.dataclass(frozen=True)
class Style:
    """How curves look.

    Attributes:
        look: maps the position and the color of a line to matplotlib's options.
        has_deviations: whether bands are standard deviations, and not standard errors.
        colors: by line, in the order of all panels; by default those of one panel.
        details: by line, the tuned values that its name omits.
    """

    look: Callable[[int, str], dict[str, Any]] = line_style
    has_deviations: bool = False
    colors: Mapping[str, str] | None = None
    details: Mapping[str, str] = dataclasses.field(default_factory=dict)


ON_SCREEN = Style()
ON_PAPER = Style(figures.look_on_paper)


def draw(
    aligned: Sequence[Aligned],
    metric: str,
    against: Sequence[str],
    path: Path,
    between: str = "",
    title: str = "",
    layout: Layout = _DEFAULT,
    style: Style = ON_SCREEN,
) -> Any:
    """Plot training loss and metric of all runs against some axes; return the figure.

    Args:
        aligned: the runs.
        metric: shown in the lower row.
        against: names in :data:`.costs.AXES`; axes that no run has are left out.
        path: path of the figure; its suffix determines the format.
        between: the network for predicted seconds.
        title: title above the figure.
        layout: for the metric's row, and for all horizontal axes.
        style: of the curves.
    """
    shown = [axis for axis in against if axis in known_axes(aligned)]
    with styled():
        size = (3.6 * len(shown) + 0.6, 5.6 + 0.22 * math.ceil(len(aligned) / 2))
        figure, panels = subplots(
            2, len(shown), squeeze=False, sharex="col", sharey="row", figsize=size
        )
        for row, key in zip(panels, (_LOSS, metric), strict=True):
            for panel, axis in zip(row, shown, strict=True):
                _plot(panel, aligned, key, axis, layout, style)
            _label_metric(row[0], aligned, key, layout if key == metric else _DEFAULT)
        for panel, axis in zip(panels[1], shown, strict=True):
            _label_axis(panel, aligned, axis, between, layout)
        # A curve may be missing on an axis whose cost it lacks, or say that it is 0.
        legends = [panel.get_legend_handles_labels() for panel in panels[1]]
        handles, labels = max(legends, key=lambda x: (len(x[1]), len("".join(x[1]))))
        columns = legend_columns(labels, figure)
        figure.legend(handles, labels, loc="outside lower center", ncols=columns)
        figure.suptitle(drawable(title))
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, bbox_inches="tight")  # makes room for long names
    return figure


def draw_panel(
    aligned: Sequence[Aligned],
    metric: str,
    axis: str,
    path: Path,
    between: str = "",
    width: float = 3.25,
    layout: Layout = _DEFAULT,
    style: Style = ON_PAPER,
) -> Any:
    """Plot one metric against one axis, without a title, for a column of a paper.

    Args:
        aligned: the runs.
        metric: ``train/loss``, or a name such as ``eval/accuracy``.
        axis: a name in :data:`.costs.AXES`.
        path: path of the figure; its suffix determines the format.
        between: the network for predicted seconds.
        width: in inches. At this width the text has 7 and 8 points.
        layout: scales, limits and labels.
        style: of the curves.
    """
    with figures.paper_panels(path, width) as (panel,):
        plot(panel, aligned, metric, axis, between, layout, style)
    return panel.figure


def plot(
    panel: Any,
    aligned: Sequence[Aligned],
    metric: str,
    axis: str,
    between: str = "",
    layout: Layout = _DEFAULT,
    style: Style = ON_SCREEN,
) -> None:
    """Fill and label a panel; the arguments are as in :func:`draw_panel`."""
    _plot(panel, aligned, metric, axis, layout, style)
    _label_metric(panel, aligned, metric, layout)
    _label_axis(panel, aligned, axis, between, layout)


def _is_logarithmic(axis: str, layout: Layout, aligned: Sequence[Aligned]) -> bool:
    if not any(costs.is_ever_spent(setting, axis) for setting in aligned):
        return False
    if axis == "predicted" and simulated.has_clock(x.runs[0] for x in aligned):
        return layout.xscale == "log"
    return layout.xscale == "log" or (layout.xscale == "auto" and axis in _LOGARITHMIC)


def _plot(
    panel: Any,
    aligned: Sequence[Aligned],
    key: str,
    axis: str,
    layout: Layout,
    style: Style = ON_SCREEN,
) -> None:
    """Plot the settings that have this metric and axis, each as a mean over seeds."""
    color = style.colors or colors.of_settings({x.name: x.runs for x in aligned})
    labels = [setting.runs[0].label for setting in aligned]
    is_logarithmic = _is_logarithmic(axis, layout, aligned)
    predicted = []
    for setting, label in zip(aligned, labels, strict=True):
        if (curve := by_seed(setting, key, axis, layout)) is None:
            continue
        at, values, recorded = curve
        kept = at > 0 if is_logarithmic else at >= 0
        is_alone = labels.count(label) == 1 and not style.colors
        name = _legend(setting, layout, is_alone, style.details.get(setting.name, ""))
        if not recorded.any():  # a logarithmic axis hides it
            name += " (0 in all records)"
        if len(at) and not kept.any():
            name += f" (0 {costs.headers(setting.runs)[axis]})"
        look = style.look([*color].index(setting.name), color[setting.name])
        if layout.theory:  # only its lines are dashed
            look |= theory_lines.MEASURED
            line = key != _LOSS and theory_lines.of(setting, key)
            if isinstance(line, theory_lines.Line):
                options = look, is_logarithmic, layout
                theory_lines.draw(panel, line, setting, axis, *options)
                predicted.append(line)
            elif line:  # another curve's dashes may lie on it
                name += " (no theory)"
        band(
            panel,
            at[kept],
            values[:, kept],
            look,
            name,
            has_deviations=style.has_deviations,
        )
        if not np.array_equal(values, recorded):
            faint = {"color": color[setting.name], "alpha": 0.3, "linewidth": 0.5}
            mean = recorded.mean(0)
            panel.plot(at[kept], mean[kept], "-", zorder=1, gid=_RECORDED, **faint)
    if predicted:
        theory_lines.explain(panel, predicted, layout)


def by_seed(
    setting: Aligned, key: str, axis: str, layout: Layout | None = None
) -> tuple[np.ndarray, np.ndarray, np.ndarray] | None:
    """Return a curve's costs, [k], and its drawn and its recorded values, [seeds, k].

    The result is ``None`` if a run lacks the number or the axis. Of the training loss,
    and of any curve for a ``layout``, it has only the points that a figure can show.
    """
    if not all(len(costs.curve(run, key)[0]) for run in setting.runs):
        return None  # curves from other programs may have no training loss
    if not all(axis in axes for axes in setting.axes):
        return None
    if costs.is_undefined(setting, axis):
        return None
    config = setting.runs[0].run
    if setting.runs[1:] and config and config.seconds:  # seeds differ in their steps
        at, steps, recorded = simulated.at_equal_times(setting.runs, key)
        if axis != "predicted":
            pairs = zip(setting.axes, steps, strict=True)
            at = np.mean([axes[axis](of_seed) for axes, of_seed in pairs], 0)
    else:
        steps, recorded = _curves_by_seed(setting, key)
        at = np.mean([axes[axis](steps) for axes in setting.axes], 0)
    if key != _LOSS and layout is None:
        return at, recorded, recorded
    shown = _visible_points(at, recorded.mean(0), layout or _DEFAULT)
    values = recorded[:, shown]
    if key == _LOSS:
        values = np.array([trailing_median(losses, at=shown) for losses in recorded])
    return at[shown], values, recorded[:, shown]


def _visible_points(at: np.ndarray, values: np.ndarray, layout: Layout) -> np.ndarray:
    """Thin a long curve; a part that ``xlim`` enlarges keeps its detail."""
    if not layout.xlim:
        return visible(values)
    inside = np.flatnonzero((layout.xlim[0] <= at) & (at <= layout.xlim[1]))
    return np.union1d(visible(values), inside[visible(values[inside])])


def _legend(setting: Aligned, layout: Layout, is_alone: bool, details: str) -> str:
    """Name a curve; several curves of a renamed label keep their settings."""
    run = setting.runs[0]
    name = setting.name
    if name not in layout.names:
        is_renamed = is_alone and run.label in layout.names
        name = run.label if is_renamed else in_legend(name, run, layout.names)
    rename = functools.partial(layout.renamed, escape=figures.plain_text)
    name = figures.legend_text(named(name, details, rename))
    has_diverged = any(each.summary["diverged"] for each in setting.runs)
    return f"{name} (diverged)" if has_diverged else name


def _label_metric(
    panel: Any, aligned: Sequence[Aligned], key: str, layout: Layout
) -> None:
    name = metric_words(key, [setting.runs[0] for setting in aligned])
    if key == _LOSS:
        runs = [setting.runs[0] for setting in aligned]
        name = (
            "workers' own training loss" if have_own_models(runs) else "training loss"
        )
    panel.set_ylabel(name)
    if any(line.get_gid() == _RECORDED for line in panel.get_lines()):
        note = "running median; faint: as recorded"
        panel.set_title(note, loc="right", fontsize="small", color="#555555", pad=3)
    scale_losses(panel, key, layout.yscale)
    layout.apply(panel, "y")


def _label_axis(
    panel: Any, aligned: Sequence[Aligned], axis: str, between: str, layout: Layout
) -> None:
    name = rounds.worded(costs.AXES[axis], (own.runs[0] for own in aligned))
    name = simulated.worded(name, (own.runs[0] for own in aligned))
    if axis == "samples":
        name = f"{costs.sample_unit(own.runs[0] for own in aligned)} of all workers"
    panel.set_xlabel(
        f"{name} on {between}" if between and axis == "predicted" else name
    )
    if axis in ("steps", "rounds"):
        panel.locator_params("x", integer=True)
    if axis == "samples":
        panel.xaxis.set_major_formatter(figures.with_prefixes())
    if axis == "bytes":
        panel.set_xlabel(traffic.axis([own.runs[0] for own in aligned]))
    origin = origins.on_axis([run for own in aligned for run in own.runs], axis)
    panel.set_xlabel(panel.get_xlabel() + drawable(origin))
    scale_costs(
        panel, costs.UNITS.get(axis, ""), _is_logarithmic(axis, layout, aligned)
    )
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
        steps, values = costs.curve(run, key)
        if "accuracy" in key and steps[0] == 0 < steps[-1]:  # the untrained model
            steps, values = steps[1:], values[1:]
        curves.append((steps, values))
    return on_common_steps(curves)
