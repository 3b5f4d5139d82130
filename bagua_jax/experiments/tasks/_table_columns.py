"""Read the columns of a CSV or TSV file: their names, and numbers or categories."""

import itertools
import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from bagua_jax._internal.text import tabular
from bagua_jax._internal.text.cells import GAP, NUMBER
from bagua_jax.experiments.config.messages import quote, unknown

MIN_ROWS = 5
_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,29}")
_AS_FLOAT = re.compile(rf"({_INTEGER.pattern})[.,]0")
_WHOLE = re.compile(r"(-?\d{1,30})([.,]0{1,2})?")


class Column(NamedTuple):
    """The cells of a column, without its header."""

    name: str
    cells: list[str]
    is_text: bool
    spellings: Mapping[str, str]  # how the file writes the normalized cells
    gaps: Sequence[int] = ()  # the rows whose number is missing, and will be filled


class Table(NamedTuple):
    """The columns of a file, without an index column.

    Attributes:
        columns: with one cell for each row.
        lines: of each row in the file.
        remarks: they count the other lines below the header that have any text.
    """

    columns: list[Column]
    lines: list[int]
    remarks: list[str]


def read(path: str, *, keeps_empty: bool = False) -> Table:
    """Read a file; columns without any value are left out, unless ``keeps_empty``."""
    text = tabular.read_text(path)
    rows = tabular.read_rows(_normalized(text), path, has_samples=True)
    spellings = _spellings(text, path)
    cells, lines = rows.cells, rows.lines
    # A comment above the header may have as many cells by chance.
    while cells[0][0].startswith("#") and all(map(_has_header, (cells, cells[1:]))):
        cells, lines = cells[1:], lines[1:]
    if len(cells) < MIN_ROWS:
        raise ValueError(f"{path}: needs at least {MIN_ROWS} rows; got {len(cells)}.")
    columns = [*map(list, zip(*cells, strict=True))]
    is_text = [_is_text(column[1:]) for column in columns]
    top = lines[0]
    if _has_header(cells):
        names, lines = [cells[0][0].lstrip("# "), *cells[0][1:]], lines[1:]
        columns = [column[1:] for column in columns]
        if not names[-1] and names[0] and all(columns[-1]):
            names = ["", *names[:-1]]  # R leaves out the name of its row names
        elif not names[-1]:
            line = next(at for at, x in zip(lines, columns[-1], strict=True) if x)
            raise ValueError(f"{path}, line {line}: has more cells than the header.")
    else:  # np.savetxt writes the header as a comment
        names = re.split(r"\s*[,;\t]\s*|\s+", _title_above(rows).strip())
        if len(names) != len(columns):
            names = [str(i + 1) for i in range(len(columns))]
            top = 0  # a line above may be a row that lacks its cells
    kept = [
        Column(spellings.get(name, name) or str(i + 1), column, is_text[i], spellings)
        for i, (name, column) in enumerate(zip(names, columns, strict=True))
        if (any(column) or (keeps_empty and name)) and not _is_index(name, column)
    ]
    return Table(kept, lines, _counted([x for x in rows.skipped if x[0] > top]))


def _title_above(rows: tabular.Rows) -> str:
    """Return the last line of a table's title, without the comments between rows."""
    below = sum(at > rows.lines[0] and kind == "comment" for at, kind in rows.skipped)
    return ["", *rows.title.split("\n")][-1 - below]


def _counted(skipped: Sequence[tuple[int, str]]) -> list[str]:
    """Count the lines that are no rows, by their kind.

    >>> _counted([(2, "row of units"), (7, "comment"), (9, "comment")])
    ['line 2 is read as a row of units', '2 lines are read as comments, first line 7']
    """
    by_kind: dict[str, list[int]] = {}
    for line, kind in skipped:
        by_kind.setdefault(kind, []).append(line)
    return [
        f"{1 + len(later):,} lines are read as {kind}s, first line {first}"
        if later
        else f"line {first} is read as a {kind}"
        for kind, (first, *later) in by_kind.items()
    ]


def _normalized(text: str) -> str:
    """Replace wide digits, typographic signs and the like by their plain forms."""
    return unicodedata.normalize("NFKC", text).replace("\u2212", "-")


def _spellings(text: str, path: str) -> dict[str, str]:
    """Return the cells as the file first writes them, by their normalized text."""
    if _normalized(text) == text:
        return {}
    try:
        rows = tabular.read_rows(text, path, has_samples=True).cells
    except ValueError:  # its separators are plain only after the normalization
        return {}
    return {_normalized(cell): cell for row in reversed(rows) for cell in row}


