"""Run the studies in ``experiments/studies/notebooks``, and provide their helpers.

``python -m bagua_jax.experiments.studies`` runs each study in its own process, and
writes its executed notebook to experiments/notebooks/, its figure, and its page. Most
studies are sections of experiments/studies.md. Findings, results that the papers do not
state, have pages in experiments/findings/. With the environment variable
``BAGUA_FAST=1``, studies use fewer workers and steps to check the same claims in
seconds.
"""

import argparse
import importlib.util
import io
import multiprocessing
import os
import re
import signal
import sys
import time
import weakref
from collections.abc import Callable, Sequence
from importlib import resources
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from unittest import mock

import numpy as np

from bagua_jax._internal import submodules
from bagua_jax._internal.system.machine import processor
from bagua_jax.experiments._reports.drawing.figures import STYLE as STYLE
from bagua_jax.experiments.studies import _ipynb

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
    "main",
    "need_devices",
    "notebooks",
    "run",
    "show",
    "tell",
    "use_style",
]

FAST = os.environ.get("BAGUA_FAST") == "1"
"""Whether studies use fewer workers and steps."""

_PACKAGE_DIR = Path(str(resources.files("bagua_jax.experiments")))
_NOTEBOOKS = _PACKAGE_DIR / "studies" / "notebooks"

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

T = TypeVar("T")


def choose(full: T, fast: T) -> T:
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
    | largest step | 0.6667 | 0.67 ± 0.01 |
    """
    lines = ["| what | predicted | measured |", "|---|---:|---:|"]
    for row in rows:
        error = f" ± {row.error:.1g}" if row.error else ""
        numbers = f"{row.predicted:.4g} | {row.measured:.4g}{error}"
        lines.append(f"| {row.what} | {numbers} |")
    return "\n".join(lines)


def tell(rows: Sequence[Row]) -> None:
    """Show rows as a table in Jupyter, else print them."""
    if _ipynb.is_executing():
        _ipynb.display(compare(rows))
    elif _in_jupyter():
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
    """Show a figure in Jupyter, and save it if ``main`` runs the study.

    Args:
        figure: a matplotlib figure.
        name: name of the file, without suffix.
    """
    if folder := os.environ.get("BAGUA_FIGURES"):
        write(figure, Path(folder) / f"{name}.png")
    if draft := _DRAFTS.pop(figure, None):
        draft.update({"text/plain": ""}, raw=True)
    if _in_jupyter() or _ipynb.is_executing():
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
    if not _in_jupyter() and not _ipynb.is_executing():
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

    plt.close(figure)
    if _ipynb.is_executing():
        return _ipynb.display(_small_png(figure))
    from IPython.display import display

    return display(figure, display_id=True)


def write(figure: Any, path: Path) -> None:
    """Save a figure as a small PNG file for the documentation."""
    Path(path).write_bytes(_small_png(figure))


def _small_png(figure: Any) -> bytes:
    from PIL import Image

    full, small = io.BytesIO(), io.BytesIO()
    figure.savefig(full, dpi=120)
    quantized = Image.open(full).convert("RGB").quantize(128)  # fewer colors
    quantized.save(small, "png", optimize=True)
    return small.getvalue()


# --- running --------------------------------------------------------------------------


def run(name: str) -> dict[str, Any]:
    """Run a study without a display; its last cell checks its claims.

    Args:
        name: a name in :data:`ORDER` or :data:`FINDINGS`.

    Returns:
        The study's global variables; ``rows`` is its table of results.
    """
    cells, found = _execute(name)
    for output in (x for cell in cells for x in cell.get("outputs", ())):
        if text := output.get("text") or output["data"].get("text/markdown"):
            print(text.rstrip("\n"))
    return found


def _execute(name: str) -> tuple[list[_ipynb.Cell], dict[str, Any]]:
    """Run a study; return its cells with their outputs, and its global variables."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    shown = mock.patch.object(plt, "show", lambda: _display(plt.gcf()))
    with plt.style.context("default"), shown:
        found = _ipynb.execute(_script(name))
        plt.close("all")
    return found


def _script(name: str) -> Path:
    return _NOTEBOOKS / ("_template.py" if name == "template" else f"{name}.py")


def notebooks() -> dict[str, tuple[Path, str]]:
    """Return file and title of each study by name, with a template first."""
    return {
        name: (_script(name), _prose(name)[0].splitlines()[0].removeprefix("# "))
        for name in ("template", *ORDER, *FINDINGS)
    }


def _prose(name: str) -> list[str]:
    """Return the text cells of a study as Markdown."""
    cells = _ipynb.read_cells(_script(name))
    return [cell["source"] for cell in cells if cell["cell_type"] == "markdown"]


_NOTEBOOK_FOOTER = """\
*`make notebooks` executed this notebook from
[its script](../../bagua_jax/experiments/studies/notebooks/{script}).
`bagua-jax notebooks {name}` gives you a copy to edit. Helpers such as `simulate` are
explained in [one table](../README.md#helpers-of-the-notebooks).*"""


def _with_footer(name: str, cells: Sequence[_ipynb.Cell]) -> list[_ipynb.Cell]:
    text = _NOTEBOOK_FOOTER.format(name=name, script=_script(name).name)
    return [*cells, {"cell_type": "markdown", "source": text}]


def _image_tag(name: str) -> str:
    return f"![{name}](figures/{name}.png)"


# A study whose values do not agree fails in its last cell, and gets no section.
_STUDY_RESULT = """\
*Result.* All {rows} measured values agree with their predictions.
[The notebook](notebooks/{name}.ipynb) lists them ({seconds:.0f} s of CPU time).
"""


