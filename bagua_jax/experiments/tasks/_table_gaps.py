"""Refuse, fill or drop the rows of a table that lack a value.

Every row is used, or is counted in a remark, by column and by client. No client and no
class may lose all its rows.
"""

import collections
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

from bagua_jax._internal.text.cells import GAP
from bagua_jax._internal.warning import warn
from bagua_jax.experiments.config.messages import quote
from bagua_jax.experiments.tasks import _table_columns
from bagua_jax.experiments.tasks._table_call import TableCall
from bagua_jax.experiments.tasks._table_columns import Column

MAX_CERTAIN_CLASSES = 30
"""More distinct integers may be classes or a quantity."""

_FEW_ROWS = 0.25  # if a column lacks a larger share, leave the column out instead
_MOST_NAMED = 8
_DASHES = "-\u2013\u2014"


class Rows(NamedTuple):
    """The columns that a task uses, of one file.

    Attributes:
        path: the file.
        features: the inputs.
        label: the column to predict.
        clients: the column of the clients; empty if there is none.
        lines: of each row in the file.
    """

    path: str
    features: list[Column]
    label: Column
    clients: list[Column]
    lines: list[int]


class _Gap(NamedTuple):
    column: Column
    rows: list[int]
    can_be_filled: bool


def completed(rows: Rows, call: TableCall) -> tuple[Rows, list[str]]:
    """Apply ``missing``; return the rows that remain, and remarks on the others.

    A number that will be filled is listed in the ``gaps`` of its column.

    Raises:
        ValueError: if a value is missing, and ``missing`` is ``refuse``; or if a client
            or a class would be lost.
    """
    missing = call.arguments["missing"]
    if missing not in ("refuse", "fill", "drop"):
        raise ValueError(f"missing must be refuse, fill or drop; got {quote(missing)}.")
    if not (gaps := _gaps_of(rows)):
        return rows, []
    if missing == "refuse":
        first = gaps[0]
        row = first.rows[0]
        raise ValueError(
            f"{rows.path}, line {rows.lines[row]}, column {quote(first.column.name)}: "
            f"has no value ({quote(first.column.cells[row])}). {_share(rows, gaps)}. "
            f"{_advice(rows, gaps, call)}"
        )
    if obstacle := _obstacle(rows, gaps, missing, call):
        raise ValueError(f"{rows.path}: {obstacle}. {_advice(rows, gaps, call)}")
    if missing == "drop" and (hint := _of_a_sparse_column(rows, gaps, call)):
        warn(f"{rows.path}: {_share(rows, gaps)}, and are dropped. {hint}")
    remarks = []
    if dropped := _dropped(gaps, missing):
        remarks.append(_counted(rows, dropped, "dropped"))
        rows = _without(rows, _rows_in(dropped))
    if missing == "fill" and (filled := _gaps_of(rows)):
        remarks.append(_counted(rows, filled, "filled with medians"))
        features = [x._replace(gaps=_lacking(x)) for x in rows.features]
        rows = rows._replace(features=features)
    return rows, remarks


def _lacking(column: Column) -> list[int]:
    """List the rows without a number. In a text, "?" or nothing is a category."""
    cells = () if column.is_text else column.cells
    return [row for row, cell in enumerate(cells) if GAP.fullmatch(cell)]


def _unlabeled(label: Column) -> list[int]:
    """List the rows without a label. Among words, "none" is a class."""
    rows = _lacking(label._replace(is_text=False))
    if not label.is_text:
        return rows
    has_signs = "+" in label.cells or "++" in label.cells  # then "-" is a class too

    def is_class(cell: str) -> bool:
        is_minus = bool(cell) and not cell.strip(_DASHES)
        return cell.casefold() == "none" or (has_signs and is_minus)

    return [row for row in rows if not is_class(label.cells[row])]


def _gaps_of(rows: Rows) -> list[_Gap]:
    gaps = [_Gap(column, _lacking(column), True) for column in rows.features]
    label = rows.label
    gaps.append(_Gap(label, _unlabeled(label), False))
    for column in rows.clients:  # any text is a name, also NA
        gaps.append(
            _Gap(column, [k for k, x in enumerate(column.cells) if not x], False)
        )
    return [gap for gap in gaps if gap.rows]


def _dropped(gaps: list[_Gap], missing: str) -> list[_Gap]:
    return [gap for gap in gaps if missing == "drop" or not gap.can_be_filled]


def _rows_in(gaps: Iterable[_Gap]) -> set[int]:
    return {row for gap in gaps for row in gap.rows}


def _without(rows: Rows, dropped: set[int]) -> Rows:
    kept = [row for row in range(len(rows.lines)) if row not in dropped]

    def rest(column: Column) -> Column:
        return column._replace(cells=[column.cells[row] for row in kept])

    return rows._replace(
        features=[*map(rest, rows.features)],
        label=rest(rows.label),
        clients=[*map(rest, rows.clients)],
        lines=[rows.lines[row] for row in kept],
    )


# --- what must not be lost ---


