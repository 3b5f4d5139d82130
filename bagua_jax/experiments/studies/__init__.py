"""Run the studies in ``experiments/studies/notebooks``, and provide their helpers.

Most studies are sections of experiments/studies.md. Findings, results that the papers
do not state, have pages in experiments/findings/. With the environment variable
``BAGUA_FAST=1``, studies use fewer workers and steps to check the same claims in
seconds.
"""

import importlib.util
import io
import os
import runpy
import sys
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from bagua_jax._internal import submodules
from bagua_jax.experiments._reports.drawing.figures import STYLE as STYLE
from bagua_jax.experiments._reports.quality import digits
from bagua_jax.experiments.studies import _scripts

__all__ = [
    "FAST",
    "FINDINGS",
    "ORDER",
    "STYLE",
    "Row",
    "agree",
    "choose",
    "compare",
    "explore",
    "label_ends",
    "need_devices",
    "notebooks",
    "run",
    "show",
    "tell",
    "use_style",
]

FAST = os.environ.get("BAGUA_FAST") == "1"
"""Whether studies use fewer workers and steps."""

ORDER = (
    "compression_constants",
    "error_feedback",
    "consensus",
    "heterogeneity",
    "difference_coding",
    "delay_and_local_steps",
    "adam",
    "choosing",
    "virtual_time",
)
"""The studies on the page experiments/studies.md, in the order of its sections."""

FINDINGS = (
    "half_a_ring",
    "zero_on_the_grid",
    "two_thresholds",
    "mean_staleness",
    "quorum",
    "how_many_workers",
    "unlike_links",
    "unequal_curvatures",
)
"""Studies that have their own pages."""


def choose[T](full: T, fast: T) -> T:
    """Return the first argument, or the second in fast mode."""
    return fast if FAST else full


def need_devices(count: int) -> None:
    """Use `count` CPU devices, even next to a GPU; no effect once JAX has started."""
    import jax

    try:
        jax.config.update("jax_num_cpu_devices", count)
        jax.config.update("jax_platforms", "cpu")
    except RuntimeError:  # JAX is already initialized
        pass
    found = len(jax.devices())
    if found < count:
        raise RuntimeError(
            f"studies: {count} devices are needed, JAX has started with {found}. "
            "Restart the kernel, and call need_devices first: it then uses the CPU."
        )


# --- tables ---------------------------------------------------------------------------


class Row(NamedTuple):
    """A prediction and its measurement.

    Attributes:
        what: description of the quantity.
        predicted: value from ``bagua_jax.theory``, or a stated value.
        measured: value measured with this package's algorithms.
        error: standard error of the measurement; 0 without randomness.
        rounding: allowed error from rounding or a finite run.
    """

    what: str
    predicted: float
    measured: float
    error: float = 0.0
    rounding: float = 0.0


def agree(row: Row) -> bool:
    """Return whether both values agree within 4 standard errors plus rounding.

    >>> agree(Row("a", 1.0, 1.1, error=0.03)), agree(Row("a", 1.0, 1.1, rounding=0.01))
    (True, False)
    """
    return abs(row.measured - row.predicted) <= 4 * row.error + row.rounding


def compare(rows: Sequence[Row]) -> str:
    """Return rows as a Markdown table.

    >>> print(compare([Row("largest step", 2 / 3, 0.67, 0.01)]))
    | what | predicted | measured |
    |---|---:|---:|
    | largest step | 0.6667 | 0.670 ± 0.010 |
    """
    lines = ["| what | predicted | measured |", "|---|---:|---:|"]
    for row in rows:
        measured = f"{row.measured:.4g}"
        if digits.is_known(row.measured, row.error):
            measured = digits.written(row.measured, row.error)
        lines.append(f"| {row.what} | {row.predicted:.4g} | {measured} |")
    return "\n".join(lines)


def tell(rows: Sequence[Row]) -> None:
    """Show rows as a table in Jupyter, else print them."""
    if _in_jupyter():
        from IPython.display import Markdown, display

        display(Markdown(compare(rows)))
    else:
        print(compare(rows))


# --- figures --------------------------------------------------------------------------


def label_ends(axes: Any, gap: float = 11.0, width: float = 0.3) -> None:
    """Write the labels of lines at their right ends, without overlaps.

    Args:
        axes: the axes, with all labelled lines and their final limits.
        gap: smallest distance between two labels, in points.
        width: space for the labels relative to the width of the axes; the range of the
            x axis is extended by it.
    """
    figure = axes.figure
    low, high = axes.get_xlim()
    to_scale = axes.transScale.transform
    left, right = to_scale((low, 1))[0], to_scale((high, 1))[0]
    x_max = axes.transScale.inverted().transform((right + width * (right - left), 0))[0]
    ticks = [tick for tick in axes.get_xticks() if low <= tick <= high]
    axes.set_xlim(low, x_max)
    axes.set_xticks(ticks)
    figure.canvas.draw()
    scale = 72 / figure.dpi
    ends = []
    for line in axes.get_lines():
        if line.get_label().startswith("_"):
            continue
        points = axes.transData.transform(np.column_stack(line.get_data(orig=False)))
        ends.append((_last_visible_point(points, axes.bbox.y0, axes.bbox.y1), line))
    ends.sort(key=lambda end: end[0][1])
    floor = axes.bbox.y0 * scale + gap / 2
    ceiling = axes.bbox.y1 * scale - gap / 2
    heights = np.array([point[1] * scale for point, _ in ends])
    heights = _spread_labels(heights, gap, floor, ceiling)
    for (point, line), height in zip(ends, heights, strict=True):
        axes.annotate(
            line.get_label(),
            axes.transData.inverted().transform(point),
            xytext=(7, height - point[1] * scale),
            textcoords="offset points",
            color=line.get_color(),
            va="center",
            fontsize=9,
        )


