"""Tabulate methods by the values of a field, as papers do."""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from rich.text import Text

from bagua_jax.experiments._reports.quality import digits, percent
from bagua_jax.experiments._reports.results import effects
from bagua_jax.experiments._reports.results.contrasts import Contrasts
from bagua_jax.experiments._reports.results.effects import Effect
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.results.pipeline import MISSED, PARTLY
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.grid import ALGORITHM, TRAFFIC
from bagua_jax.experiments._reports.tables import result_tables
from bagua_jax.experiments._reports.tables.export import Appended
from bagua_jax.experiments._reports.tables.result_tables import Sheet
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments._reports.time_and_bytes import costs

BOLD = "Bold: the best"
COMMUNICATION = "communication and waiting"
_MOST_DECIMALS = 5


def sheet(effect: Effect, rename: Callable[[str], str] = str) -> Sheet:
    """Return the table, with the best results in bold, and the gains of costs."""
    contrasts = Contrasts(effect)
    cells = _cells(effect, contrasts, rename)
    if effect.field in (ALGORITHM, *TRAFFIC):  # methods share no values
        table = _with_a_row_per_point(effect, cells, rename)
    else:
        table = _with_a_column_per_value(effect, cells, rename)
    footnotes = notes(effect)
    if any("±" in cell.plain for cell in cells):
        footnotes.append(result_tables.errors_note(effect.table, _common_seeds(effect)))
    if _has_time_beside(effect):
        footnotes.append("In brackets: the predicted seconds of the whole run.")
    if contrasts.has_gains:
        baseline = contrasts.baseline
        reference = baseline.full_name(rename)
        if [*effect.labels.values()].count(baseline.name) > 1:
            reference = f"the cheapest {reference}{result_tables.among(effect.table)}"
        footnotes.append(f"In parentheses: the gain over {reference}.")
    shown = [*effect.estimates(), *_gains(contrasts)]
    footnotes += result_tables.range_notes(effect.table, shown, contrasts.is_undecided)
    if any(contrasts.wins):
        footnotes.append(_bold_note(effect, contrasts, rename))
    return Sheet(table, footnotes, _records(effect, contrasts))


def _bold_note(
    effect: Effect, contrasts: Contrasts, rename: Callable[[str], str]
) -> str:
    """Explain the bold cells, and say with which others each was compared."""
    shown = effect.table.only({*effect.points.index})
    scope = " of each column" * contrasts.is_by_column
    scope += result_tables.among(effect.table)
    scope += result_tables.without_free_rows(shown, effect.cost)
    sentences = [f"{BOLD}{scope}."]
    if contrasts.is_by_column and (levels := contrasts.levels):
        names = " and ".join(map(rename, levels))
        sentences.append(f"Each column is also compared with {names}.")
    return " ".join([*sentences, *result_tables.unequal_seeds(shown)])


def notes(effect: Effect) -> list[str]:
    """Say what else differs between the points of an effect."""
    table = effect.table
    notes = [result_tables.tuning_note(table)] if table.tuned else []
    notes += result_tables.per_worker_note(table, [effect.cost])
    if effect.followers:
        notes.append(
            f"These change along with {effect.title}: {', '.join(effect.followers)}."
        )
    if table.has_seeds and any(
        x.startswith((MISSED, PARTLY)) for x in effect.points["fault"]
    ):
        notes.append("A target counts as reached if every seed reaches it.")
    if table.question.until is not None:
        notes += result_tables.doubts_about_target(table.only({*effect.points.index}))
    return notes


def short_text(effect: Effect, result: Estimate) -> str:
    """Format a result without its error, for a figure."""
    mean = result.mean
    if effect.relative_to or result.is_range:
        unit = " s" * (costs.UNITS.get(effect.quantity) == "s")
        return result_tables.cost_text(effect.quantity, result.without_error()) + unit
    if effect.cost and (mean >= 1 or effect.cost in costs.UNITS):
        return effects.with_prefix(digits.three(mean), costs.UNITS.get(effect.cost, ""))
    return percent.text(mean, None if effect.cost else effect.table.factor)


