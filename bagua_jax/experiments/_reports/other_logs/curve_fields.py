"""The columns of a table of results that tell its curves apart, such as a seed."""

import dataclasses
import itertools
import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence

_LABELS = "algorithm", "algo", "method", "strategy", "label"
_SEEDS = "seed", "random_seed", "run_seed"
_NUMBER = re.compile(r"[-+]?\d*[.,]?\d+(e[-+]?\d+)?", re.IGNORECASE)


@dataclasses.dataclass(frozen=True)
class Identity:
    """The label and the settings of a curve; the label may be empty."""

    label: str
    settings: Mapping[str, float | str]


def fill_down(cells: Sequence[list[str]], step: int, columns: Iterable[int]) -> None:
    """Fill merged cells, which a spreadsheet saves only in the first row of a curve."""
    starts = [k for k, row in enumerate(cells) if row[step] == cells[0][step]]
    if len(starts) < 2 or starts[1] == 1:
        return
    for column in columns:
        filled = {k for k, row in enumerate(cells) if row[column]}
        if 0 in filled and filled <= {*starts}:
            for above, row in itertools.pairwise(cells):
                row[column] = row[column] or above[column]


def repeats_steps(
    cells: Sequence[Sequence[str]], keys: Sequence[int], curves: Iterable[int]
) -> bool:
    """Return whether rows that agree in the columns ``keys`` differ in a curve."""
    seen: dict[Hashable, str] = {}
    return any(
        seen.setdefault((i, *(row[k] for k in keys)), row[i]) != row[i]
        for i in curves
        for row in cells
        if row[i]
    )


def is_field(cells: Sequence[Sequence[str]], column: int, step: int) -> bool:
    """Return whether each value of a column has a curve that starts at the beginning.

    That is not so for a measurement, a decaying rate, or the job that resumed a run.
    """
    steps = defaultdict(set)
    for row in cells:
        if not isinstance(at := _value(row[step]), str):
            steps[row[column]].add(at)
    if len(steps.keys() - {""}) < 2:
        return False
    starts = [sorted(of_value)[:2] for of_value in steps.values()]
    if 2 * sum(len(start) == 2 for start in starts) < len(starts):
        return False
    beginning = min(start[0] for start in starts)
    return all(x[0] == beginning or x[0] <= x[-1] - x[0] for x in starts)


def identity(names: Mapping[str, str], fields: Mapping[str, str]) -> Identity:
    """Read a row's cells in the columns that name runs, and in those of fields."""
    labels = []
    settings = {}
    for column, cell in {**names, **fields}.items():
        value = _value(cell)
        if column in _SEEDS and isinstance(value, int):
            settings["seed"] = value
        elif column in _LABELS or (column in names and column not in _SEEDS):
            labels.append(cell)
        elif cell:  # in a section of its own, it cannot pass for a field of a config
            settings[f"file.{'learning_rate' if column == 'lr' else column}"] = value
    return Identity(", ".join(labels), settings)


def _value(cell: str) -> float | str:
    if not _NUMBER.fullmatch(cell):
        return cell
    number = float(cell.replace(",", "."))
    return int(number) if number.is_integer() else number
