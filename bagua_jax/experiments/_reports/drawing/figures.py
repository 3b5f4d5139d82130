"""Shared parts of figures: style, line styles, axes, and bands over seeds."""

import contextlib
import math
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax.experiments._reports.drawing import palette
from bagua_jax.experiments._reports.drawing.layout import formula_error
from bagua_jax.experiments._reports.quality import direction
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.object_names import spoken

STYLE = str(Path(str(resources.files("bagua_jax.experiments"))) / "bagua.mplstyle")
"""Path of the style sheet of all figures, for ``matplotlib.pyplot.style.use``."""
ON_PAPER = {"font.size": 8, "legend.fontsize": 7, "savefig.dpi": 300}
ON_PAPER |= {"xtick.labelsize": 7, "ytick.labelsize": 7}
_MAX_MARKERS = 10
_LETTER_INCHES = 0.08
_MARKERS = "os^DvP<X>*"
_ROUNDING = 1e-3  # a loss that is negative by a larger share of its maximum has a sign


def styled(*settings: Any) -> contextlib.AbstractContextManager[None]:
    """Use our style, and further dicts of settings.

    matplotlib is imported here, so that commands without figures start faster.
    """
    import matplotlib.style

    return matplotlib.style.context([STYLE, *settings])


def subplots(
    *shape: int, figsize: tuple[float, float] | None = None, **options: Any
) -> tuple[Any, Any]:
    """Return an :func:`empty_figure` and its axes."""
    figure = empty_figure(figsize)
    return figure, figure.subplots(*shape, **options)


def empty_figure(inches: tuple[float, float] | None = None) -> Any:
    """Return a figure, without touching pyplot's figures and backend."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    return FigureCanvasAgg(Figure(inches)).figure


@contextlib.contextmanager
def drawing() -> Iterator[Any]:
    """Yield pyplot with our style, and close the new figures at the end.

    This selects a backend without windows, so it is only for programs that write pages.
    """
    import matplotlib

    matplotlib.use("Agg", force=False)
    import matplotlib.pyplot as plt

    others = plt.get_fignums()
    with styled():
        yield plt
        for number in set(plt.get_fignums()) - set(others):
            plt.close(number)


def line_style(index: int, color: str = "") -> dict[str, Any]:
    """Return color, dashes and width of a line; lines that coincide stay visible.

    Args:
        index: position of the line in its figure.
        color: by default it depends on the position, too.
    """
    dashes = ("-", (0, (5, 2)), (0, (2, 1.5)), (0, (5, 1.5, 1, 1.5)))
    return {
        "color": color or palette.of_position(index),
        "linestyle": dashes[index % len(dashes)],
        # Later lines are drawn on top, so they are thinner.
        "linewidth": 1 + 2 * 0.75**index,
    }


def look_on_paper(index: int, color: str) -> dict[str, Any]:
    """Tell lines apart by markers, which also works in print without colors.

    A color of the style sheet keeps its marker, and so an algorithm does.
    """
    import matplotlib

    cycle = matplotlib.rcParams["axes.prop_cycle"].by_key()["color"]
    known = [*dict.fromkeys(x.lower() for x in cycle)]
    place = known.index(color) if color in known else index
    return {
        "color": color,
        "linestyle": "-",
        "linewidth": 1.2,
        "marker": _MARKERS[place % len(_MARKERS)],
        "markersize": 4,
        "markeredgecolor": "white",
        "markeredgewidth": 0.4,
        "markevery": (0.04 + 0.13 * (index * 0.382 % 1), 0.13),
    }


@contextlib.contextmanager
def paper_panels(
    path: Path, width: float, count: int = 1, bars: int = 0
) -> Iterator[list[Any]]:
    """Yield panels for a paper, then add their common legend and write them.

    Args:
        path: its suffix determines the format.
        width: of a panel in inches. At this width the text has 7 and 8 points.
        count: the number of panels. A row has up to three.
        bars: the number of horizontal bars, which set the height of a panel.
    """
    rows = math.ceil(count / 3)
    across = math.ceil(count / rows)
    height = 0.6 + 0.28 * bars if bars else min(0.65 * width, 2.6)
    if count > 1:
        height = max(height, 1.5) + 0.2  # for the title
    with styled(ON_PAPER):
        figure = empty_figure()
        panels = [figure.add_subplot(rows, across, k + 1) for k in range(count)]
        yield panels
        lines = _add_legend(figure, across * width)
        figure.set_size_inches(across * width, rows * height + 0.1 + 0.145 * lines)
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path)


def _add_legend(figure: Any, width: float) -> int:
    """Put the names of all panels below a figure; return its lines of text."""
    handles, labels = [], []
    for panel in figure.axes:
        known = {*labels}
        for handle, label in zip(*panel.get_legend_handles_labels(), strict=True):
            if label not in known:
                handles.append(handle)
                labels.append(label)
    longest = max(map(len, labels), default=0)
    columns = max(1, min(len(labels), int(width / (0.45 + 0.054 * longest))))
    room = int((width - 0.5) / 0.056)  # a line break would end a formula
    labels = [x if "$" in x else textwrap.fill(x, room) for x in labels]
    place = {"loc": "outside lower center", "columnspacing": 1.0}
    figure.legend(handles, labels, ncols=columns, **place)
    return math.ceil(sum(x.count("\n") + 1 for x in labels) / columns)


def plain_text(text: str) -> str:
    """Keep matplotlib from reading ``$...$`` as a formula; hide modules' names."""
    return spoken(text).replace("$", r"\$")


def legend_text(name: str) -> str:
    """Keep matplotlib from hiding a name that begins with an underscore."""
    return f" {name}" if name.startswith("_") else name