def _study_section(name: str, ran: "_Ran") -> str:
    opening = re.sub(r"^# ", "## ", _prose(name)[0])
    rows = len(ran.table.splitlines()[2:])
    result = _STUDY_RESULT.format(rows=rows, name=name, seconds=ran.seconds)
    return "\n\n".join((opening, _image_tag(name), result))


_FINDING_FOOTER = """\
---

*Written by `{command} {name}`, which runs
[the notebook](../notebooks/{name}.ipynb).
`bagua_jax.theory` computes the predictions. The measurements are of
`bagua_jax.algorithms` with simulated workers, ± one standard error over replicas
({seconds:.0f} s of CPU time on {machine}).*
"""


def _finding_page(name: str, ran: "_Ran") -> str:
    """Return the page of a finding: question, figure, method, table and discussion."""
    figure = _image_tag(name).replace("(figures/", "(../figures/")
    about = _FINDING_FOOTER.format(
        command=_COMMAND, name=name, seconds=ran.seconds, machine=processor()
    )
    opening, *method, discussion = _prose(name)
    return "\n\n".join((opening, figure, *method, ran.table, discussion, about))


_COMMAND = "python -m bagua_jax.experiments.studies"
_PAGE_HEADER = """\
# Studies: predictions and measurements

*Written by `make notebooks`.*

Each study is an executed notebook, and `bagua-jax notebooks NAME` opens a copy of it in
Jupyter ([their helpers](README.md#helpers-of-the-notebooks)). The first cell, shown below,
states the question and the theoretical prediction. The last cell checks the result, also
in the test suite (with `BAGUA_FAST=1`). `bagua_jax.theory` computes the predictions. The
measurements are of `bagua_jax.algorithms` with simulated workers, on {machine}.
Values agree if they differ by at most four standard errors over independent runs, plus a
tolerance that the notebook states. Results that the papers do not state have their own pages:
{findings}.
"""  # noqa: E501


def _studies_page(sections: dict[str, str]) -> str:
    """Return the page with the sections of all studies that have run."""
    findings = []
    for name in FINDINGS:
        title = _prose(name)[0].splitlines()[0].removeprefix("# ")
        findings.append(f"[{title}](findings/{name}.md)")
    head = _PAGE_HEADER.format(machine=processor(), findings=";\n".join(findings))
    return "\n".join([head, *(sections[name] for name in ORDER if name in sections)])


class _Ran(NamedTuple):
    """The result of a study: its table, CPU seconds, peak memory in MB, and cells."""

    table: str
    seconds: float
    memory: float
    cells: Sequence[_ipynb.Cell] = ()


def _run_and_send_result(name: str, pipe: Connection) -> None:
    import resource  # missing on Windows, so not imported at the top

    need_devices(8)
    cells, found = _execute(name)
    table = compare(found.get("rows", ()))
    used = resource.getrusage(resource.RUSAGE_SELF)
    unit = 1024**2 if sys.platform == "darwin" else 1024
    pipe.send(_Ran(table, used.ru_utime + used.ru_stime, used.ru_maxrss / unit, cells))


def _run_in_process(target: Any, name: str) -> _Ran | str:
    """Run a study in its own process; return its result or an error message.

    A process that is killed, usually for lack of memory, cannot report that itself.
    """
    context = multiprocessing.get_context("spawn")
    receive, send = context.Pipe(duplex=False)
    process = context.Process(target=target, args=(name, send))
    process.start()
    send.close()  # so that recv() fails if the process dies
    try:
        found = receive.recv()
    except EOFError:
        found = None
    process.join()
    if found is not None:
        return found
    code = process.exitcode or 0
    if code >= 0:
        return f"stopped with exit code {code}; its message is above"
    how = f"its process was killed by {signal.Signals(-code).name}"
    if -code == signal.SIGKILL:
        how += ", probably for lack of memory: free some, or run this study alone"
    return how


def main(arguments: Sequence[str] | None = None) -> int:
    """Run studies, and write notebooks, figures and pages; return 1 on a failure."""
    parser = argparse.ArgumentParser(prog=_COMMAND, description=__doc__)
    parser.add_argument("--docs", type=Path, default=Path("experiments"))
    names = tuple(notebooks())
    parser.add_argument("names", nargs="*", help=f"default: all of {', '.join(names)}")
    given = parser.parse_args(arguments)
    if unknown := set(given.names) - set(names):
        parser.error(f"no study is called {', '.join(sorted(unknown))}")
    for folder in ("figures", "findings", "notebooks"):
        (given.docs / folder).mkdir(parents=True, exist_ok=True)
    os.environ["BAGUA_FIGURES"] = str(given.docs / "figures")
    page, failed = given.docs / "studies.md", []
    old = page.read_text(encoding="utf-8").split("\n## ") if page.exists() else []
    sections = {
        name: "## " + part for part in old for name in ORDER if _image_tag(name) in part
    }
    for name in given.names or names:
        start = time.perf_counter()
        ran = _run_in_process(_run_and_send_result, name)
        if isinstance(ran, str):
            failed.append(name)
            print(f"{name} FAILED: {ran}.", file=sys.stderr, flush=True)
            continue
        print(
            f"{name}: {ran.seconds:.0f} s of CPU time, "
            f"{time.perf_counter() - start:.0f} s in all, {ran.memory:.0f} MB at most",
            flush=True,
        )
        notebook = given.docs / "notebooks" / f"{name}.ipynb"
        _ipynb.write(_with_footer(name, ran.cells), notebook)
        if name in FINDINGS:
            text = _finding_page(name, ran)
            (given.docs / "findings" / f"{name}.md").write_text(text, "utf-8")
        elif name in ORDER:
            sections[name] = _study_section(name, ran)
            page.write_text(_studies_page(sections), "utf-8")
    if failed:
        print(f"{len(failed)} failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def __getattr__(name: str) -> object:
    return submodules.load(__name__, name)