def _last_visible_point(points: np.ndarray, low: float, high: float) -> np.ndarray:
    """Return the point where a polyline ends, or where y leaves [low, high].

    >>> _last_visible_point(np.array([[0.0, 4.0], [2.0, 0.0]]), 1.0, 5.0).tolist()
    [1.5, 1.0]
    """
    points = points[np.isfinite(points).all(1)]
    last = np.flatnonzero((points[:, 1] >= low) & (points[:, 1] <= high))[-1]
    if last + 1 == len(points):
        return points[last]
    (x, y), (next_x, next_y) = points[last : last + 2]
    edge = np.clip(next_y, low, high)
    return np.array([x + (next_x - x) * (edge - y) / (next_y - y), edge])


def _spread_labels(
    heights: np.ndarray, gap: float, floor: float = -np.inf, ceiling: float = np.inf
) -> np.ndarray:
    """Spread sorted y positions at least ``gap`` apart, with the smallest shifts.

    >>> _spread_labels(np.array([0.0, 1.0, 9.0]), 2.0).tolist()
    [-0.5, 1.5, 9.0]
    """
    blocks: list[tuple[float, int]] = []  # (center, number of labels)
    for height in heights:
        blocks.append((float(height), 1))
        while len(blocks) > 1:
            (low, m), (high, k) = blocks[-2:]
            if high - low >= gap * (m + k) / 2:
                break
            blocks[-2:] = [((low * m + high * k) / (m + k), m + k)]
    spread = [centre + gap * (np.arange(k) - (k - 1) / 2) for centre, k in blocks]
    steps = gap * np.arange(len(heights))
    up = np.maximum(np.concatenate(spread), floor + steps)
    return np.minimum(up, ceiling - steps[::-1])


def use_style() -> None:
    """Use the package's plot style.

    Jupyter displays a figure below the cell that makes it. If a later cell finishes it
    and calls :func:`show`, the unfinished picture is removed.
    """
    import matplotlib.pyplot as plt

    plt.style.use(STYLE)
    if _in_jupyter():
        plt.switch_backend(plt.get_backend())  # turns interactive mode on
        shell = importlib.import_module("IPython").get_ipython()
        if shell and "inline" in plt.get_backend():
            plt.ioff()
            shell.events.register("post_execute", _display_open_figures)


# For each figure that the end of a cell has displayed, the handle of that output.
_DRAFTS: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()


def _display_open_figures() -> None:
    import matplotlib.pyplot as plt

    if not plt.isinteractive():  # otherwise the backend displays them
        for figure in map(plt.figure, plt.get_fignums()):
            _DRAFTS[figure] = _display(figure)


def show(figure: Any, name: str) -> None:
    """Show a figure in Jupyter, and save it if ``make notebooks`` runs the study.

    Args:
        figure: a matplotlib figure.
        name: name of the file, without suffix.
    """
    if folder := os.environ.get("BAGUA_FIGURES"):
        write(figure, Path(folder) / f"{name}.png")
    if draft := _DRAFTS.pop(figure, None):
        draft.update({"text/plain": ""}, raw=True)
    if _in_jupyter():
        _display(figure)


def explore(draw: Callable[..., None], **choices: Sequence[Any]) -> None:
    """Draw a figure with sliders for its parameters.

    Sliders need Jupyter and ipywidgets. Without them there is only the figure with the
    middle value of each parameter.

    Args:
        draw: draws the figure; takes the parameters by name.
        choices: values of each parameter, in order.
    """
    import matplotlib.pyplot as plt

    def make_figure(**chosen: Any) -> Any:
        draw(**chosen)
        return plt.gcf()

    middle = {name: values[len(values) // 2] for name, values in choices.items()}
    figure = make_figure(**middle)
    if not _in_jupyter():
        return
    shown = _display(figure)
    if shown is None or not importlib.util.find_spec("ipywidgets"):
        return
    ipywidgets = importlib.import_module("ipywidgets")

    def redraw(**chosen: Any) -> None:
        figure = make_figure(**chosen)
        shown.update(figure)
        plt.close(figure)

    sliders = {
        name: ipywidgets.SelectionSlider(
            options=list(values),
            value=middle[name],
            description=name.replace("_", " "),
            style={"description_width": "initial"},
        )
        for name, values in choices.items()
    }
    ipywidgets.interact(redraw, **sliders)


def _in_jupyter() -> bool:
    return "ipykernel" in sys.modules


def _display(figure: Any) -> Any:
    """Show a figure below the cell; return a handle that can replace it."""
    import matplotlib.pyplot as plt
    from IPython.display import display

    plt.close(figure)
    return display(figure, display_id=True)


def write(figure: Any, path: Path) -> None:
    """Save a figure as a small PNG file for the documentation."""
    full = io.BytesIO()
    figure.savefig(full, dpi=120)
    Path(path).write_bytes(_scripts.with_fewer_colors(full.getvalue()))


# --- running --------------------------------------------------------------------------


def run(name: str) -> dict[str, Any]:
    """Run a study without a display; its last cell checks its claims.

    Args:
        name: a name in :data:`ORDER` or :data:`FINDINGS`.

    Returns:
        The study's global variables; ``rows`` is its table of results.
    """
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    with plt.style.context("default"), mock.patch.object(plt, "show"):
        found = runpy.run_path(str(_scripts.path(name)), run_name="__main__")
        plt.close("all")
    return found


def notebooks() -> dict[str, tuple[Path, str]]:
    """Return file and title of each study by name, with a template first."""
    return {
        name: (_scripts.path(name), _scripts.title(name))
        for name in ("template", *ORDER, *FINDINGS)
    }


def __getattr__(name: str) -> object:
    return submodules.load(__name__, name)
