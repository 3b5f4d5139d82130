"""Turn a table with one row per pair of places into matrices."""

import re
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bagua_jax._internal.text import tabular

_ENDS = (
    re.compile(r"\b(src|source|from|client|sender|sending|origin)\b"),
    re.compile(r"\b(dst|dest|destination|target|to|server|receiver|receiving|peer)\b"),
)
_KINDS = {
    tabular.TIME: re.compile(r"latenc|\brtt|ping|delay|round ?trip"),
    tabular.RATE: re.compile(r"bandwidth|throughput|bitrate|\b(rate|speed|bw)\b"),
}
_TYPICAL = (r"median|\bp50\b", r"avg|average|mean", r"\bmin")  # in order of preference
_ATYPICAL = re.compile(r"\bmax|jitter|dev\b|\bstd|loss|\bp(?!50)\d\d")


class Column(NamedTuple):
    """One column as a matrix.

    Attributes:
        values: [n, n] medians of each pair's rows; NaN for pairs without a row.
        names: the places, in the order in which they first occur.
        kind: ``tabular.TIME`` or ``tabular.RATE``; empty if there is no unit.
        title: the header of the column, and the title of the table.
    """

    values: np.ndarray
    names: list[str]
    kind: str
    title: str


def read(rows: tabular.Rows, path: Path) -> list[Column]:
    """Return a column of latencies, one of bandwidths, or both; none for a matrix.

    Raises:
        ValueError: if no column has such values, or a cell is not a number.
    """
    words = [_words(cell) for cell in rows.cells[0]]
    ends = _end_columns(rows, words)
    if ends is None:
        return []
    if not any(map(tabular.is_number, rows.cells[0])):
        header = rows.cells[0]
        rows = tabular.Rows(rows.cells[1:], rows.lines[1:], rows.title)
    else:
        header = words = [""] * len(words)
    others = [j for j in range(len(header)) if j not in ends]
    kinds = {j: _kind(header[j], [row[j] for row in rows.cells]) for j in others}
    chosen = []
    for kind in _KINDS:
        own = [j for j in others if kinds[j] == kind]
        own = [j for j in own if not _ATYPICAL.search(words[j])] or own
        typical = [j for word in _TYPICAL for j in own if re.search(word, words[j])]
        chosen += (typical or own)[:1]
    if not chosen and len(others) > 1:
        raise ValueError(
            f"{path}: has a row for each pair, but no column of latencies or "
            f"bandwidths among {header}. Name one `latency (ms)` or `bandwidth "
            "(Gbit/s)`."
        )
    # In other columns a comma may belong to a list, such as the GPUs 0,1.
    numbers = {row[j] for row in rows.cells for j in others if kinds[j]}
    return [
        _column(rows, ends, j, header[j], kinds[j], numbers, path)
        for j in chosen or others
    ]


def _words(header: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z][a-z])|[_-]", " ", header).lower()


def _end_columns(rows: tabular.Rows, words: list[str]) -> tuple[int, int] | None:
    """Return the columns of sources and targets; ``None`` if there are none."""
    if len(words) < 3 or len(rows.cells) < 2:
        return None
    source, target = (
        next((j for j, word in enumerate(words) if end.search(word)), None)
        for end in _ENDS
    )
    if source is not None and target is not None and source != target:
        return source, target
    # The second column of a matrix has numbers.
    sources, targets = ({row[j] for row in rows.cells[1:]} for j in (0, 1))
    is_text = all(
        re.search(r"[^\W\d_]", cell) and not tabular.is_number(cell) for cell in targets
    )
    return (0, 1) if is_text and sources & targets else None


def _kind(header: str, cells: list[str]) -> str:
    """Tell from its unit, or else from its name, what a column holds."""
    unit = tabular.unit_in(header)
    if not unit and (first := next(filter(tabular.is_number, cells), None)):
        unit = tabular.unit_in(first)
    named = [kind for kind, word in _KINDS.items() if word.search(_words(header))]
    if re.search(r"time ?stamp|duration|interval", _words(header)):
        return ""
    return unit.kind if unit else next(iter(named), "")


def _column(
    rows: tabular.Rows,
    ends: tuple[int, int],
    column: int,
    header: str,
    expected: str,
    numbers: set[str],
    path: Path,
) -> Column:
    def where(i: int, _: int) -> str:
        return f"{path}, line {rows.lines[i]}: column {header or column + 1!r}"

    unit = tabular.unit_in(header) or tabular.unit_in(rows.title)
    unit = unit if unit and expected in ("", unit.kind) else None
    cells = [[row[column]] for row in rows.cells]
    found, kind = tabular.numbers(cells, where, unit=unit, others=numbers)
    if expected == tabular.RATE and not kind:
        raise ValueError(
            f"{path}: the column {header!r} has no unit. Write one into its header, "
            "such as (Gbit/s)."
        )
    names: dict[str, str] = {}
    measured = defaultdict(list)
    for row, line, value in zip(rows.cells, rows.lines, found[:, 0], strict=True):
        if not all(row[j] for j in ends):
            raise ValueError(f"{path}, line {line}: a pair must have two places.")
        pair = tuple(names.setdefault(row[j].casefold(), row[j]) for j in ends)
        measured[pair] += [] if np.isnan(value) else [value]
    tabular.check_matrix_size(len(names), path)
    places = [*names.values()]
    if all(place.isdecimal() for place in places):
        places.sort(key=int)
    index = {place: i for i, place in enumerate(places)}
    values = np.full((len(places), len(places)), np.nan)
    for (source, target), own in measured.items():
        if own and source != target:
            values[index[source], index[target]] = np.median(own)
    return Column(values, places, kind, f"{_words(header)} {rows.title}")
