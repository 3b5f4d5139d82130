"""Draw the figures of a run at the same time, each in a process without jax."""

import contextlib
import math
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bagua_jax.experiments._reports import figures
from bagua_jax.experiments._reports.figures import drawable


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
    """

    paths: list[Path]
    title: str
    axis: str
    metric: str
    curves: list[Curve]

    def draw(self) -> None:
        """Write the files."""
        with figures.styled():
            figure, panels = figures.subplots(1, 2)
            columns = figures.legend_columns([c.label for c in self.curves], figure)
            rows = math.ceil(len(self.curves) / columns)
            figure.set_figheight(figure.get_figheight() + 0.22 * rows)
            for label, style, (at, raw, smooth), judged, color in self.curves:
                look = figures.line_style(style, color)
                panels[0].plot(at, smooth, **look, label=label)
                faint = {"linestyle": "-", "alpha": 0.15, "linewidth": 0.7}
                panels[0].plot(at, raw, **look | faint)
                panels[1].plot(*judged, **look, marker="o")
            for panel, name in zip(panels, ("training loss", self.metric), strict=True):
                panel.set(xlabel=self.axis, ylabel=name)
                if "bytes" in self.axis:
                    figures.scale_bytes(panel)
                figures.scale_losses(panel, name)
            panels[0].set_title("Mean loss of the workers, with its running median")
            panels[1].set_title("Evaluation of the averaged model")
            figure.suptitle(drawable(self.title), fontsize=10)
            figure.legend(loc="outside lower center", ncols=columns)
            for path in self.paths:
                figure.savefig(path)
                # Reuse this layout for the next file format.
                figure.set_layout_engine(None)


_CHILD_SCRIPT = "import pickle, sys; pickle.load(sys.stdin.buffer).draw()"


def draw_all(first: Figure, others: Sequence[Figure]) -> None:
    """Draw one figure in this process, and each other figure in its own process."""
    with contextlib.ExitStack() as stack:
        children = []
        for figure in others:
            with tempfile.TemporaryFile() as file:
                pickle.dump(figure, file)
                file.seek(0)
                command = [sys.executable, "-P", "-c", _CHILD_SCRIPT]
                child = subprocess.Popen(command, stdin=file, stderr=subprocess.DEVNULL)
            children.append(stack.enter_context(child))
        first.draw()
    for figure, child in zip(others, children, strict=True):
        if child.returncode:
            figure.draw()  # retry in this process, so that the error is raised here
