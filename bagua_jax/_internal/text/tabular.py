"""Read tables of numbers: CSV, TSV, and exports of spreadsheets.

Cells may be separated by commas, semicolons, tabs, blanks or the bars of Markdown.
Tables may have decimal commas, units in cells or titles, names in a header row and
column, and title rows. Ambiguous tables raise an error that names the line.
"""

import collections
import csv
import functools
import io
import re
import unicodedata
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bagua_jax._internal.text import decoding
from bagua_jax._internal.text.units import SECONDS_PER_UNIT

__all__ = [
    "MAX_BYTES",
    "MAX_SIDE",
    "RATE",
    "TIME",
    "Matrix",
    "Quantity",
    "Rows",
    "as_matrix",
    "has_names",
    "is_markdown",
    "mirrored",
    "natural",
    "numbers",
    "quantity",
    "scaled",
    "read_rows",
    "read_text",
    "unit_in",
]

MAX_BYTES = 128 * 2**20
"""Maximum file size: twice that of a 2,000 x 2,000 matrix with 16-digit numbers."""
MAX_SIDE = 4_096
"""Maximum number of rows of a matrix, and of workers in an experiment."""

TIME, RATE = "time", "rate"
_PREFIXES = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}
_RATE_UNIT = re.compile(r"([kmgt]?)(i?)(b|bits?|B|bytes?)(?:/s|/sec|ps)", re.IGNORECASE)
_OTHER_WORDS = {"min", "Min", "MIN", "h"}  # in a title they rarely mean a time
_EMPTY_CELLS = {"", "-", "\u2013", "\u2014"}
_LETTERS = r"[A-Za-z\u00b5\u03bc/]+"
_CELL = re.compile(
    r"([-+]?(?:\d[\d.,'\u2019\s]*|[.,]\d+)(?:[eE][-+]?\d+)?)\s*(" + _LETTERS + ")?"
)
# A row may begin with an error of a spreadsheet, such as #DIV/0! or #N/A.
_COMMENT = re.compile(r"\s*#(?!([A-Z]+(/0)?[!?]|N/A|NV|#{3,})\s*[,;\t|])")
# The line below the header of a table in Markdown, or a border of one drawn in text.
_RULE = re.compile(r"(?=.*[|+])(?=.*(--|:-|-:))[-|+:= \t]+")
_DECIMAL_POINT = re.compile(r"[-+]?(0?\.\d+|\d+\.(\d{1,2}|\d{4,}))")
_FEW_LINES = 5  # too few to show the separator
_MAX_CHARS = 60  # maximum length of a number with its unit


class Quantity(NamedTuple):
    """Kind and size of a unit.

    Attributes:
        kind: ``TIME``, ``RATE``, or empty for plain numbers.
        scale: seconds, or bytes per second, of one unit.
    """

    kind: str
    scale: float


class Rows(NamedTuple):
    """Cells of a file as text.

    Attributes:
        cells: the cells of each row. Empty rows, and cells after the last column, are
            left out.
        lines: line numbers in the file, one for each row.
        title: text above the table, and comments.
        skipped: line number and kind of each line of the title: ``comment``, ``title``,
            ``note`` below the table, or ``row of units``.
    """

    cells: list[list[str]]
    lines: list[int]
    title: str
    skipped: Sequence[tuple[int, str]] = ()


class Matrix(NamedTuple):
    """A square table.

    Attributes:
        cells: [n][n] text.
        names: names of rows and columns; 0, 1, ... if the table has none.
        lines: line numbers in the file, one for each row.
        title: the text around the table, which may state the unit.
    """

    cells: list[list[str]]
    names: list[str]
    lines: list[int]
    title: str

    def name(self, path: str | Path) -> Callable[[int, int], str]:
        """Return a function that names the cell (row, column) for an error."""
        return lambda i, j: (
            f"{path}, line {self.lines[i]}: row {self.names[i]!r}, "
            f"column {self.names[j]!r}"
        )


# --- text ---


def read_text(path: str | Path) -> str:
    """Read a text file in UTF-8.

    Raises:
        ValueError: if it is longer than ``MAX_BYTES`` or not a text file.
    """
    with open(path, "rb") as file:
        raw = file.read(MAX_BYTES + 1)
    if len(raw) > MAX_BYTES:
        raise ValueError(
            f"{path}: has more than {MAX_BYTES:,} bytes, the most allowed."
        )
    return decoding.text_of(raw, path)


