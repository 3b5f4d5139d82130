"""Read the columns of a CSV or TSV file: their names, and numbers or categories."""

import re
import unicodedata
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from bagua_jax._internal.text import tabular
from bagua_jax.experiments.config.messages import quote, unknown

MIN_ROWS = 5
MISSING = re.compile(r"|[-?\u2013\u2014]|na|n/a|nan|null|#[a-z/0]+[!?]?", re.IGNORECASE)
_NUMBER = re.compile(r"[-+]?[.,]?\d[\d.,'\u2019\s]*([eE][-+]?\d+)?")
_WHOLE = re.compile(r"(-?\d{1,30})([.,]0{1,2})?")


class Column(NamedTuple):
    """The cells of a column, without its header."""

    name: str
    cells: list[str]
    is_text: bool
    spellings: Mapping[str, str]  # how the file writes the normalized cells


def read(path: str) -> tuple[list[Column], list[int]]:
    """Return the columns of a file without an index column, and each row's line."""
    text = tabular.read_text(path)
    rows = tabular.read_rows(_normalized(text), path)
    spellings = _spellings(text, path)
    cells, lines = rows.cells, rows.lines
    if len(cells) < MIN_ROWS:
        raise ValueError(f"{path}: needs at least {MIN_ROWS} rows; got {len(cells)}.")
    columns = [*map(list, zip(*cells, strict=True))]
    is_text = [_is_text(column[1:]) for column in columns]
    if _has_header(columns, is_text):
        names, lines = cells[0], lines[1:]
        columns = [column[1:] for column in columns]
        if not names[-1] and names[0] and all(columns[-1]):
            names = ["", *names[:-1]]  # R leaves out the name of its row names
        elif not names[-1]:
            line = next(at for at, x in zip(lines, columns[-1], strict=True) if x)
            raise ValueError(f"{path}, line {line}: has more cells than the header.")
    else:  # np.savetxt writes the header as a comment
        found = re.split(r"\s*[,;\t]\s*|\s+", rows.title.rpartition("\n")[2].strip())
        names = found if len(found) == len(columns) else []
        names = names or [str(i + 1) for i in range(len(columns))]
    kept = [
        Column(spellings.get(name, name) or str(i + 1), column, is_text[i], spellings)
        for i, (name, column) in enumerate(zip(names, columns, strict=True))
        if any(column) and not _is_index(name, column)
    ]
    return kept, lines


def _normalized(text: str) -> str:
    """Replace wide digits, typographic signs and the like by their plain forms."""
    return unicodedata.normalize("NFKC", text).replace("\u2212", "-")


def _spellings(text: str, path: str) -> dict[str, str]:
    """Return the cells as the file first writes them, by their normalized text."""
    if _normalized(text) == text:
        return {}
    try:
        rows = tabular.read_rows(text, path).cells
    except ValueError:  # its separators are plain only after the normalization
        return {}
    return {_normalized(cell): cell for row in reversed(rows) for cell in row}


def _is_text(cells: list[str]) -> bool:
    """Return whether most cells with a value are not numbers."""
    given = [cell for cell in cells[:1000] if not MISSING.fullmatch(cell)]
    return 2 * sum(not _NUMBER.fullmatch(cell) for cell in given) > len(given)


def _has_header(columns: list[list[str]], is_text: list[bool]) -> bool:
    """Return whether the first row names the columns."""
    top = [column[0] for column in columns]
    count = [str(i) for i in range(len(top))]
    if top in (count, ["", *count[:-1]]):  # pandas numbers columns without names
        return True
    numeric = [cell for cell, text in zip(top, is_text, strict=True) if not text]
    if not numeric:
        return not any(column[0] in column[1:] for column in columns)
    return any(
        not _NUMBER.fullmatch(cell) and not MISSING.fullmatch(cell) for cell in numeric
    )


def _is_index(name: str, cells: list[str]) -> bool:
    """Return whether a column holds the row names that pandas and R write."""
    return name in ("", "Unnamed: 0") and len({*cells}) == len(cells)


def find(name: str | int, names: list[str], argument: str) -> int:
    """Return the index of a column, given its name in any case, or its number."""
    plain = [*map(_normalized, names)]
    folded = [each.casefold() for each in plain]
    text = _normalized(str(name))
    for known, wanted in ((plain, text), (folded, text.casefold())):
        if known.count(wanted) > 1:
            raise ValueError(
                f"{argument}: several columns have the name {quote(name)}. Give the "
                "number of the column instead."
            )
        if wanted in known:
            return known.index(wanted)
    if isinstance(name, int) and 1 <= name <= len(names):
        return name - 1
    raise unknown(argument, name, names, "column")


def category(cell: str) -> tuple[str, str]:
    """Return what the spellings of a category have in common.

    Words are equal whatever their case or final period. A single letter keeps its case,
    also if it is repeated, as in the genotypes AA and Aa.

    >>> category("Yes.") == category("yes"), category("a") == category("A")
    (True, False)
    """
    text = " ".join(cell.split()).rstrip(".")
    folded = text.casefold()
    return folded, text if len({*filter(str.isalpha, folded)}) == 1 else ""


def merged(column: Column) -> str:
    """Name the first spelling of a column that is read as another one, if any."""
    first: dict[tuple[str, str], str] = {}
    for cell in dict.fromkeys(column.cells):
        if (other := first.setdefault(category(cell), cell)) != cell:
            return f"{quote(cell)} counts as {quote(other)}"
    return ""


def numbers(columns: list[Column], lines: list[int], path: str) -> list[np.ndarray]:
    """Return the values of each column that is not text.

    Raises:
        ValueError: if a cell is not a finite number.
    """
    numeric = [column for column in columns if not column.is_text]
    if not numeric:
        return []

    def place(row: int, index: int) -> str:
        return f"{path}, line {lines[row]}, column {quote(numeric[index].name)}"

    # Read all at once: one column may settle the decimal sign of another.
    rows = [*zip(*(column.cells for column in numeric), strict=True)]
    values, _ = tabular.numbers(rows, place)
    for i, j in np.argwhere(~np.isfinite(values))[:1].tolist():
        raise ValueError(f"{place(i, j)}: {values[i, j]} is not finite.")
    return [*values.T]


def ids(columns: list[Column]) -> list[str | int]:
    """Return the cells of columns of ids, one after the other, in one spelling each.

    >>> ids([Column("site", ["North", "7", "north", "7.0"], True, {})])
    ['North', 7, 'North', 7]
    """
    first: dict[tuple[str, str], str] = {}
    of_cell: dict[str, str | int] = {}
    for column in columns:
        for cell in dict.fromkeys(column.cells):
            whole = _WHOLE.fullmatch(cell)
            written = column.spellings.get(cell, cell)
            text = first.setdefault(category(cell), written)
            of_cell[cell] = int(whole[1]) if whole else text
    return [of_cell[cell] for column in columns for cell in column.cells]