def _is_text(cells: Iterable[str]) -> bool:
    """Return whether most cells with a value are not numbers.

    :mod:`._table_numbers` refuses such a column if it still looks like measurements.
    """
    given = [*itertools.islice(itertools.filterfalse(GAP.fullmatch, cells), 1000)]
    return 2 * sum(not NUMBER.fullmatch(cell) for cell in given) > len(given)


def _has_header(rows: list[list[str]]) -> bool:
    """Return whether the first row names the columns."""
    if len(rows) < 2:
        return False
    top, *below = rows
    count = [str(i) for i in range(len(top))]
    if top in (count, ["", *count[:-1]]):  # pandas numbers columns without names
        return True
    numeric = [x for i, x in enumerate(top) if not _is_text(row[i] for row in below)]
    if not numeric:
        return not any(row[i] == x for row in below for i, x in enumerate(top))
    return any(
        not NUMBER.fullmatch(cell) and not GAP.fullmatch(cell) for cell in numeric
    )


def _is_index(name: str, cells: list[str]) -> bool:
    """Return whether a column holds the row names that pandas and R write."""
    return name in ("", "Unnamed: 0") and len({*cells}) == len(cells)


def find(name: str | int, names: list[str], argument: str) -> int:
    """Return the index of a column, given its name in any case, or its number."""
    plain = [*map(_normalized, names)]
    folded = [each.casefold() for each in plain]
    text = _normalized(str(name))
    bare = text.lstrip("# ").casefold()  # the header loses a leading #
    for known, wanted in ((plain, text), (folded, text.casefold()), (folded, bare)):
        if known.count(wanted) > 1:
            raise ValueError(
                f"{argument}: several columns have the name {quote(name)}. Give the "
                "number of the column instead."
            )
        if wanted in known:
            return known.index(wanted)
    if isinstance(name, int) and 1 <= name <= len(names):
        return name - 1
    error = unknown(argument, name, names, "column")
    if isinstance(name, int) or text in ("true", "false", "None"):
        error.args = (f"{error} Write a name such as No or 2020_1 in quotes.",)
    raise error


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
    """Return the values of each column that is not text; NaN for its ``gaps``.

    Raises:
        ValueError: if a cell is not a finite number.
    """
    numeric = [column for column in columns if not column.is_text]
    if not numeric:
        return []

    def place(row: int, index: int) -> str:
        return f"{path}, line {lines[row]}, column {quote(numeric[index].name)}"

    # Read all at once: one column may settle the decimal sign of another.
    rows = [*zip(*map(_with_zeros, numeric), strict=True)]
    values, _ = tabular.numbers(rows, place)
    for i, j in np.argwhere(~np.isfinite(values))[:1].tolist():
        raise ValueError(f"{place(i, j)}: {values[i, j]} is not finite.")
    for index, column in enumerate(numeric):
        values[[*column.gaps], index] = np.nan
    return [*values.T]


def _with_zeros(column: Column) -> list[str]:
    cells = column.cells.copy()
    for row in column.gaps:
        cells[row] = "0"
    return cells


def whole_number(cell: str) -> int | None:
    """Return the integer that a cell spells, such as 07 or 7.0; else ``None``."""
    whole = _WHOLE.fullmatch(cell)
    return int(whole[1]) if whole else None


def ids(columns: list[Column]) -> list[str] | list[int]:
    """Return the cells of columns of ids, one after the other, in one spelling each.

    They are text. Only if all are written as Python writes integers, they become those.
    A column of such integers may also end each with ``.0``, as pandas does for floats.

    >>> ids([Column("site", ["North", "01", "north", "1", "NA"], True, {})])
    ['North', '01', 'North', '1', 'NA']
    """
    first: dict[tuple[str, str], str] = {}
    names: list[str] = []
    for column in columns:
        cells = dict.fromkeys(column.cells)
        are_floats = all(_AS_FLOAT.fullmatch(cell) for cell in cells if cell)
        of_cell = {}
        for cell in cells:
            plain = cell[:-2] if are_floats else cell
            written = column.spellings.get(plain, plain)
            of_cell[cell] = first.setdefault(category(plain), written)
        names += (of_cell[cell] for cell in column.cells)
    are_integers = all(map(_INTEGER.fullmatch, first.values()))
    return [*map(int, names)] if are_integers else names


def in_order(clients: Iterable[str | int]) -> list[str | int]:
    """Sort the distinct ids; those that spell a number come first, by that number."""

    def place(client: str | int) -> tuple[bool, int, str]:
        number = whole_number(_normalized(str(client)))
        return number is None, number or 0, str(client)

    return sorted({*clients}, key=place)