def read_rows(text: str, path: str | Path, *, has_samples: bool = False) -> Rows:
    r"""Split a table into cells, and detect the separator.

    Rows above or below the table with text in one cell only belong to its title, as do
    lines that begin with ``#``.

    Args:
        text: content of the file.
        path: path of the file, for errors.
        has_samples: whether each row is a sample, whose first cell may be any name. A
            line with the cells of the others is then a row, also after ``#``. In a
            list of edges, such a line is an edge that was commented out.

    Raises:
        ValueError: if no separator gives rows of equal length, or a quote is not
            closed; the message names the line.

    Example:
        >>> rows = read_rows("Latency (ms)\n\n;a;b\na;;3,5\nb;3,5;\n", "lab.csv")
        >>> rows.cells, rows.title
        ([['', 'a', 'b'], ['a', '', '3,5'], ['b', '3,5', '']], 'Latency (ms)')
    """
    lines = unicodedata.normalize("NFC", text).split("\n")
    if text.startswith(("{", "[")) and len(lines[0]) > csv.field_size_limit():
        raise ValueError(f"{path}: is JSON, and no table. Save its rows as CSV.")
    chosen = ""
    if found := re.fullmatch(r"sep=(.)", lines[0].strip('"')):  # Excel writes this line
        chosen, lines[0] = found[1], ""
    if is_markdown(text):
        chosen, lines = "|", [*map(_without_markdown, lines)]
    comments = {at for at, line in enumerate(lines, 1) if _COMMENT.match(line)}
    filled = {at: line for at, line in enumerate(lines, 1) if line.strip()}
    plain = [line for at, line in filled.items() if at not in comments]
    if has_samples and len(plain) < _FEW_LINES:  # all names may begin with #
        plain = [*filled.values()]
    separator = chosen or _find_separator(plain[:50])
    if has_samples and comments:
        comments = _true_comments(lines, comments, separator, path)
    notes = [lines[at - 1].lstrip("# ") for at in sorted(comments)]
    lines = ["" if at in comments else line for at, line in enumerate(lines, 1)]
    if separator == " ":
        split = _split_at_blanks(lines)
    else:
        records = _records(lines, separator, path)
        split = [(last, row) for _, last, row in records]
        for first, last, _ in records if has_samples else ():
            if last > first and _are_rows(lines[first - 1 : last], separator):
                raise _open_quote(path, first)
    split = [(at, row) for at, row in split if any(row)]
    if not split:
        raise ValueError(f"{path}: is empty.")
    widths = [_width(row) for _, row in split]
    num_columns = max(widths)
    first = next((i for i, width in enumerate(widths) if width > 1), 0)
    last = len(split)
    while last - 1 > first and num_columns > 2 and _is_note(split[last - 1][1]):
        last -= 1
    titles = [" ".join(row).strip() for _, row in [*split[:first], *split[last:]]]
    skipped = [(at, "comment") for at in comments]
    skipped += [(at, "title") for at, _ in split[:first]]
    skipped += [(at, "note") for at, _ in split[last:]]
    split = split[first:last]
    if len(split) > 1 and _is_unit_row(split[0][1], split[1][1]):
        at, units = split.pop(1)
        titles.append(" ".join(units))
        skipped.append((at, "row of units"))
    kept = [(row + [""] * num_columns)[:num_columns] for _, row in split]
    title = "\n".join([*titles, *notes])
    return Rows(kept, [at for at, _ in split], title, sorted(skipped))


def _width(row: Sequence[str]) -> int:
    """Count the cells of a row up to its last filled one."""
    return max((i for i, cell in enumerate(row, 1) if cell), default=0)


def _records(
    lines: Sequence[str], separator: str, path: str | Path
) -> list[tuple[int, int, list[str]]]:
    """Return the first line, the last line and the cells of each row."""
    if separator == " ":
        return [(at, at, line.split()) for at, line in enumerate(lines, 1)]
    text = io.StringIO("\n".join(lines))
    reader = csv.reader(text, delimiter=separator, skipinitialspace=True)
    records = []
    first = 1
    try:
        for row in reader:
            records.append((first, reader.line_num, [cell.strip() for cell in row]))
            first = reader.line_num + 1
    except csv.Error:  # a cell is longer than the module allows
        raise _open_quote(path, first) from None
    return records


