"""Keep the runs that have chosen values of a field."""

import dataclasses
import re
from collections.abc import Sequence

from bagua_jax.experiments._config import arithmetic
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.grid import ALGORITHM, Grid, Value
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments.config.messages import ConfigError, unknown
from bagua_jax.experiments.runs.finished import Finished

_NAME = "algorithm.name"


@dataclasses.dataclass(frozen=True)
class Selection:
    """What the words of ``--by`` choose.

    Attributes:
        runs: in the order of ``algorithm=``, if it is given.
        by: the words without values, and the fields that keep several values.
        firsts: the first of these values by column, and the first of several labels.
    """

    runs: list[Finished]
    by: tuple[str, ...]
    firsts: dict[str, Value | None]


def select(runs: Sequence[Finished], by: Sequence[str]) -> Selection:
    """Apply the words of ``--by`` that have values, such as ``ratio=0.1,0.01``.

    An algorithm that never has the field, or does not use it, stays as a baseline.

    Raises:
        ConfigError: if no run has a field, or a value of it.
    """
    if not any("=" in word for word in by):
        return Selection([*runs], (*by,), {})
    groups = seeds.grouped(runs)
    grid = Grid(groups)
    kept = [*groups]
    fields = []
    firsts = {}
    for word in by:
        field, has_values, text = word.partition("=")
        values = [x.strip() for x in re.split(r",(?![^(]*\))", text)]
        if not has_values:
            fields.append(field)
        elif field == ALGORITHM:
            kept = _with_labels(grid, kept, values)
            if len({*values}) > 1:
                firsts[ALGORITHM] = values[0]
        else:
            kept, first = _with_values(grid, kept, field, values)
            if len({*values}) > 1:
                fields.append(field)
                (column,) = grid.matches(field)
                firsts[column] = grid.value(first, column)
    return Selection([run for name in kept for run in groups[name]], (*fields,), firsts)


def _with_labels(grid: Grid, names: list[str], labels: list[str]) -> list[str]:
    by_label = seeds.by_value({name: grid.labels[name] for name in names})
    for label in labels:
        if label not in by_label:
            raise unknown(f"--by {ALGORITHM}", label, by_label, "label")
    return [name for label in dict.fromkeys(labels) for name in by_label[label]]


def _with_values(
    grid: Grid, names: list[str], word: str, values: list[str]
) -> tuple[list[str], str]:
    """Return the kept settings, and one that has the first value."""
    field = grid.find(word, "--by")
    (call,) = grid.matches(word)  # the field may be its only varying argument
    spellings = {}
    for name in names:
        if (value := grid.value(name, field)) is not None:
            texts = value, grid.value(name, call), grid.formula(name, field) or value
            spellings[name] = {*map(_normal, texts)}
    chosen = []
    for text in values:
        exact = [x for x in spellings if str(grid.as_given(x, field)) == text]
        alike = exact or [x for x in spellings if _normal(text) in spellings[x]]
        number = _normal(arithmetic.constant(text))  # such as 1/64
        alike = alike or [x for x in spellings if number in spellings[x]]
        if not alike:
            known = dict.fromkeys(str(grid.value(x, call)) for x in spellings)
            raise unknown(f"--by {word}", text, known, "value")
        meant = {grid.value(name, field) for name in alike}
        chosen += [name for name in spellings if grid.value(name, field) in meant]
    users = {grid.as_given(x, _NAME) for x in spellings if not _is_off(grid, x, field)}
    labels = {grid.labels[x] for x in spellings if grid.as_given(x, _NAME) in users}
    return [x for x in names if x in chosen or grid.labels[x] not in labels], chosen[0]


def _is_off(grid: Grid, name: str, field: str) -> bool:
    """Return whether the field is ``local_steps``, at a default of 1."""
    if field != "algorithm.local_steps" or grid.value(name, field) != 1:
        return False
    try:
        return (
            catalog.parameters(grid.as_given(name, _NAME))["local_steps"].default == 1
        )
    except (ConfigError, KeyError):  # a user's code may be gone
        return False


def _normal(value: Value | None) -> str:
    """Spell a value in one way, with the six digits that tables show.

    >>> _normal("TopK( 1e-2 )"), _normal(4)
    ('topk(0.01)', '4')
    """
    text = str(value).lower().replace(" ", "")
    fraction = r"\d*\.\d+(e[-+]?\d+)?|\d+e[-+]?\d+"
    return re.sub(fraction, lambda number: f"{float(number[0]):.6g}", text)
