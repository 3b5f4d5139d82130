"""Make records of a log that has a list for each metric, such as Keras' history."""

import contextlib
import dataclasses
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._reports.other_logs import curve_names as names
from bagua_jax.experiments.config.messages import quote

NUMBER = re.compile(r"[-+.]?\d|(nan|-?inf)$", re.IGNORECASE)
"""Matches the beginning of a cell that is meant as a number."""

Record = dict[str, str]
Columns = Mapping[str, Sequence[str]]
"""Lists by their names. A missing value is an empty text."""


@dataclasses.dataclass(frozen=True)
class _Axis:
    """One way to give steps to the lists.

    Attributes:
        unit: step, epoch or round.
        counters: by name, the lists that count this unit.
        is_made_up: whether it only numbers the entries of a list.
    """

    unit: str
    counters: Columns
    is_made_up: bool = False

    def counter_of(self, name: str, length: int) -> str | None:
        """Name a counter of this length, or else of a multiple of it."""
        split = names.parse(name)[0] or names.TRAIN

        def misfit(counter: str) -> tuple[bool, bool]:
            own = names.parse(counter)[0]
            return len(self.counters[counter]) != length, (own or names.TRAIN) != split

        fitting = [k for k, x in self.counters.items() if len(x) % length == 0]
        return min(fitting, key=misfit, default=None)


def records(columns: Columns, where: str) -> list[Record]:
    """Return records with a step, one for each entry; none if no list is a curve.

    Lists of one length share a list of steps. Without one, their entries are numbered
    from 1. A list that is shorter by a whole factor is spread evenly.

    Raises:
        ValueError: if the steps of the curves, or of all evaluations, are not known.

    Example:
        >>> records({"epoch": ["1", "2"], "val_loss": ["", "3"]}, "log.json")
        [{'epoch': '1', 'val_loss': ''}, {'epoch': '2', 'val_loss': '3'}]
    """
    counters = {k: x for k, x in columns.items() if x and names.unit(k)}
    others = {k: x for k, x in columns.items() if x and k not in counters}
    curves = [k for k in others if names.is_curve(k) or k.lower() == "value"]
    curves = [k for k in curves if not _is_setting(k, others[k])]
    main = [*filter(names.is_loss_or_accuracy, curves)]
    if not (main or (curves and counters)):
        return []
    tests = [k for k in main if names.parse(k)[0] == names.EVAL]

    def placed(axis: _Axis) -> dict[str, str]:
        found = {k: axis.counter_of(k, len(others[k])) for k in curves}
        return {name: counter for name, counter in found.items() if counter}

    def merit(axis: _Axis) -> tuple[bool, int]:
        return any(k in placed(axis) for k in tests), len(placed(axis))

    axis = max(_axes(counters, [len(others[k]) for k in curves]), key=merit)
    counter_of = placed(axis)
    lost = [k for k in curves if k not in counter_of]
    if not (counter_of or main):
        return []
    if not counter_of or (tests and not merit(axis)[0]):
        raise ValueError(
            f"{where}: its lists do not fit together: {_lengths(columns, counters)}, "
            f"but {_lengths(columns, lost)}. Write null for a missing value, or give "
            "evaluations their own steps, in a list such as val_step."
        )
    _warn_of_guesses(axis, counter_of, lost, columns, where)
    found = []
    for counter in dict.fromkeys(counter_of.values()):
        steps = axis.counters[counter]
        mark = {names.NUMBERED: "yes"} if axis.is_made_up else {}
        rows = [{axis.unit: step} | mark for step in steps]
        for name, values in others.items():
            is_beside = not names.is_curve(name) and len(values) == len(steps)
            if is_beside or counter_of.get(name) == counter:
                every = len(steps) // len(values)
                for row, value in zip(rows[every - 1 :: every], values, strict=True):
                    row[name] = value
        found.append(rows)
    return joined(found, axis.unit)