def _true_comments(
    lines: Sequence[str], marked: set[int], separator: str, path: str | Path
) -> set[int]:
    """Return those lines with ``#`` that are neither a row nor inside of a cell."""
    rows = {first: row for first, _, row in _records(lines, separator, path)}
    width = max(
        (_width(row) for at, row in rows.items() if at not in marked), default=0
    )
    if width < 2:
        width = collections.Counter(map(_width, rows.values())).most_common(1)[0][0]

    def is_row(cells: list[str]) -> bool:
        is_sentence = separator == " " and cells[0] == "#"
        return 1 < _width(cells) <= width <= len(cells) and not is_sentence

    return {at for at in marked & rows.keys() if not is_row(rows[at])}


def _are_rows(lines: Sequence[str], separator: str) -> bool:
    """Return whether a later line of one record has numbers where its first one has."""
    first, *later = (
        [is_number(cell.strip('" ')) for cell in line.split(separator)]
        for line in lines
    )
    return any(first) and first in later


def _open_quote(path: str | Path, line: int) -> ValueError:
    return ValueError(
        f"{path}, line {line}: a quote is not closed, so the next rows would be part "
        'of one cell. Remove the ", or close it.'
    )


def is_markdown(text: str) -> bool:
    """Return whether a text has a table with bars between cells, and a rule."""
    lines = text.split("\n", 200)[:200]
    return "|" in text and any(map(_RULE.fullmatch, lines))


def _without_markdown(line: str) -> str:
    """Remove the rule, the outer bars of a row, and the marks of bold text and code."""
    if _RULE.fullmatch(line):
        return ""
    line = re.sub(r"\*+|`+|(?<!\w)__|__(?!\w)", "", line).strip()
    return line.removeprefix("|").removesuffix("|") if line.startswith("|") else line


def _split_at_blanks(lines: Sequence[str]) -> list[tuple[int, list[str]]]:
    """Split lines at blanks, but keep each title above a matrix in one cell."""
    split = [(i, line.split()) for i, line in enumerate(lines, 1) if line.strip()]
    if len(split) < 3 or not all(map(is_number, split[-1][1][1:])):
        return split
    width = len(split[-1][1])
    for k, (at, row) in enumerate(split[: max(0, len(split) - width)]):
        text = " ".join(row)
        is_sentence = len(row) > width or re.search(r"\s[(\[].*[)\]]$", text)
        if not is_sentence or is_number(row[0]) or len(split) > width + 5:
            break
        split[k] = at, [text]
    return split


def _is_note(row: list[str]) -> bool:
    """Return whether a row has only a sentence in its first cell, such as a source."""
    text, *others = row
    return not any(others) and len(text.split()) > 1


def _is_unit_row(header: list[str], row: list[str]) -> bool:
    """Return whether a row below the header has only units."""
    units = (cell in _EMPTY_CELLS or quantity(cell.strip("()[]")) for cell in row)
    return all(units) and not any(map(is_number, header))


def _find_separator(lines: Sequence[str]) -> str:
    """Return the separator that splits most lines into equal numbers of cells."""
    best, most = " ", 0.0
    for separator in "\t;|, ":
        counts = [
            len(line.split())
            if separator == " "
            else len(next(csv.reader([line], delimiter=separator), []))
            for line in lines
        ]
        width, times = (
            collections.Counter(counts).most_common(1)[0] if counts else (1, 0)
        )
        if width > 1 and times > most:
            best, most = separator, times
    return best


# --- numbers ---


@functools.cache
def quantity(unit: str) -> Quantity | None:
    """Parse a unit of time or of a rate; return ``None`` for others.

    Example:
        >>> quantity("ms"), quantity("Gbit/s").scale, quantity("MB/s").scale
        (Quantity(kind='time', scale=0.001), 125000000.0, 1000000.0)
    """
    if scale := SECONDS_PER_UNIT.get(unit if len(unit) < 3 else unit.lower()):
        return Quantity(TIME, scale)
    if found := _RATE_UNIT.fullmatch(unit):
        prefix, binary, amount = found.groups()
        base = 2.0 ** (10 * " kmgt".index(prefix.lower())) if prefix and binary else 0
        in_bytes = amount == "B" or amount.lower().startswith("byte")
        scale = base or _PREFIXES[prefix.lower()]
        return Quantity(RATE, scale / (1 if in_bytes else 8))
    return None


