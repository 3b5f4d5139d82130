"""The default figures of an experiment: its training loss and its first metric."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.experiments._reports.drawing import figures
from bagua_jax.experiments._reports.drawing.figures import drawable

# At the resolution of its file, a text is measured only once.
_SETTINGS = {"figure.constrained_layout.use": False, "figure.dpi": 150}
_OPTIONS = {".png": {"pil_kwargs": {"compress_level": 2}}}
_MAX_MARKERS = 50  # more would hide the other lines
_SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")
_ABOVE_INCHES = 0.6  # the titles of the figure and of a panel
_BELOW_INCHES = 0.55  # ticks and a label
_LINE_INCHES = 0.17  # a further line of that label
_TICKS_INCHES = 0.29
_LABEL_INCHES = 0.14
_LEFT_INCHES = 0.05
_RIGHT_INCHES = 0.35  # half the label of a last tick, such as "100 MB"


class Curve(NamedTuple):
    """The data of one run in a figure.

    Attributes:
        label: label in the legend.
        style: number of its line style, the same in all figures.
        trained: [3, k] x values, training losses, and smoothed training losses.
        judged: [2, m] x values, and values of the evaluation metric.
        color: its color; by default that of its style.
    """

    label: str
    style: int
    trained: np.ndarray
    judged: np.ndarray
    color: str = ""


class Figure(NamedTuple):
    """Training loss and a metric against one axis.

    Attributes:
        paths: files to write; their suffixes decide the formats.
        title: title above both panels.
        axis: label of the horizontal axis, which is logarithmic for bytes.
        metric: label of the second vertical axis.
        curves: one per run.
        model: what was evaluated, such as ``the clients' own models``.
        absent: for each run without a curve, an entry of the legend that says why.
    """

    paths: list[Path]
    title: str
    axis: str
    metric: str
    curves: list[Curve]
    model: str
    absent: Sequence[str] = ()

    def draw(self) -> None:
        """Write the files."""
        with figures.styled(_SETTINGS):
            figure, panels = figures.subplots(1, 2)
            labels = [*(curve.label for curve in self.curves), *self.absent]
            columns = figures.legend_columns(labels, figure)
            rows = math.ceil(len(labels) / columns)
            title = figures.wrapped(self.title, figure)
            further = _LINE_INCHES * title.count("\n")
            figure.set_figheight(figure.get_figheight() + 0.22 * rows + further)
            for label, style, (at, raw, smooth), judged, color in self.curves:
                look = figures.line_style(style, color)
                panels[0].plot(at, smooth, **look, label=label)
                faint = {"linestyle": "-", "alpha": 0.15, "linewidth": 0.7}
                panels[0].plot(at, raw, **look | faint)
                marker = "o" if judged.shape[1] <= _MAX_MARKERS else ""
                panels[1].plot(*judged, **look, marker=marker)
            for label in self.absent:
                panels[0].plot([], [], linestyle="none", label=label)
            for panel, name in zip(panels, ("training loss", self.metric), strict=True):
                panel.set(xlabel=self.axis, ylabel=name)
                if "bytes" in self.axis.partition("\n")[0]:
                    figures.scale_bytes(panel)
                figures.scale_losses(panel, name)
                _simplify_ticks(panel)
            panels[0].set_title(
                "Mean loss of the workers, with its running median", y=1
            )
            panels[1].set_title(f"Evaluation of {self.model}", y=1)
            figure.suptitle(drawable(title), fontsize=10)
            legend = figure.legend(loc="lower center", ncols=columns)
            _arrange(figure, legend, _ABOVE_INCHES + further)
            for path in self.paths:
                figure.savefig(path, **_OPTIONS.get(path.suffix, {}))


def _arrange(figure: Any, legend: Any, above: float) -> None:
    """Fit two panels between their texts; matplotlib's layouts triple the time."""
    width, height = figure.get_size_inches()
    bottom = legend.get_window_extent().y1 / figure.dpi + _BELOW_INCHES
    bottom += _LINE_INCHES * figure.axes[0].get_xlabel().count("\n")
    for k, panel in enumerate(figure.axes):
        labels = (panel.bbox.x0 - panel.yaxis.get_tightbbox().x0) / figure.dpi
        left = k * width / 2 + labels + _LEFT_INCHES
        right = (k + 1) * width / 2 - _RIGHT_INCHES
        inches = left, bottom, right - left, height - above - bottom
        panel.set_position(np.divide(inches, [width, height] * 2))
        # Otherwise each file would measure all ticks again, to place these labels.
        panel.xaxis.set_label_coords(0.5, -_TICKS_INCHES / inches[3])
        panel.yaxis.set_label_coords((_LABEL_INCHES - labels) / inches[2], 0.5)


def _simplify_ticks(panel: Any) -> None:
    """Spare a panel its minor ticks and its formulas, which take half of its time."""
    from matplotlib import ticker

    panel.minorticks_off()
    if isinstance(panel.yaxis.get_major_formatter(), ticker.LogFormatter):
        panel.yaxis.set_major_formatter(lambda y, _: _scientific(y))
        panel.tick_params("y", labelfontfamily="DejaVu Sans")  # it has superscripts


def _scientific(number: float) -> str:
    """Write a power of ten, and any other number as usual.

    >>> _scientific(1e-12), _scientific(0.002)
    ('10⁻¹²', '0.002')
    """
    digits, _, exponent = f"{number:e}".partition("e")
    if float(digits) != 1:
        return f"{number:g}"
    return "10" + str(int(exponent)).translate(_SUPERSCRIPTS)


def draw_all(first: Figure, others: Sequence[Figure]) -> None:
    """Draw the figures in turn; another process would take longer to start."""
    for figure in first, *others:
        figure.draw()
