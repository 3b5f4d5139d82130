"""A published table together with the model that predicts its cells."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from bagua_jax.experiments._advice.reproduce.model import Exchange

__all__ = ["Constant", "Table", "Values"]

Values = Mapping[str, float]


class Constant(NamedTuple):
    """A number that is fitted to a table."""

    symbol: str
    unit: str
    start: float
    meaning: str


class Table(NamedTuple):
    """A public table, and the model that predicts it.

    Attributes:
        name: name in the command line.
        title: description of the table.
        unit: unit of the cells.
        row_unit: unit of the values in ``rows``.
        note: the source's remarks on the measurement.
        rows: the value that labels each row, such as a bandwidth.
        published: cells of each system, in the order of the rows.
        exchange: (system, row) -> its traffic.
        predict: (constants, system, row) -> predicted cell.
        constants: fitted constants by name.
        stated: constants that are not fitted, with reasons.
        baselines: constants of simpler predictions that are not fitted to this table,
            by name.
        left_out: systems that are not fitted and not summarized, with reasons.
        exceptions: (system, row, or None for all rows) -> why the prediction is off.
        telling: rows on which the constants have an effect.
        held_out: groups of rows for cross-validation.
        crossovers: pairs of systems whose curves cross.
        choices: modelling decisions that were made after seeing the data.
        misses: known errors of the model.
        slower_is_more: whether larger cells mean slower systems.
    """

    name: str
    title: str
    unit: str
    row_unit: str
    note: str
    rows: tuple[float, ...]
    published: Mapping[str, tuple[float, ...]]
    exchange: Callable[[str, float], Exchange]
    predict: Callable[[Values, str, float], float]
    constants: Mapping[str, Constant]
    stated: tuple[str, ...]
    baselines: Mapping[str, Values]
    left_out: Mapping[str, str]
    exceptions: Mapping[tuple[str, float | None], str]
    telling: tuple[float, ...]
    held_out: tuple[tuple[float, ...], ...]
    crossovers: tuple[tuple[str, str], ...]
    choices: tuple[str, ...]
    misses: tuple[str, ...]
    slower_is_more: bool

    @property
    def cells(self) -> np.ndarray:
        """The published cells, [rows, systems]."""
        return np.array([*self.published.values()], float).T

    def predictions(self, constants: Values) -> np.ndarray:
        """Predict every cell, [rows, systems]."""
        return np.array(
            [
                [self.predict(constants, system, row) for system in self.published]
                for row in self.rows
            ]
        )