def unit_in(text: str) -> Quantity | None:
    """Return the unit in a title; ``None`` if it has none, or several.

    A unit in brackets takes precedence.

    Example:
        >>> unit_in("Round-trip time in ms").scale, unit_in("in seconds (ms)").scale
        (0.001, 0.001)
        >>> unit_in("US regions, 2024"), unit_in("min latency in ms").scale
        (None, 0.001)
    """
    for part in (" ".join(re.findall(r"[(\[](.*?)[)\]]", text)), text):
        words = {*re.findall(_LETTERS, part)} - _OTHER_WORDS
        words = {quantity(word) for word in words}
        if len(words := words - {None}) == 1:
            return words.pop()
    return None


def numbers(
    cells: Sequence[Sequence[str]],
    name: Callable[[int, int], str],
    *,
    unit: Quantity | None = None,
    skip_diagonal: bool = False,
    others: Collection[str] = (),
) -> tuple[np.ndarray, str]:
    """Parse cells with numbers and units; empty cells are NaN.

    Args:
        cells: [rows][columns] text.
        name: returns the name of the cell at (row, column), for errors.
        unit: the unit of cells that have none.
        skip_diagonal: ignore the diagonal, which may have any text.
        others: further cells of the table. If they have decimal commas, 1.250 is 1250.

    Returns:
        The values, [rows, columns] float64, and their kind: ``TIME`` (in seconds),
        ``RATE`` (in bytes per second), or an empty string for plain numbers.

    Raises:
        ValueError: naming the first cell that is not a number, has another kind of unit
            than the others, or is ambiguous.

    Example:
        >>> name = "row {} column {}".format
        >>> values, kind = numbers([["68,2 ms", "1,5 s"]], name)
        >>> values.round(4).tolist(), kind
        ([[0.0682, 1.5]], 'time')
    """
    has_commas = _decimal_separator(others) == "," and not any(
        _read_cell(cell, ",")[2] or cell.startswith("0.")
        for row in cells
        for cell in row
    )
    try:  # most files have plain numbers, for which this is much faster
        found = np.array([[*map(float, row)] for row in cells])
        if not (has_commas or np.isnan(found).any()):
            return (scaled(found, unit), unit.kind) if unit else (found, "")
    except ValueError:
        pass
    distinct = {cell for row in cells for cell in row}
    decimal = "," if has_commas else _decimal_separator(distinct)
    read = {text: _read_cell(text, decimal) for text in distinct}
    values = np.full((len(cells), len(cells[0])), np.nan)
    kind: str | None = None
    for i, row in enumerate(cells):
        for j, text in enumerate(row):
            number, own, problem = read[text]
            if skip_diagonal and i == j:
                continue
            if problem:
                raise ValueError(f"{name(i, j)}: {text[:_MAX_CHARS]!r} {problem}")
            if not own and unit:
                number, own = scaled(number, unit), unit.kind
            if number and number == number:  # 0 and empty cells need no unit
                kind = own if kind is None else kind
                if own != kind:
                    words = (
                        f"{own or 'no unit'}, but other cells have {kind or 'no unit'}"
                    )
                    raise ValueError(f"{name(i, j)}: {text!r} has {words}.")
            values[i, j] = number
    return values, kind or ""


def _read_cell(text: str, decimal: str) -> tuple[float, str, str]:
    """Parse a cell; return its number, its kind, and an error message or ``""``."""
    text = text.strip()
    if text in _EMPTY_CELLS:
        return np.nan, "", ""
    if decimal == ".":  # fast path for large tables
        digits, _, unit = text.partition(" ")
        scale = quantity(unit) if unit else Quantity("", 1.0)
        try:
            number = float(digits)
            if scale and number == number:
                return scaled(number, scale), scale.kind, ""
        except ValueError:
            pass
    found = _CELL.fullmatch(text) if len(text) <= _MAX_CHARS else None
    if not found:
        return 0.0, "", "is not a number."
    digits, unit = re.sub(r"['\u2019\s]", "", found[1]), found[2]
    scale = quantity(unit) if unit else Quantity("", 1.0)
    if scale is None:
        return 0.0, "", "has an unknown unit. Use ms or Gbit/s."
    if decimal == "?" and "," in digits:
        return (
            0.0,
            "",
            "has a comma that may separate thousands or decimals: write it without "
            "one.",
        )
    other = "," if decimal == "." else "."
    if other in digits:
        if not re.match(rf"[-+]?\d{{1,3}}(\{other}\d{{3}})+(?![\d{other}])", digits):
            return 0.0, "", f"has a decimal {other!r}, and others have {decimal!r}."
        digits = digits.replace(other, "")
    try:
        number = float(digits.replace(",", "."))
    except ValueError:
        return 0.0, "", "is not a number."
    return scaled(number, scale), scale.kind, ""


