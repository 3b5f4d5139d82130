"""Find the learning curves in nested JSON, next to settings and final results."""

import dataclasses
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from bagua_jax._internal.text import tabular
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._reports.other_logs import curve_columns
from bagua_jax.experiments._reports.other_logs import curve_names as names
from bagua_jax.experiments._reports.other_logs.curve_columns import Record
from bagua_jax.experiments.config.messages import quote

_MOST_NAMED = 6


@dataclasses.dataclass(frozen=True)
class _Curve:
    """The records of one run.

    Attributes:
        place: the keys, and the positions from 1, that lead to it.
        records: with flat names.
        settings: the other scalars on the way to it, by their last key.
        closing: the final results next to it, which have no step.
        parts: the records of each list, if several lists were joined.
    """

    place: tuple[str | int, ...]
    records: list[Record]
    settings: Record = dataclasses.field(default_factory=dict)
    closing: list[Record] = dataclasses.field(default_factory=list)
    parts: list[list[Record]] = dataclasses.field(default_factory=list)

    @property
    def name(self) -> str:
        """The place in messages."""
        return quote("/".join(map(str, self.place)))

    @property
    def unit(self) -> str:
        """What its steps count; empty if it has none."""
        return names.unit(counter(self.records) or "")

    @property
    def metrics(self) -> set[tuple[str, str]]:
        """The names of its curves, each with the word for the data that it implies."""
        found = {(x.get("split", ""), k) for x in self.records for k in x}
        return {
            ("" if names.parse(word)[0] == names.TRAIN else word, name)
            for word, name in found
            if names.is_curve(name)
        }

    @property
    def has_evaluation(self) -> bool:
        """Whether a curve is of held-out data."""
        return any(w or names.parse(k)[0] == names.EVAL for w, k in self.metrics)


def records(documents: list[Any], where: str) -> list[Record]:
    """Return the records of all curves; those of several runs have a field ``run``.

    Raises:
        ValueError: if lists of metrics do not fit their steps, or runs differ in what
            they count.

    Example:
        >>> records([{"lr": 0.1, "log": [{"step": 1, "loss": 2}]}], "log.json")
        [{'step': '1', 'loss': '2'}]
    """
    found = _in_list(documents, (), where)
    if found and not found[0].unit:
        found = _beside({}, [_numbered(curve, where) for curve in found], where)
    if len(found) < 2 or not found[0].unit:
        return found[0].records + found[0].closing if found else [*map(flat, documents)]
    listed = ", ".join(curve.name for curve in found[:_MOST_NAMED])
    more = f" and {len(found) - _MOST_NAMED} more" * (len(found) > _MOST_NAMED)
    warn(f"{where}: has several curves, and each is read as a run: {listed}{more}.")
    units = [curve.unit for curve in found]
    if len({*units}) > 1:
        others = [f"{x.name} counts {x.unit}s" for x in found if x.unit != units[0]]
        raise ValueError(
            f"{where}: {others[0]}, and the first curve counts {units[0]}s. Put them "
            "into separate files."
        )
    return [
        own | record
        for curve, own in zip(found, _differences(found), strict=True)
        for record in _counted_in(units[0], curve.records + curve.closing)
    ]


def flat(value: Any, prefix: str = "") -> Record:
    """Return the scalars of a record as text; nested names are joined by a slash."""
    found = {}
    for name, inner in value.items() if isinstance(value, dict) else ():
        if isinstance(inner, dict):
            found |= flat(inner, f"{prefix}{name}/")
        elif isinstance(inner, int | float | str) and not isinstance(inner, bool):
            found[prefix + name] = str(inner).strip()
    return found


def counter(rows: Sequence[Record]) -> str | None:
    """Name the field that counts the steps of most records with a metric."""
    kinds = Counter(tuple(row) for row in rows)
    counts: Counter[str] = Counter()
    for fields, count in kinds.items():
        if any(map(_is_metric, fields)):
            counts.update({k: count for k in fields if names.find_steps([k])})
    best_first = sorted(counts, key=names.rank_of_counter)
    return max(best_first, key=counts.__getitem__, default=None)