def _gains(contrasts: Contrasts) -> list[Estimate]:
    """Return the gain of each point; empty if the table shows none."""
    points = contrasts.points.to_dict("records") if contrasts.has_gains else []
    return [*map(Estimate.of_gain, points)]


def _cells(
    effect: Effect, contrasts: Contrasts, rename: Callable[[str], str]
) -> list[Text]:
    decimals = _common_decimals(effect)
    results = zip(effect.estimates(), effect.points["fault"], strict=True)
    gains = _gains(contrasts)
    remarks = _remarks(effect, rename)
    cells = []
    for row, (result, fault) in enumerate(results):
        if fault:
            text = fault
        elif effect.cost:
            text = result_tables.cost_text(effect.quantity, result)
        else:
            factor = effect.table.factor
            text = percent.mean_text(factor, result.mean, result.error, decimals)
        if gains and math.isfinite(gains[row].mean):
            text += f" ({gains[row].text()})"
        if remarks[row]:
            text += f" [{remarks[row]}]"
        cells.append(Text(text, "bold" if contrasts.wins[row] else ""))
    return cells


def _remarks(effect: Effect, rename: Callable[[str], str]) -> list[str]:
    """Return what each cell must say, because its row and its column do not."""
    table = effect.table
    of_rows = _details_of_rows(effect)
    has_equal_seeds = _common_seeds(effect)
    remarks = []
    for name, line in effect.points[["line"]].itertuples():
        texts = [
            rename(x) for x in table.details[name].values() if x not in of_rows[line]
        ]
        if effect.field in TRAFFIC:  # its rows have the names of settings
            texts = []
        if not has_equal_seeds:
            count = len(table.groups[name])
            texts.append(f"{count} seeds" if count > 1 else "1 seed")
        if _has_time_beside(effect):
            seconds, _, fault = table.result(name, "predicted")
            texts.append("" if fault else f"{digits.written(seconds)} s")
        remarks.append(", ".join(filter(None, texts)))
    return remarks


def _details_of_rows(effect: Effect) -> dict[str, list[str]]:
    """Return the details that all points of each line share."""
    shared = {}
    for line, rows in effect.lines.items():
        first, *others = (effect.table.details[name].values() for name in rows.index)
        shared[line] = [text for text in first if all(text in x for x in others)]
    return shared


def _common_seeds(effect: Effect) -> int:
    """Return the number of seeds of all points; 0 if they differ in it."""
    count, *others = {len(effect.table.groups[name]) for name in effect.points.index}
    return 0 if others else count


def _has_time_beside(effect: Effect) -> bool:
    """Return whether the columns are networks, which a final metric does not feel."""
    return effect.field == "network" and not effect.cost


def _common_decimals(effect: Effect) -> int | None:
    """Return the decimals of final values without errors; ``None`` if sizes differ."""
    if effect.table.factor:
        return 2
    sizes = effect.points["mean"].dropna().abs().tolist()
    if not sizes or max(sizes) >= 10 * min(sizes):
        return None
    errors = [error for error in effect.points["error"] if error > 0]
    smallest = min(*sizes, np.median(errors)) if errors else max(sizes) / 100
    decimals = 1 - math.floor(math.log10(smallest))
    return max(0, decimals) if decimals <= _MOST_DECIMALS else None


def _values(effect: Effect) -> list[Any]:
    """Return the value of each point; ``None`` on a line without the field."""
    values = effect.points["x"].astype(object)
    return values.where(values.notna(), None).tolist()


def _headers(effect: Effect) -> dict[Any, str]:
    headers: dict[Any, str] = {
        x: text
        if effect.unit or seeds.said(effect.field, x) == x
        else f"{effect.title}{':' if isinstance(x, str) else ''} {text}"
        for x, text in effect.ticks.items()
    }
    if None in _values(effect):
        headers[None] = f"no {effect.title}"
    return headers


