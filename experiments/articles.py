"""Helpers for studies that write a Markdown article: flags, tables and figures."""

import argparse
import contextlib
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.markdown import Markdown

from bagua_jax.experiments.studies import STYLE

__all__ = ["figure", "paragraph", "parser", "table", "write"]


def parser(description: str) -> argparse.ArgumentParser:
    """Create an argument parser with the flag ``--out``."""
    made = argparse.ArgumentParser(description=description, allow_abbrev=False)
    where = "folder for findings/ and figures/"
    made.add_argument("--out", type=Path, default=Path("experiments"), help=where)
    return made


def paragraph(text: str) -> str:
    """Wrap a text at 88 columns, like the rest of an article."""
    return textwrap.fill(text, 88, break_on_hyphens=False)


def table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    """Return a Markdown table; all columns but the first are aligned right."""
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (head, rule, *rows))


def write(path: Path, text: str) -> None:
    """Write an article, and print its first table."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, "utf-8")
    Console().print(Markdown(next(p for p in text.split("\n\n") if p.startswith("|"))))
    print(f"written: {path}")


@contextlib.contextmanager
def figure(
    path: Path, rows: int, columns: int, size: tuple[float, float]
) -> Iterator[list[Any]]:
    """Yield panels with a shared y axis; then add the first panel's legend and save."""
    from matplotlib import style
    from matplotlib.figure import Figure

    with style.context(STYLE):
        whole = Figure(figsize=size)
        panels = [*whole.subplots(rows, columns, sharey=True, squeeze=False).flat]
        yield panels
        lines = panels[0].get_legend_handles_labels()
        whole.legend(*lines, loc="outside lower center", ncols=6)
        path.parent.mkdir(parents=True, exist_ok=True)
        whole.savefig(path)