def _is_metric(name: str) -> bool:
    return names.is_curve(name) or name.lower() == "value"


# --- the search ---


def _in(value: Any, place: tuple, where: str) -> list[_Curve]:
    if isinstance(value, list):
        return _in_list(value, place, where)
    return _in_object(value, place, where) if isinstance(value, dict) else []


def _in_list(items: list[Any], place: tuple, where: str) -> list[_Curve]:
    """Read a list of records; or else search its items, which may be runs."""
    rows = [*map(flat, items)]
    step = counter(rows)
    if step and len({row[step] for row in rows if step in row}) > 1:
        pairs = zip(items, rows, strict=True)
        are_runs = step.endswith("s") and all(
            row.get(step, "") in _lengths(item) for item, row in pairs
        )
        if not are_runs:  # they would have a setting such as epochs
            return [_Curve(place, rows)]
    places = [(*place, k) if items[1:] else place for k in range(1, len(items) + 1)]
    each = [_in(item, own, where) for item, own in zip(items, places, strict=True)]
    if found := [curve for own in each for curve in own]:
        beside = [row for row, own in zip(rows, each, strict=True) if not own]
        return _beside({k: x for row in beside for k, x in row.items()}, found, where)
    if step and step.endswith("s") and rows[2:] and sum(step in x for x in rows) == 1:
        # It is a setting such as epochs, next to records without a step.
        rows = [{k: x for k, x in row.items() if not names.unit(k)} for row in rows]
    has_curve = step or any(map(names.is_loss_or_accuracy, set().union(*rows)))
    return [_Curve(place, rows)] if has_curve else []


def _lengths(value: Any) -> Iterator[str]:
    """Yield what a run could state as its steps: the extent of each of its curves."""
    for name, inner in value.items() if isinstance(value, dict) else ():
        if isinstance(inner, list) and inner:
            last = flat(inner[-1])
            if names.is_loss_or_accuracy(name) or counter([last]):
                yield str(len(inner))
            yield from (x for k, x in last.items() if names.unit(k))
        yield from _lengths(inner)


def _in_object(fields: dict[str, Any], place: tuple, where: str) -> list[_Curve]:
    """Join the lists of one object to runs, and search its other objects."""
    own = []
    if rows := _by_numbers(fields, place, where):
        if _is_numbered(fields) or _is_table(fields):
            return [_Curve(place, rows)]
        first = next(k for row in rows for k in row if _is_metric(k))
        own.append(_Curve((*place, first), rows))
    columns = {}
    inner = []
    scalars = {}
    for name, value in _named(fields):
        if isinstance(value, list) and all(map(_is_scalar, value)):
            columns[name] = [flat({"": x}).get("", "") for x in value]
        elif rows := _of_metric(name, value):
            own.append(_Curve((*place, name), rows))
        elif isinstance(value, list):
            found = _in_list(value, (*place, name), where)
            for curve in found:
                is_direct = curve.place == (*place, name)
                (own if is_direct else inner).append(_of_split(name, curve))
        elif found := _in(_with_steps(value, fields), (*place, name), where):
            inner += found
        elif not _is_numbered(value):
            scalars |= flat({name: value})
    lengths = {k: len(x) for k, x in columns.items() if _is_metric(k)}
    if own or max(lengths.values(), default=0) > 1:  # then one value is a final result
        scalars |= {k: columns.pop(k)[0] for k in lengths if lengths[k] == 1}
    if rows := curve_columns.records(columns, _at(where, place)):
        first = next(filter(_is_metric, columns))
        own.insert(0, _Curve((*place, first) if own else place, rows))
    return _beside(scalars, [*_joined(own, where), *inner], where)


