"""Turn a script in percent format into a Jupyter notebook, and execute its cells."""

import base64
import contextlib
import io
import json
import re
from pathlib import Path
from typing import Any

Cell = dict[str, Any]

_KERNEL = {"name": "python3", "display_name": "Python 3", "language": "python"}
_outputs: list[list[dict[str, Any]]] = []  # those of the cell that is being executed


def read_cells(script: Path) -> list[Cell]:
    """Return the cells of a script, without outputs."""
    _, *parts = re.split(r"^# %%(.*)\n", script.read_text("utf-8"), flags=re.MULTILINE)
    cells = []
    for marker, text in zip(parts[::2], parts[1::2], strict=True):
        cell: Cell = {"cell_type": "code", "execution_count": None, "outputs": []}
        if "[markdown]" in marker:
            cell = {"cell_type": "markdown"}
            text = re.sub(r"^# ?", "", text, flags=re.MULTILINE)
        cells.append(cell | {"source": text.strip()})
    return cells


def execute(script: Path) -> tuple[list[Cell], dict[str, Any]]:
    """Run the cells of a script in order; return them with outputs, and the globals."""
    cells, names = read_cells(script), {"__name__": "__main__"}
    lines, end = script.read_text("utf-8"), 0
    code = (cell for cell in cells if cell["cell_type"] == "code")
    for count, cell in enumerate(code, 1):
        end = lines.index(cell["source"], end)
        padding = "\n" * lines.count("\n", 0, end)  # tracebacks name the script's lines
        _outputs.append(cell["outputs"])
        try:
            with contextlib.redirect_stdout(_Stream()):
                exec(compile(padding + cell["source"], script, "exec"), names)
        finally:
            _outputs.pop()
        cell["execution_count"] = count
    return cells, names


class _Stream(io.TextIOBase):
    """Append printed text to the outputs of the current cell."""

    def write(self, text: str) -> int:
        outputs = _outputs[-1]
        if not outputs or outputs[-1]["output_type"] != "stream":
            outputs.append({"output_type": "stream", "name": "stdout", "text": ""})
        outputs[-1]["text"] += text
        return len(text)


def is_executing() -> bool:
    """Return whether :func:`execute` is running a cell."""
    return bool(_outputs)


def display(content: str | bytes) -> None:
    """Show Markdown or a PNG image below the cell that is being executed."""
    if isinstance(content, str):
        data = {"text/markdown": content, "text/plain": "<table>"}
    else:
        data = {
            "image/png": base64.b64encode(content).decode(),
            "text/plain": "<figure>",
        }
    _outputs[-1].append({"output_type": "display_data", "data": data, "metadata": {}})


def write(cells: list[Cell], path: Path) -> None:
    """Write cells as a notebook of format 4.5."""
    notebook = {
        "cells": [
            cell
            | {"id": f"cell-{i}", "metadata": {}}
            | {"source": cell["source"].splitlines(keepends=True)}
            for i, cell in enumerate(cells)
        ],
        "metadata": {"kernelspec": _KERNEL, "language_info": {"name": "python"}},
        "nbformat": 4,
        "nbformat_minor": 5,
    }
    text = json.dumps(notebook, indent=1, sort_keys=True, ensure_ascii=False)
    path.write_text(text + "\n", "utf-8")
