"""Read the table of a stored run again, to see what its version has left out."""

import contextlib
import functools
import re
from pathlib import Path

from bagua_jax._internal.old_versions.runs import files
from bagua_jax._internal.text import tabular

_NO_LABEL = re.compile(r"|[-?\u2013\u2014]|na|n/a|nan|null|#[a-z/0]+[!?]|#n/a|#nv")


def _cells(path: Path, *, has_samples: bool = True) -> list[list[str]]:
    with contextlib.suppress(OSError, ValueError):
        text = tabular.read_text(path)
        return tabular.read_rows(text, path, has_samples=has_samples).cells
    return []


@functools.cache
def has_rows_with_a_hash(path: Path) -> bool:
    """Return whether a row below the header begins with ``#``."""
    if not re.search(rb"[\r\n][ \t|]*#", files.content(path)):
        return False
    cells = _cells(path)
    top = next((k for k, row in enumerate(cells) if row[0][:1] != "#"), 0)
    return len(cells) - top > len(_cells(path, has_samples=False))


def _column(path: Path, column: str) -> set[str]:
    """Return the distinct texts of a column, which has this name or this number."""
    cells = _cells(path)
    for top, header in enumerate(cells):
        names = [name.lstrip("# ").casefold() for name in header]
        is_comment = header[0].startswith("#")
        names += [] if is_comment else map(str, range(1, len(header) + 1))
        if column.casefold() in names:
            index = names.index(column.casefold()) % len(header)
            return {_spelling(row[index]) for row in cells[top + 1 :]}
        if not is_comment:
            break
    return set()


@functools.cache
def clients(path: Path, column: str) -> int:
    """Count the names in a column."""
    return len(_column(path, column) - {""})


@functools.cache
def classes(path: Path, column: str) -> int:
    """Count the labels in a column."""
    labels = _column(path, column)
    return len({_as_number(x) for x in labels if not _NO_LABEL.fullmatch(x)})


def _spelling(cell: str) -> str:
    return " ".join(cell.split()).rstrip(".").casefold()


def _as_number(label: str) -> float | str:
    with contextlib.suppress(ValueError):
        return float(label.replace(",", "."))
    return label