def _named(fields: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the fields; keys such as ``val`` and ``loss`` join the names inside."""
    for key, value in fields.items():
        word = names.split_of_key(key)
        is_part = word or names.parse(key)[1] in ("loss", "accuracy")
        if isinstance(value, dict) and is_part and not _is_numbered(value):
            yield from _named(value, f"{prefix}{word or key}/")
        else:
            yield prefix + key, value


def _with_steps(value: Any, outer: dict[str, Any]) -> Any:
    """Give an object the lists of steps that are next to it, unless it has its own."""
    if not isinstance(value, dict) or _is_numbered(value):
        return value
    steps = {k: x for k, x in outer.items() if isinstance(x, list) and names.unit(k)}
    has_own = any(isinstance(x, list) and names.unit(k) for k, x in value.items())
    return value if has_own else value | steps


def _is_scalar(value: Any) -> bool:
    return not isinstance(value, list | dict)


def _is_numbered(value: Any) -> bool:
    keys = [*value] if isinstance(value, dict) else []
    return bool(keys) and all(re.fullmatch(r"\d+", key) for key in keys)


def _at(where: str, place: tuple) -> str:
    return f"{where}, {'/'.join(map(str, place))}" if place else where


# --- further forms of one curve ---


def _by_numbers(fields: dict[str, Any], place: tuple, where: str) -> list[Record]:
    """Read records by number, or such values for each metric, as pandas writes them."""
    rows: dict[str, Record] = {}
    if _is_numbered(fields):
        rows = {key: flat(value) for key, value in fields.items()}
    elif _is_table(fields):
        pairs = (zip(fields["columns"], x, strict=False) for x in fields["data"])
        rows = {str(k): flat(dict(own)) for k, own in enumerate(pairs, 1)}
    else:
        for name, value in _named(fields):
            for key, cell in flat(value).items() if _is_numbered(value) else ():
                if key.isdecimal():
                    rows.setdefault(key, {})[name] = cell
    found = [rows[key] for key in sorted(rows, key=int)]
    if not any(map(names.is_loss_or_accuracy, set().union(*found))):
        return []
    if counter(found):
        return found
    keys = sorted(rows, key=int)
    is_index = int(keys[-1]) - int(keys[0]) < len(keys)  # as of rows or epochs
    warn(
        f"{_at(where, place)}: has no field `step` or `epoch`, so the numbers of its "
        f"entries, {keys[0]} to {keys[-1]}, "
        + ("only number them." if is_index else "count as steps.")
    )
    mark = {names.NUMBERED: "yes"} if is_index else {}
    return [{"step": key} | mark | rows[key] for key in keys]


def _numbered(curve: _Curve, where: str) -> _Curve:
    """Read records without steps like a list for each metric; one alone is no curve."""
    columns, closing = {}, []
    for part in curve.parts or [curve.records]:
        own, results = curve_columns.of_records(part)
        columns = {**own, **columns}
        closing += results
    if max(map(len, columns.values()), default=0) < 2:
        return curve
    rows = curve_columns.records(columns, _at(where, curve.place)) or curve.records
    return dataclasses.replace(curve, records=rows, closing=closing + curve.closing)


def _is_table(fields: dict[str, Any]) -> bool:
    match fields:
        case {"columns": [*header], "data": [*rows]}:
            has_names = all(isinstance(name, str) for name in header)
            return has_names and all(isinstance(row, list) for row in rows)
    return False


def _of_metric(name: str, value: Any) -> list[Record]:
    """Read a metric's list of pairs of step and value, or of records with a value."""
    if not (isinstance(value, list) and names.is_loss_or_accuracy(name)):
        return []
    if all(isinstance(x, list) and len(x) == 2 for x in value):
        rows = [flat({"step": step, name: x}) for step, x in value]
        return rows if all(type(step) is int for step, _ in value) else []
    rows = [*map(flat, value)]
    if not any("value" in row for row in rows):
        return []
    return [{name if k == "value" else k: x for k, x in row.items()} for row in rows]


def _of_split(name: str, curve: _Curve) -> _Curve:
    """Mark the records of a list with a key such as ``val``, unless they are marked."""
    word = next(filter(None, map(names.split_of_key, name.split("/"))), "")
    fields = set().union(*curve.records)
    if not word or any(names.parse(k)[0] for k in filter(names.is_curve, fields)):
        return curve
    rows = [{"split": word} | row for row in curve.records]
    return dataclasses.replace(curve, records=rows)


# --- several lists ---


def _joined(curves: Sequence[_Curve], where: str) -> list[_Curve]:
    """Join lists without a metric in common, such as training and validation."""
    groups: list[list[_Curve]] = []
    for curve in curves:
        for group in groups:
            if all(curve.metrics.isdisjoint(other.metrics) for other in group):
                group.append(curve)
                break
        else:
            groups.append([curve])
    return [_one_of(group, where) if group[1:] else group[0] for group in groups]


def _one_of(group: Sequence[_Curve], where: str) -> _Curve:
    main = max(group, key=lambda x: (bool(x.unit), x.has_evaluation))
    kept = [curve for curve in group if curve.unit == main.unit]
    if kept[1:]:
        listed = " and ".join(curve.name for curve in kept)
        warn(f"{where}: the lists {listed} are read as one run.")
    if others := [curve.name for curve in group if curve.unit != main.unit]:
        warn(
            f"{where}: the curve is {main.name}. Left out, because they do not count "
            f"its {main.unit}s: {', '.join(others)}."
        )
    lists = [_counted_in(main.unit, curve.records) for curve in kept]
    return _Curve(main.place, curve_columns.joined(lists, main.unit), parts=lists)


def _counted_in(unit: str, rows: list[Record]) -> list[Record]:
    """Give the counter of these records one name, and drop their other counters."""
    step = counter(rows)
    others = {k for k in set().union(*rows) if names.find_steps([k])} - {step}
    return [
        {unit if k == step else k: x for k, x in row.items() if k not in others}
        for row in rows
    ]


def _beside(scalars: Record, curves: list[_Curve], where: str) -> list[_Curve]:
    """Give curves the settings next to them; a single one also gets final results."""
    stepless = [curve.name for curve in curves if not curve.unit]
    if 0 < len(stepless) < len(curves):
        warn(f"{where}: left out, because they have no steps: {', '.join(stepless)}.")
        curves = [curve for curve in curves if curve.unit]
    results = {
        k: x
        for k, x in scalars.items()
        if names.is_loss_or_accuracy(k) and tabular.is_number(x.removesuffix("%"))
    }
    settings = {
        last: x
        for k, x in scalars.items()
        if not (_is_metric(k) or names.unit(last := k.rpartition("/")[2]))
        and names.find_time([last]) is None
    }
    closing = [results] if results and len(curves) == 1 else []
    return [
        dataclasses.replace(
            curve, settings=settings | curve.settings, closing=curve.closing + closing
        )
        for curve in curves
    ]


def _differences(curves: Sequence[_Curve]) -> list[Record]:
    """Return the fields that tell runs apart: their keys, and unequal settings."""
    keys = [[x for x in curve.place if isinstance(x, str)] for curve in curves]
    shared = set(keys[0]).intersection(*keys)
    found = [
        curve.settings | {"run": "/".join(x for x in own if x not in shared)}
        for curve, own in zip(curves, keys, strict=True)
    ]
    for own, curve in zip(found, curves, strict=True):
        own["run"] = own["run"] or curve.settings.get("run", "")
    varied = [k for k in set().union(*found) if len({x.get(k) for x in found}) > 1]
    found = [{k: x for k, x in own.items() if k in varied} for own in found]
    if len({tuple(own.items()) for own in found}) == len(found):
        return found
    places = ("/".join(str(x) for x in c.place if x not in shared) for c in curves)
    return [own | {"run": place} for own, place in zip(found, places, strict=True)]
