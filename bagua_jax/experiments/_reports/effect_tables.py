"""Tabulate methods by the values of a field, as papers do."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
from rich.text import Text

from bagua_jax.experiments._reports import costs, effects, percent, result_tables, seeds
from bagua_jax.experiments._reports.contrasts import Contrasts
from bagua_jax.experiments._reports.effects import Effect
from bagua_jax.experiments._reports.grid import ALGORITHM, TRAFFIC
from bagua_jax.experiments._reports.result_tables import Sheet
from bagua_jax.experiments._reports.standings import MISSED
from bagua_jax.experiments._reports.terminal import Table

BOLD = "Bold: the best"
COMMUNICATION = "communication and waiting"
_MOST_DECIMALS = 5


def sheet(effect: Effect, rename: Callable[[str], str] = str) -> Sheet:
    """Return the table, with the best results in bold, and the gains of costs."""
    contrasts = Contrasts(effect)
    cells = _cells(effect, contrasts)
    if effect.field in (ALGORITHM, *TRAFFIC):  # methods share no values
        table = _with_a_row_per_point(effect, cells, rename)
    else:
        table = _with_a_column_per_value(effect, cells, rename)
    footnotes = notes(effect)
    if any("±" in cell.plain for cell in cells):
        footnotes.append(result_tables.errors_note(effect.table))
    if contrasts.has_gains:
        reference = contrasts.reference
        if [*effect.labels.values()].count(reference) > 1:
            reference = f"the cheapest {reference}{result_tables.among(effect.table)}"
        footnotes.append(f"In parentheses: the gain over {reference}.")
    if any(contrasts.wins):
        footnotes.append(f"{BOLD}{result_tables.among(effect.table)}.")
    return Sheet(table, footnotes, _records(effect, contrasts))


def notes(effect: Effect) -> list[str]:
    """Say what else differs between the points of an effect."""
    table = effect.table
    notes = [result_tables.tuning_note(table)] if table.tuned else []
    if effect.followers:
        notes.append(
            f"These change along with {effect.title}: {', '.join(effect.followers)}."
        )
    if table.has_seeds and MISSED in {*effect.points["fault"]}:
        notes.append("A target counts as reached if every seed reaches it.")
    if table.until is not None:
        notes += result_tables.doubts_about_target(table.only({*effect.points.index}))
    return notes


def short_text(effect: Effect, mean: float) -> str:
    """Format a result without its error, for a figure."""
    if effect.relative_to:
        return result_tables.gain_text(mean)
    if effect.cost and (mean >= 1 or effect.cost in costs.UNITS):
        return effects.with_prefix(
            float(f"{mean:.3g}"), costs.UNITS.get(effect.cost, "")
        )
    return percent.text(mean, None if effect.cost else effect.table.factor)


def _cells(effect: Effect, contrasts: Contrasts) -> list[Text]:
    decimals = _common_decimals(effect)
    results = effect.points[["mean", "error", "fault"]].itertuples(index=False)
    cells = []
    for row, (mean, error, fault) in enumerate(results):
        if fault:
            text = fault
        elif effect.cost:
            text = result_tables.cost_text(effect.quantity, mean, error)
        else:
            text = percent.mean_text(effect.table.factor, mean, error, decimals)
        if contrasts.has_gains and math.isfinite(contrasts.gains[row]):
            text += f" ({result_tables.gain_text(contrasts.gains[row])})"
        cells.append(Text(text, "bold" if contrasts.wins[row] else ""))
    return cells


def _common_decimals(effect: Effect) -> int | None:
    """Return the decimals of all final values; ``None`` if their sizes are unlike."""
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
        [Text(rename(line), "bold"), *(cell_at.get((line, x), "-") for x in headers)]
        for line in effect.lines
    )
    return Table([effect.measure, *map(rename, headers.values())], rows)


def _with_a_row_per_point(
    effect: Effect, cells: list[Text], rename: Callable[[str], str]
) -> Table:
    points = effect.points
    names = points["line"] if effect.field == ALGORITHM else points.index
    columns: dict[str, Any] = {"run": [Text(rename(x), "bold") for x in names]}
    if effect.field in TRAFFIC:
        columns[effect.title] = map(_headers(effect).get, _values(effect))
    columns[effect.measure] = cells
    for part, seconds in _parts_of_time(effect).items():
        columns[part] = [result_tables.cost_text(effect.cost, x) for x in seconds]
    return Table([*columns], zip(*columns.values(), strict=True))


def _parts_of_time(effect: Effect) -> dict[str, list[float]]:
    if "compute" not in effect.points:
        return {}
    compute = effect.points["compute"]
    return {"compute": [*compute], COMMUNICATION: [*(effect.points["mean"] - compute)]}


def _records(effect: Effect, contrasts: Contrasts) -> list[dict[str, Any]]:
    table = effect.table
    further = _parts_of_time(effect)
    if contrasts.has_gains:
        further["gain"] = contrasts.gains
    values = _values(effect)
    points = effect.points[["line", "mean", "error"]].itertuples()
    records = []
    for row, (name, line, mean, error) in enumerate(points):
        record = {"run": name, "line": line}
        if effect.field != ALGORITHM:
            record[effect.title.partition(" (")[0]] = values[row]
        record |= result_tables.with_error(table, effect.measure, mean, error)
        record |= {header: column[row] for header, column in further.items()}
        records.append(record | result_tables.field_record(table, name))
    return records