def drawable(title: str) -> str:
    """Return a title in which dollar signs are text, unless they enclose a formula."""
    title = spoken(title)
    return title.replace("$", r"\$") if formula_error(title) else title


def wrapped(title: str, figure: Any) -> str:
    """Break a title of 10 points into at most four lines that fit a figure."""
    letters = int(figure.get_figwidth() / _LETTER_INCHES)
    return textwrap.fill(spoken(title), letters, max_lines=4, placeholder=" ...")


def legend_columns(labels: Sequence[str], figure: Any) -> int:
    """Return how many columns of a legend fit below a figure, at most three."""
    inches = 0.7 + 0.08 * max(map(len, labels), default=0)
    return max(1, min(3, int(figure.get_figwidth() / inches)))


def band(
    panel: Any,
    at: np.ndarray,
    values: np.ndarray,
    look: Mapping[str, Any],
    name: str,
    *,
    has_deviations: bool = False,
) -> None:
    """Plot the mean of ``values`` [seeds, k] against ``at`` [k], ± 1 standard error.

    Few points get markers: a line alone would hide one point, and suggest a curve.
    With ``has_deviations`` the band is ± 1 standard deviation.
    """
    mean, error = seeds.band_over_seeds(values, has_deviations)
    dots = {"marker": "o", "markersize": 3} if len(at) <= _MAX_MARKERS else {}
    every = {"markevery": None} if dots else {}
    panel.plot(at, mean, **{**dots, **look, **every}, label=name)
    if len(values) > 1:
        width = 3 if len(at) == 1 else 0  # the band of one point is only its edge
        shade = {"color": look["color"], "alpha": 0.2, "linewidth": width}
        panel.fill_between(at, mean - error, mean + error, **shade)


def scale_losses(panel: Any, metric: str = "", scale: str = "auto") -> None:
    """Choose the scale of the vertical axis.

    It is logarithmic for a gap, and for a loss that spans more than a decade. Values
    at or below 0, as rounding gives at convergence, then leave the panel at its bottom.

    Args:
        panel: has the curves.
        metric: their name, such as ``eval/gap``.
        scale: "linear" or "log" replaces the choice.
    """
    from matplotlib import ticker

    values = np.concatenate([[], *(line.get_ydata() for line in panel.get_lines())])
    values = values[np.isfinite(values)]
    decades = _decades([values[values > 0]])
    is_gap = re.search(r"(\b|_)gap(\b|_)", metric)
    if scale == "auto":
        is_steep = decades > 1 or is_gap
        is_positive = values.size and values.min() > -_ROUNDING * values.max()
        is_log = is_steep and is_positive and direction.sign(metric) <= 0
        scale = "log" if is_log else "linear"
    if scale == "log" and (values > 0).any():
        panel.set_yscale("log")
        if is_gap:
            _end_above_rounding(panel, values.max())
        if decades < 4:
            _set_log_ticks(panel.yaxis, ticker.FormatStrFormatter("%g"), decades < 3)
        if decades < 1.3:
            panel.locator_params("y", subs=(1, 1.5, 2, 3, 5, 7))


def _end_above_rounding(panel: Any, top: float) -> None:
    """Hide the noise of a gap that has reached 0, which would be drawn as stripes."""
    curves = [np.asarray(line.get_ydata()) for line in panel.get_lines()]
    tails = [abs(y[np.argmax(y <= 0) :]).max() for y in curves if (y <= 0).any()]
    noise = max(tails, default=0)
    if 0 < noise < 1e-5 * top:
        panel.set_ylim(1.5 * noise, 3 * top)


def scale_bytes(panel: Any) -> None:
    """Make the horizontal axis logarithmic, in bytes."""
    _set_log_x_axis(panel, "B")


def scale_costs(panel: Any, unit: str, is_log: bool) -> None:
    """Scale the horizontal axis, and label it with SI prefixes if it has a unit."""
    from matplotlib import ticker

    if is_log:
        _set_log_x_axis(panel, unit)
    elif unit:
        panel.xaxis.set_major_locator(ticker.MaxNLocator(5, steps=[1, 2, 2.5, 5, 10]))
        panel.xaxis.set_major_formatter(ticker.EngFormatter(unit))


def with_prefixes() -> Any:
    """Return a formatter for large counts, such as 1.5 M."""
    from matplotlib import ticker

    return ticker.EngFormatter()


def _set_log_x_axis(panel: Any, unit: str) -> None:
    from matplotlib import ticker

    shared = panel.get_shared_x_axes().get_siblings(panel)
    costs = [np.asarray(line.get_xdata()) for own in shared for line in own.get_lines()]
    decades = _decades([x[x > 0] for x in costs])  # steps before an exchange cost 0
    panel.set_xscale("log", nonpositive="mask")
    _set_log_ticks(panel.xaxis, ticker.EngFormatter(unit), decades < 1.7)
    if decades > 4:  # labels at every decade would overlap
        panel.xaxis.set_major_locator(ticker.LogLocator(numticks=5))


def _set_log_ticks(axis, formatter, is_short: bool) -> None:
    """Label a log axis with plain numbers; a short axis gets 1, 2, 5, 10, ..."""
    from matplotlib import ticker

    axis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5) if is_short else (1,)))
    axis.set_major_formatter(formatter)
    axis.set_minor_formatter(ticker.NullFormatter())
    if is_short:
        axis.set_minor_locator(ticker.NullLocator())


def _decades(curves: Sequence[np.ndarray]) -> float:
    """Return how many decades the values span; 0 unless all are positive."""
    values = np.concatenate([[], *curves])
    if not (values.size and values.min() > 0):
        return 0.0
    return math.log10(values.max() / values.min())
