"""Read a table's numbers, and refuse to take numbers or gaps for categories."""

from collections.abc import Iterator

import numpy as np

from bagua_jax._internal.text.cells import GAP, NUMBER, quantities
from bagua_jax.experiments.config.messages import quote
from bagua_jax.experiments.tasks import _table_columns
from bagua_jax.experiments.tasks._table_call import TableCall
from bagua_jax.experiments.tasks._table_columns import Column
from bagua_jax.experiments.tasks._table_gaps import Rows

_MAX_CATEGORIES = 1_000


def most_categories(rows: int) -> int:
    """Return how many categories a column of so many rows may have."""
    return min(_MAX_CATEGORIES, max(2, rows // 2))


def of(rows: Rows, call: TableCall) -> Iterator[np.ndarray]:
    """Yield the values of each column that is not text; those of the label come last.

    Raises:
        ValueError: if a cell is not a finite number. If it is a text, the message has
            the cures.
    """
    columns = [*rows.features, rows.label]
    try:
        return iter(_table_columns.numbers(columns, rows.lines, rows.path))
    except ValueError:
        for column in columns:
            if not column.is_text and (cell := _first_text(column)):
                raise _refusal(rows, column, cell, call) from None
        raise


def require_categories(rows: Rows, column: Column, call: TableCall) -> None:
    """Raise ``ValueError`` if a column of text may hold numbers, or a class a gap."""
    if found := quantities(column.cells):
        with_unit = next((x for x in found if not NUMBER.fullmatch(x)), "")
        raise _refusal(rows, column, with_unit or _first_text(column), call)
    if column is rows.label and "None" in column.cells:
        raise ValueError(
            f"{_place(rows, column, 'None')}: 'None' may be a class, or Python's mark "
            "of a gap. If it is a gap, empty these cells. If it is a class, write "
            f"{_as_categories(column, call)}."
        )


def _first_text(column: Column) -> str:
    """Return the first cell that is neither a number nor a gap; or ``""``."""
    for cell in dict.fromkeys(column.cells):
        if not (NUMBER.fullmatch(cell) or GAP.fullmatch(cell) or _is_float(cell)):
            return cell
    return ""


def _is_float(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True


def _refusal(rows: Rows, column: Column, cell: str, call: TableCall) -> ValueError:
    cures = [
        "In the file, write the column's numbers without signs and units, and leave "
        "the cells of its gaps empty."
    ]
    distinct = {*map(_table_columns.category, {*column.cells})}
    if len(distinct) <= most_categories(len(column.cells)):
        cures.append(f"If its cells are names, write {_as_categories(column, call)}.")
    if column is not rows.label and len(rows.features) > 1:
        cures.append(call.leave_out(column.name))
    return ValueError(
        f"{_place(rows, column, cell)}: {quote(cell)} is not a number, although the "
        f"column looks like one of numbers. {' '.join(cures)}"
    )


def _place(rows: Rows, column: Column, cell: str) -> str:
    line = rows.lines[column.cells.index(cell)]
    return f"{rows.path}, line {line}, column {quote(column.name)}"


def _as_categories(column: Column, call: TableCall) -> str:
    return call.written(categories=[*call.columns("categories"), column.name])