def scaled(number: Any, unit: Quantity) -> Any:
    """Convert a number or an array to seconds, or to bytes per second."""
    # Divide, because 68.2 / 1000 is 0.0682 in floating point, but 68.2 * 1e-3 is not.
    if unit.scale < 1:
        return number / round(1 / unit.scale)
    return number * unit.scale


def _decimal_separator(texts: Collection[str]) -> str:
    """Return the decimal separator: a comma, a point, or ``?`` if it is ambiguous.

    A cell such as 9,275 is ambiguous, unless another such as 3,5 or 1.07 settles it.
    """
    certain, unclear = set(), False
    for text in (t for t in texts if "," in t or t.count(".") > 1):
        found = _CELL.fullmatch(text.strip()) if len(text) <= _MAX_CHARS else None
        digits = re.sub(r"[eE].*|[-+\s]", "", found[1]) if found else ""
        signs = re.findall(r"[.,]", digits)
        if not signs:
            continue
        thousands = re.fullmatch(r"[1-9]\d{0,2}([.,]\d{3})+", digits)
        if len({*signs}) == 2 or not thousands:
            certain.add(signs[-1])
        elif len(signs) > 1:  # a repeated sign separates thousands, as in 1.234.567
            certain.add(",."[signs[0] == ","])
        else:
            unclear = unclear or signs == [","]
    if certain == {","}:
        return ","
    is_open = unclear and not certain and not any(map(_DECIMAL_POINT.fullmatch, texts))
    return "?" if is_open else "."


# --- matrices ---


def natural(name: object) -> tuple:
    """Sort key that compares numbers in names as numbers: n2 before n10.

    Example:
        >>> sorted(["10", "9", "n10", "n9"], key=natural)
        ['9', '10', 'n9', 'n10']
    """
    parts = [part for part in re.split(r"(\d+)", str(name)) if part]
    key = [(0, int(p), "") if p.isdecimal() else (1, 0, p) for p in parts]
    return (key, str(name))


def as_matrix(rows: Rows, path: str | Path) -> Matrix:
    r"""Separate the row and column names of a square table from its values.

    Names may be in a header row, in the first column, or in both, in any order. A
    triangular table may omit the row and the column that would be empty.

    Raises:
        ValueError: if the table is not square, or its names do not match.

    Example:
        >>> rows = read_rows("from,b,a\na,3,\nb,,4\n", "lab.csv")
        >>> found = as_matrix(rows, "lab.csv")
        >>> found.names, found.cells
        (['a', 'b'], [['', '3'], ['4', '']])
    """
    cells, lines = rows.cells, rows.lines
    if len(cells[0]) > len(cells) and not any(row[0] for row in cells):
        cells = [row[1:] for row in cells]  # an empty first column
        return as_matrix(rows._replace(cells=cells), path)
    height, width = len(cells), len(cells[0])
    if height == width and cells[0][-1] == "" and _are_names(cells[0][:-1]):
        # R writes the header row without the top left cell.
        cells = [["", *cells[0][:-1]], *cells[1:]]
    top, side = cells[0][1:], [row[0] for row in cells]
    if not is_number(cells[0][0]) and _are_names(top) and _are_names(side[1:]):
        return _by_name(top, side[1:], rows._replace(cells=cells), path)
    if height == 1 + width and _are_names(cells[0]):
        names, cells, lines = cells[0], cells[1:], lines[1:]
    elif width == 1 + height and _are_names(side):
        names, cells = side, [row[1:] for row in cells]
    elif height == width:
        names = [str(i) for i in range(height)]
    else:
        raise ValueError(
            f"{path}, line {lines[0]}: a matrix must have as many rows as columns, "
            f"with or without names; got {height} rows and {width} columns."
        )
    check_matrix_size(len(names), path)
    return Matrix(cells, names, lines, rows.title)


