"""The files of the studies: scripts in jupytext's percent format, and their images."""

import io
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).with_name("notebooks")

_KERNEL = {"name": "python3", "display_name": "Python 3", "language": "python"}


def path(name: str) -> Path:
    """Return the script of a study, or of the template."""
    return FOLDER / ("_template.py" if name == "template" else f"{name}.py")


def title(name: str) -> str:
    """Return the heading with which a script's first cell begins."""
    _, heading, *_ = path(name).read_text("utf-8").splitlines()
    return heading.removeprefix("# # ")


def as_notebook(name: str) -> Any:
    """Return a script as a notebook of ``nbformat``, without outputs."""
    import jupytext

    notebook = jupytext.read(path(name), fmt="py:percent")
    notebook.metadata = {"kernelspec": _KERNEL, "language_info": {"name": "python"}}
    for cell in notebook.cells:
        cell.metadata = {}
    return notebook


def with_fewer_colors(png: bytes) -> bytes:
    """Return a PNG image with 128 colors, which takes less space."""
    from PIL import Image

    small = io.BytesIO()
    quantized = Image.open(io.BytesIO(png)).convert("RGB").quantize(128)
    quantized.save(small, "png", optimize=True)
    return small.getvalue()