def _with_a_column_per_value(
    effect: Effect, cells: list[Text], rename: Callable[[str], str]
) -> Table:
    headers = _headers(effect)
    places = zip(effect.points["line"], _values(effect), strict=True)
    cell_at = dict(zip(places, cells, strict=True))
    rows = (
        [
            Text(effects.named(line, ", ".join(details), rename), "bold"),
            *(cell_at.get((line, x), "-") for x in headers),
        ]
        for line, details in _details_of_rows(effect).items()
    )
    return Table([effect.measure, *map(rename, headers.values())], rows)


def _with_a_row_per_point(
    effect: Effect, cells: list[Text], rename: Callable[[str], str]
) -> Table:
    points = effect.points
    names = map(rename, points.index)
    if effect.field == ALGORITHM:
        names = (effects.named(x, effect.details[x], rename) for x in points["line"])
    columns: dict[str, Any] = {"run": [Text(x, "bold") for x in names]}
    if effect.field in TRAFFIC:
        columns[effect.title] = map(_headers(effect).get, _values(effect))
    columns[effect.measure] = cells
    for part, seconds in _parts_of_time(effect).items():
        columns[part] = [result_tables.cost_text(effect.cost, x) for x in seconds]
    return Table([*columns], zip(*columns.values(), strict=True))


def _parts_of_time(effect: Effect) -> dict[str, list[Estimate]]:
    """Split predicted seconds; both parts grow with the steps to the target."""
    if "compute_seconds" not in effect.points:
        return {}
    table = effect.table
    of_compute = table.pipeline.estimates(table.column(costs.of_compute(effect.cost)))
    compute = [of_compute[name].without_error() for name in effect.points.index]
    rest = [
        Estimate(x.mean - part.mean, math.nan, x.low - part.low, x.high - part.high)
        for x, part in zip(effect.estimates(), compute, strict=True)
    ]
    return {"compute": compute, COMMUNICATION: rest}


def _records(effect: Effect, contrasts: Contrasts) -> list[dict[str, Any]]:
    table = effect.table
    further = _parts_of_time(effect)
    joined = contrasts.points.to_dict("records")
    measure = dataclasses.replace(effect, relative_details="").measure
    values = _values(effect)
    points = effect.points[["line"]].itertuples()
    results = effect.estimates()
    records = []
    for row, (name, line) in enumerate(points):
        result = results[row]
        record = {"run": name, "line": line}
        if effect.field != ALGORITHM:
            record[effect.title.partition(" (")[0]] = values[row]
        if effect.cost in costs.AXES:
            record |= result_tables.with_range(table, measure, result)
        else:
            record |= result_tables.with_error(
                table, measure, result.mean, result.error
            )
        record |= {header: column[row].mean for header, column in further.items()}
        if contrasts.has_gains:
            record |= result_tables.gain_record(table, "gain", joined[row])
        elif effect.relative_to:
            record[Appended("baseline of the speed-up")] = joined[row]["baseline"]
        record[Appended("seeds")] = len(table.groups[name])
        records.append(record | result_tables.field_record(table, name))
    return records


def with_measured_seconds(
    effect: Effect, records: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Give the records of simulated seconds the columns of measured ones, too.

    Files of ``--against seconds`` have those, so the simulated ones come last.
    """
    table = effect.table
    seconds = table.pipeline.points(table.column("seconds")).loc[effect.points.index]
    points = effect.points.assign(**{x: seconds[x] for x in seconds.columns})
    measured = dataclasses.replace(effect, cost="seconds", points=points)
    if effect.relative_to:
        measured = Contrasts(dataclasses.replace(measured, relative_to="")).as_gains()
    rows = _records(measured, Contrasts(measured))
    return [
        row | {key if key in row else Appended(key): x for key, x in record.items()}
        for row, record in zip(rows, records, strict=True)
    ]


def further_columns(effect: Effect, name: str) -> dict[str, Any]:
    """Return the numbers of a table of final values that a setting's row lacks."""
    table = effect.table
    if effect.field in TRAFFIC:
        return {Appended(effect.title): table.grid.value(name, effect.field)}
    if _has_time_beside(effect):
        return {Appended("total predicted s"): table.result(name, "predicted")[0]}
    return {}