def _by_name(top: list[str], side: list[str], rows: Rows, path: str | Path) -> Matrix:
    """Order the columns like the rows; complete the names of a triangular table."""
    for names, what in ((top, "column"), (side, "row")):
        count = collections.Counter(name.casefold() for name in names)
        if duplicates := [name for name in names if count[name.casefold()] > 1]:
            raise ValueError(f"{path}: the {what} {duplicates[0]!r} occurs twice.")
    shared = {x.casefold() for x in top} & {x.casefold() for x in side}
    unmatched = [
        [i for i, name in enumerate(names) if name.casefold() not in shared]
        for names in (side, top)
    ]
    names = side
    if unmatched == [[len(side) - 1], [0]]:  # a lower half without its first row
        names = [*top, side[-1]]
    elif unmatched == [[0], [len(top) - 1]]:  # an upper half without its last row
        names = [*side, top[-1]]
    elif unmatched != [[], []]:
        name = side[unmatched[0][0]] if unmatched[0] else top[unmatched[1][0]]
        raise ValueError(
            f"{path}: rows and columns must have the same names; {name!r} is only in "
            "one of them."
        )
    n = len(names)
    check_matrix_size(n, path)
    index_of = {name.casefold(): i for i, name in enumerate(names)}
    cells, lines = [[""] * n for _ in range(n)], [rows.lines[0]] * n
    columns = [index_of[name.casefold()] for name in top]
    for name, row, line in zip(side, rows.cells[1:], rows.lines[1:], strict=True):
        i = index_of[name.casefold()]
        lines[i] = line
        for j, cell in zip(columns, row[1:], strict=True):
            cells[i][j] = cell
    return Matrix(cells, names, lines, "\n".join([rows.title, rows.cells[0][0]]))


def has_names(cells: Sequence[Sequence[str]]) -> bool:
    """Return whether a table has a header row and column, and numbers elsewhere."""
    names = _are_names(cells[0][1:]) and _are_names([row[0] for row in cells[1:]])
    inner = (cell for row in cells[1:] for cell in row[1:])
    return names and all(cell in _EMPTY_CELLS or is_number(cell) for cell in inner)


def check_matrix_size(n: int, path: str | Path) -> None:
    """Refuse a matrix with more than ``MAX_SIDE`` rows."""
    if n > MAX_SIDE:
        raise ValueError(
            f"{path}: a matrix must have at most {MAX_SIDE:,} rows; got {n:,}."
        )


def is_number(text: str) -> bool:
    """Return whether a cell is a number, with or without a unit."""
    found = _CELL.fullmatch(text.strip()) if len(text) <= _MAX_CHARS else None
    return bool(found) and (not found[2] or quantity(found[2]) is not None)


def _are_names(cells: Sequence[str]) -> bool:
    """Return whether cells are names: text, or consecutive integers from 0 or 1."""
    if not cells or not all(cells):
        return False
    count = [str(i) for i in range(len(cells) + 1)]
    return not any(map(is_number, cells)) or [*cells] in (count[:-1], count[1:])


def mirrored(values: np.ndarray) -> tuple[np.ndarray, str]:
    """Fill missing cells of a matrix from the opposite half.

    If one triangle has only empty or zero cells, all of them are filled. Otherwise only
    the empty cells are filled.

    Args:
        values: [n, n], NaN for empty cells. The diagonal is ignored.

    Returns:
        The matrix, and a description of the change: empty if there was none.

    Example:
        >>> mirrored(np.array([[0.0, 0.0], [5.0, 0.0]]))[0].tolist()
        [[0.0, 5.0], [5.0, 0.0]]
    """
    n = len(values)
    off = ~np.eye(n, dtype=bool)
    filled = off & ~np.isnan(values) & (values != 0)
    upper, lower = np.triu(filled).any(), np.tril(filled).any()
    if upper != lower:
        half = np.triu(values, 1) if upper else np.tril(values, -1)
        return half + half.T, f"only the {'upper' if upper else 'lower'} half is filled"
    empty = off & np.isnan(values) & ~np.isnan(values.T)
    if not empty.any():
        return values, ""
    return np.where(empty, values.T, values), f"{int(empty.sum())} cells are empty"