def of_records(rows: Sequence[Record]) -> tuple[Columns, list[Record]]:
    """Return the lists in records that have no step, and the record of final results.

    A record that only adds metrics to the one before it is a part of that entry.

    Example:
        >>> of_records([{"loss": "2"}, {"loss": "1"}, {"val_loss": "3"}, {"loss": "0"}])
        ({'loss': ['2', '1', '0'], 'val_loss': ['', '3', '']}, [])
    """
    rows = [*map(_with_split_in_names, rows)]
    closing = []
    if rows[1:] and not _metrics(rows[0]) and not rows[0].keys() <= rows[1].keys():
        del rows[0]  # the settings
    if (
        rows[1:]
        and rows[-1]
        and all(row.keys().isdisjoint(rows[-1]) for row in rows[:-1])
    ):
        closing.append(rows.pop())
    entries: list[Record] = []
    for row in rows:
        earlier = _metrics(entries[-1]) if entries else set()
        if earlier and _metrics(row) and earlier.isdisjoint(row):
            entries[-1] = entries[-1] | row
        else:
            entries.append(row)
    fields = dict.fromkeys(name for entry in entries for name in entry)
    return {k: [entry.get(k, "") for entry in entries] for k in fields}, closing


def _metrics(row: Record) -> set[str]:
    return {
        k for k, x in row.items() if names.is_loss_or_accuracy(k) and NUMBER.match(x)
    }


def _with_split_in_names(row: Record) -> Record:
    for field in names.SPLIT_COLUMNS:
        if word := names.split_of_key(row.get(field, "")):
            rest = {k: x for k, x in row.items() if k != field}
            return {f"{word}/" * names.is_curve(k) + k: x for k, x in rest.items()}
    return row


def _is_setting(name: str, values: Sequence[str]) -> bool:
    """Return whether a list such as ``losses`` or ``loss_weights`` is no curve."""
    return not any(map(NUMBER.match, values)) or "weights" in names.words(name)


def _axes(counters: Columns, lengths: Sequence[int]) -> list[_Axis]:
    """Return the possible axes, the finest first."""
    if not counters:
        counts = sorted({*lengths}, reverse=True)
        numbers = ([*map(str, range(1, count + 1))] for count in counts)
        return [_Axis("step", {"step": x}, is_made_up=True) for x in numbers]
    by_unit: dict[str, dict[str, Sequence[str]]] = defaultdict(dict)
    for name in sorted(counters, key=names.rank_of_counter):
        by_unit[names.unit(name)][name] = counters[name]
    return [_Axis(unit, own) for unit, own in by_unit.items()]


def joined(lists: Sequence[Sequence[Record]], unit: str) -> list[Record]:
    """Merge lists by their field ``unit``; a record without one keeps its place."""
    if len(lists) == 1:
        return [*lists[0]]
    keyed = []
    for own in lists:
        step = 0.0
        for record in own:
            with contextlib.suppress(KeyError, ValueError):
                step = float(record[unit])
            keyed.append((step, record))
    return [record for _, record in sorted(keyed, key=lambda pair: pair[0])]


def _warn_of_guesses(
    axis: _Axis,
    counter_of: Mapping[str, str],
    lost: Sequence[str],
    columns: Columns,
    where: str,
) -> None:
    if axis.is_made_up:
        warn(
            f"{where}: has no `step` or `epoch`, so the entries of its lists are "
            f"numbered from 1 to {len(axis.counters['step']):,}."
        )
    for name, counter in counter_of.items():
        count = len(axis.counters[counter])
        if (every := count // len(columns[name])) > 1:
            warn(
                f"{where}: {_lengths(columns, [name])} for {count:,} {axis.unit}s, so "
                f"each counts for the last of {every:,}. If that is wrong, add a list "
                f"of its {axis.unit}s, such as val_{axis.unit}."
            )
    if lost:
        warn(
            f"{where}: left out, because no steps fit the length: "
            f"{_lengths(columns, lost)}."
        )


def _lengths(columns: Columns, chosen: Iterable[str]) -> str:
    counts = {name: len(columns[name]) for name in chosen}
    return " and ".join(
        f"{quote(name)} has {count:,} value{'s' * (count > 1)}"
        for name, count in counts.items()
    )