def _obstacle(rows: Rows, gaps: list[_Gap], missing: str, call: TableCall) -> str:
    """Say why a value of ``missing`` cannot be used; empty if it can."""
    reasons = _dropped(gaps, missing)
    dropped = _rows_in(reasons)
    if dropped and len(rows.lines) - len(dropped) < _table_columns.MIN_ROWS:
        return f"{_share(rows, reasons)}, and too few remain"
    groups = [("client", x, _clients(x)) for x in rows.clients]
    groups.append(("class", rows.label, _classes(rows.label, gaps, call)))
    for kind, column, keys in groups if dropped else ():
        kept = {key for row, key in enumerate(keys) if row not in dropped}
        if lost := [key for key in dict.fromkeys(keys) if key not in kept and key]:
            own = {row for row, key in enumerate(keys) if key == lost[0]}
            causes = [quote(x.column.name) for x in reasons if own & {*x.rows}]
            others = f", and those of {len(lost) - 1:,} more" * (len(lost) > 1)
            name = f"the {kind} {quote(column.cells[min(own)])}"
            whose = f"all {len(own):,} rows of {name}, which lack"
            if len(own) == 1:
                whose = (
                    f"the only row of {name}, line {rows.lines[min(own)]}, which lacks"
                )
            return f"missing={missing} would drop {whose} {' or '.join(causes)}{others}"
    for gap in gaps if missing == "fill" and rows.path == call.path else ():
        if len(dropped.union(gap.rows)) == len(rows.lines):
            return f"{quote(gap.column.name)} has no number, so it has no median"
    return ""


def _clients(column: Column) -> Sequence[Hashable]:
    """Return a key for each row's client; an empty one if it has none."""
    keys = {cell: cell and _table_columns.category(cell) for cell in {*column.cells}}
    return [keys[cell] for cell in column.cells]


def _classes(label: Column, gaps: list[_Gap], call: TableCall) -> Sequence[Hashable]:
    """Return a key for each row's class; an empty one if it has none."""
    marks = {label.cells[row] for x in gaps if x.column is label for row in x.rows}
    cells = {*label.cells} - marks
    keys: dict[str, Hashable] = {x: _table_columns.category(x) for x in cells}
    if not label.is_text:
        whole = {x: _table_columns.whole_number(x.removeprefix("+")) for x in cells}
        values = {*whole.values()}
        are_few = None not in values and len(values) <= MAX_CERTAIN_CLASSES
        predict = call.arguments["predict"]
        if predict == "numbers" or (predict == "auto" and not are_few):
            return []
        keys |= {x: (number,) for x, number in whole.items() if number is not None}
    return [keys.get(cell, "") for cell in label.cells]


# --- messages ---


def _share(rows: Rows, gaps: list[_Gap]) -> str:
    return f"{len(_rows_in(gaps)):,} of {len(rows.lines):,} rows lack a value"


def _advice(rows: Rows, gaps: list[_Gap], call: TableCall) -> str:
    """Name the cures that work for this file, the one that keeps most rows first."""
    can_fill, can_drop = (not _obstacle(rows, gaps, x, call) for x in ("fill", "drop"))
    cures = []
    if can_fill and any(gap.can_be_filled for gap in gaps):
        fill = call.written(missing="fill")
        cures.append(f"Fill gaps with the training rows' median: {fill}.")
        cures += ["Or drop such rows, with missing=drop."] * can_drop
    elif can_drop:
        cures.append(f"Complete them, or drop them: {call.written(missing='drop')}.")
    cures += filter(None, [_of_a_sparse_column(rows, gaps, call)])
    for gap in (x for x in gaps if x.column is rows.label and x.column.is_text):
        if mark := max(gap.column.cells[row] for row in gap.rows):
            cures.append(f"If {quote(mark)} is a class, give it another name.")
    return " ".join(cures) or "Complete these rows in the file, or delete them."


def _of_a_sparse_column(rows: Rows, gaps: list[_Gap], call: TableCall) -> str:
    worst = max(gaps, key=lambda gap: len(gap.rows))
    is_sparse = len(worst.rows) > _FEW_ROWS * len(rows.lines)
    if not (is_sparse and worst.can_be_filled and len(rows.features) > 1):
        return ""
    name = worst.column.name
    return f"{quote(name)} lacks {len(worst.rows):,}. {call.leave_out(name)}"


def _counted(rows: Rows, gaps: list[_Gap], fate: str) -> str:
    """Count the rows with some gaps, by column and by client."""
    touched = sorted(_rows_in(gaps))
    by_column = collections.Counter({x.column.name: len(x.rows) for x in gaps})
    details = [_listed(by_column, "without", "columns")]
    for column in rows.clients:
        names = _table_columns.ids([column])
        by_client = collections.Counter(str(names[row]) for row in touched)
        del by_client[""]
        details.append(_listed(by_client, "of", "clients"))
    return (
        f"{len(touched):,} of {len(rows.lines):,} rows are {fate} "
        f"({', '.join(filter(None, details))})"
    )


def _listed(counts: collections.Counter[str], word: str, others: str) -> str:
    ranked = counts.most_common()
    parts = [f"{count:,} {word} {name}" for name, count in ranked[:_MOST_NAMED]]
    if rest := ranked[_MOST_NAMED:]:
        total = sum(count for _, count in rest)
        parts.append(f"{total:,} {word} {len(rest):,} other {others}")
    return ", ".join(parts)
