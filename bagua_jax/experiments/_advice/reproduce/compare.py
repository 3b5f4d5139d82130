"""Errors of predictions against published numbers, fitted and cross-validated."""

import itertools
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from bagua_jax.experiments._advice.reproduce.cells import Table
from bagua_jax.experiments._advice.reproduce.model import fit

__all__ = ["Comparison", "Errors", "Orders", "compare", "crossings", "orders"]

# Two published values within this ratio count as a tie, so their order is not checked.
CLOSE = 1.05


class Errors(NamedTuple):
    """Statistics of absolute relative errors."""

    cells: int
    median: float
    mean: float
    percentile_90: float
    maximum: float


class Orders(NamedTuple):
    """How many pairs of systems the predictions put in the published order.

    Only pairs in the same row whose published values differ by more than 5 % count.
    """

    right: int
    pairs: int
    # Each entry is (row, system with the lower published value, other system).
    wrong: tuple[tuple[float, str, str], ...]


class Comparison(NamedTuple):
    """Predictions of a table, and their errors.

    Attributes:
        constants: fitted constants.
        predicted: [rows, systems].
        errors: predicted / published - 1, [rows, systems].
        fitted: errors of all fitted cells.
        telling: errors of fitted cells in the rows on which the constants have an
            effect (``Table.telling``).
        by_system: errors of each system.
        baselines: errors of the predictions that are not fitted to this table.
        baseline_errors: predicted / published - 1 of each baseline, [rows, systems].
        algorithm_out: cross-validation errors in the ``telling`` rows. Each algorithm
            is predicted with constants fitted to the other algorithms.
        row_out: cross-validation errors. Each row or group of rows is predicted with
            constants fitted to the other rows; ``None`` if those rows do not determine
            the constants.
        orders: correct and wrong orders of pairs of systems.
        crossovers: (published, predicted) points where two curves cross.
    """

    constants: Mapping[str, float]
    predicted: np.ndarray
    errors: np.ndarray
    fitted: Errors
    telling: Errors
    by_system: Mapping[str, Errors]
    baselines: Mapping[str, Errors]
    baseline_errors: Mapping[str, np.ndarray]
    algorithm_out: Errors
    row_out: Mapping[str, Errors | None]
    orders: Orders
    crossovers: Mapping[str, tuple[tuple[float, ...], tuple[float, ...]]]


def summarize(errors: np.ndarray) -> Errors:
    """Summarize relative errors."""
    size = np.abs(errors[np.isfinite(errors)])
    return Errors(
        size.size,
        float(np.median(size)),
        float(size.mean()),
        float(np.percentile(size, 90)),
        float(size.max()),
    )


def orders(table: Table, predicted: np.ndarray, rows: slice = slice(None)) -> Orders:
    """Compare the order of every pair of systems in every row."""
    right, wrong = 0, []
    names, cells = list(table.published), table.cells
    for i in range(len(table.rows))[rows]:
        for a, b in itertools.combinations(range(len(names)), 2):
            if max(cells[i, a], cells[i, b]) <= CLOSE * min(cells[i, a], cells[i, b]):
                continue
            if (cells[i, a] - cells[i, b]) * (predicted[i, a] - predicted[i, b]) > 0:
                right += 1
            else:
                low, high = (a, b) if cells[i, a] < cells[i, b] else (b, a)
                wrong.append((table.rows[i], names[low], names[high]))
    return Orders(right, right + len(wrong), tuple(wrong))


def crossings(x: np.ndarray, a: np.ndarray, b: np.ndarray) -> tuple[float, ...]:
    """Return where two curves cross, with linear interpolation.

    Example:
        >>> crossings(np.array([0.0, 2.0]), np.array([0.0, 4.0]), np.array([1.0, 1.0]))
        (0.5,)
    """
    gap = a - b
    at = np.flatnonzero(gap[:-1] * gap[1:] < 0)
    share = gap[at] / (gap[at] - gap[at + 1])
    return tuple((x[at] + share * (x[at + 1] - x[at])).tolist())


def compare(table: Table) -> Comparison:
    """Fit the constants of a table, and compute the errors of its predictions.

    Example:
        >>> from bagua_jax.experiments._advice.reproduce import tables
        >>> found = compare(tables.load("bandwidth"))
        >>> found.fitted.cells, len(found.constants), found.fitted.median < 0.03
        (35, 2, True)
    """
    cells, names = table.cells, list(table.published)
    counted = [system not in table.left_out for system in names]
    used = np.where(counted, cells, np.nan)
    telling = np.isin(table.rows, table.telling)
    start = {key: constant.start for key, constant in table.constants.items()}

    def refit(hidden: np.ndarray) -> np.ndarray | None:
        """Return the errors of the held-out cells after a fit to all other cells."""
        found = fit(table.predictions, np.where(hidden, np.nan, used), start)
        if not found.identified:
            return None
        return np.where(hidden, table.predictions(found.constants) / used - 1, np.nan)

    found = fit(table.predictions, used, start)
    predicted = table.predictions(found.constants)
    errors = predicted / cells - 1

    columns = []
    for system in np.flatnonzero(counted):
        hidden = np.zeros(cells.shape, bool)
        hidden[:, system] = True
        column = refit(hidden)
        if column is not None:
            columns.append(column[:, system])
    row_out = {}
    for rows in table.held_out:
        hidden = np.isin(table.rows, rows)[:, None] & np.ones(cells.shape, bool)
        rest = refit(hidden)
        label = " and ".join(f"{row:g}" for row in rows)
        row_out[label] = None if rest is None else summarize(rest)

    x = np.array(table.rows, float)
    crossed = {}
    for a, b in table.crossovers:
        pair = [names.index(a), names.index(b)]
        found_at = [crossings(x, *values[:, pair].T) for values in (cells, predicted)]
        crossed[f"{a} / {b}"] = (found_at[0], found_at[1])

    def errors_of(values):
        return np.where(counted, values / cells - 1, np.nan)

    baselines = {
        key: table.predictions(value) for key, value in table.baselines.items()
    }
    return Comparison(
        constants=found.constants,
        predicted=predicted,
        errors=errors,
        fitted=summarize(errors_of(predicted)),
        telling=summarize(errors_of(predicted)[telling]),
        by_system={name: summarize(errors[:, i]) for i, name in enumerate(names)},
        baselines={
            key: summarize(errors_of(value)) for key, value in baselines.items()
        },
        baseline_errors={key: value / cells - 1 for key, value in baselines.items()},
        algorithm_out=summarize(np.array(columns)[:, telling]),
        row_out=row_out,
        orders=orders(table, predicted),
        crossovers=crossed,
    )
