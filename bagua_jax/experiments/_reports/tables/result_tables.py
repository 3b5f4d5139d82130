"""Format standings as tables, with the footnotes that apply to them."""

import dataclasses
import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from rich.text import Text

from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.quality import percent
from bagua_jax.experiments._reports.quality.curves import IN_PAPERS, words
from bagua_jax.experiments._reports.results import baselines, ranking
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.results.pipeline import MISSED, PARTLY, UNKNOWN
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.tables import columns
from bagua_jax.experiments._reports.tables.export import Appended
from bagua_jax.experiments._reports.terminal import Definition, Table
from bagua_jax.experiments._reports.time_and_bytes import costs, simulated, traffic
from bagua_jax.experiments._store import series
from bagua_jax.experiments.runs.finished import Finished

OWN_LOSS = (
    "The training loss is that of each worker's own model on its own batches, so it "
    "can be low although the scored model is bad."
)


class TargetRule(str):
    """The footnote that says in full what :func:`target_line` says in short."""


@dataclasses.dataclass(frozen=True)
class Sheet:
    """A table as people read it, its footnotes, and its rows as plain numbers."""

    table: Table
    notes: list[str]
    records: Sequence[dict[str, Any]] = ()


def metric_name(metric: str) -> str:
    """Name a metric in a header."""
    name = metric.removeprefix("eval/").replace("_", " ")
    return IN_PAPERS.get(name, name)


def final_cell(table: Standings, name: str) -> str:
    """Format the final metric of a setting."""
    mean, error, fault = table.result(name)
    return fault or percent.mean_text(table.factor, mean, error)


def _further(table: Standings, name: str, metric: str) -> tuple[float, float]:
    """Return the mean and the error of a further metric; NaN if a seed lacks it."""
    runs = table.groups[name]
    values = [None if x.summary.get("diverged") else x.summary[metric] for x in runs]
    mean, error = seeds.over_seeds([math.nan if x is None else x for x in values])
    return mean, error * math.sqrt(len(runs) if table.question.has_deviations else 1)


def _further_cells(table: Standings, metric: str) -> list[str]:
    factor = percent.factor(metric, table.runs)
    points = (_further(table, name, metric) for name in table.settings)
    return [
        "-" if math.isnan(mean) else percent.mean_text(factor, mean, error)
        for mean, error in points
    ]


def difference_cell(table: Standings, name: str) -> str:
    """Format a setting's difference from the best; empty if it has none."""
    difference = table.differences.get(name)
    return difference.text(table.metric, table.factor or 1) if difference else ""


def among(table: Standings) -> str:
    """Say which rows are ranked against each other; empty if all are."""
    if not any(table.contests):
        return ""
    keys = dict.fromkeys(key for x in table.conditions.values() for key in x)
    return f" among rows with the same {' and '.join(map(seeds.short_name, keys))}"


def without_free_rows(table: Standings, axis: str) -> str:
    """Say that rows whose cost is 0 are not ranked; empty if there is none."""
    if axis not in costs.AXES:
        return ""
    has_free_rows = len(table.paying(table.settings, axis)) < len(table.settings)
    return ", except for rows that cost nothing" * has_free_rows


def unequal_seeds(table: Standings) -> list[str]:
    """Say how rows with other numbers of seeds are ranked, if there are any."""
    counts = {len(runs) for runs in table.groups.values()}
    notes = []
    if 1 in counts and len(counts) > 1:
        notes.append("Single runs are not ranked against means.")
    if len(counts - {1}) > 1:
        notes.append("Means are ranked by the seeds that they share.")
    return notes


def few_evaluations(runs: Sequence[Finished]) -> list[str]:
    """Explain curves that are a straight line because ``eval_every`` is too large."""
    are_few = [
        run.run.seconds <= run.run.eval_every
        if run.run.seconds
        else run.run.steps > 2
        and run.run.steps != run.run.eval_every
        and len(series.evaluations(run.metrics)) == 2
        for run in runs
        if run.run
    ]
    if are_few and all(are_few):
        return [
            "Only the start and the end were evaluated. For curves, lower eval_every."
        ]
    return []


def _common_seeds(table: Standings) -> int:
    """Return the number of seeds that each setting has; 0 if they differ."""
    counts = {*map(len, table.groups.values())}
    return counts.pop() if len(counts) == 1 else 0


def in_terminal(table: Table) -> Table:
    """Leave out a column of seeds whose cells are equal; the key has the number."""
    if "seeds" not in table.headers:
        return table
    counts = {row[table.headers.index("seeds")].plain for row in table.rows}
    return table.without(["seeds"]) if len(counts) == 1 else table


def errors_note(table: Standings, seeds: int = 0) -> str:
    """Explain the errors; ``seeds`` is their number, if no column has it."""
    name = table.question.error_name
    note = Definition(f"± is the {name} over {f'{seeds} ' if seeds else ''}seeds.")
    count = seeds or _common_seeds(table)
    return note.short(f"± {name} of {count or 'the'} seeds")


def mark_note(mark: str, meaning: str) -> str:
    """Explain a mark after the name of a row."""
    return Definition(f"{mark}: {meaning}.").short(f"{mark} {meaning}")


def ranking_notes(table: Standings, by: str = "") -> list[str]:
    """Explain errors, stars and differences; ``by`` is the cost that gives stars."""
    notes = [errors_note(table)] if table.has_seeds else []
    if by:
        fewest = f"the fewest {costs.headers(table.runs)[by]}{among(table)}"
        fewest += without_free_rows(table, by)
        if table.winners(by):
            notes += mark_note("*", fewest), *unequal_seeds(table)
        return notes
    if not (table.winners() or table.differences):
        return notes
    if table.winners():
        best = f"*: the best final {metric_name(table.metric)}{among(table)}."
        notes.append(Definition(best).short(f"* the best{among(table)}"))
    if not all(gap.is_same for gap in table.differences.values()):
        notes.append(Definition(ranking.INTERVAL).short("[95% interval]"))
    for names in table.contests_of_means:
        notes += [x for x in unequal_seeds(table.only(names)) if x not in notes]
    return notes


def tuning_note(table: Standings) -> str:
    """Say which fields were tuned, and how; empty if none was."""
    if not table.tuned:
        return ""
    goal = f"final {words(table.question.tuned_by or table.metric, table.runs)}"
    if table.question.is_tuned_by_cost:
        goal = f"{costs.headers(table.runs)[table.question.cost]} to the target"
    fields = " and ".join(map(table.grid.title, table.tuned))
    note = f"Each has its best {fields}, by {goal}."
    counts = ({len(table.groups[x]) for x in names} for names in table.rivals.values())
    if any(len(of_rivals) > 1 for of_rivals in counts):
        note += " Settings with unequal seeds are compared on the shared ones, if any."
    if table.undecided:
        note += (
            f" For {'; '.join(table.undecided)}, the evaluations are too far apart to "
            "tell, and another value may be cheaper."
        )
    return note


def of_costs(
    table: Standings,
    against: Collection[str] = costs.USUAL_AXES,
    by: str = "",
    errors: bool = True,
    gains: bool = False,
    rename: Callable[[str], str] = str,
) -> Sheet:
    """Tabulate the final metric of each setting, and its cost to reach the target.

    Args:
        table: the settings of one task.
        against: the costs to show.
        by: the axis whose least cost marks the best; empty for the final metric.
        errors: whether to show standard errors of the costs, too, which doubles the
            width of their columns.
        gains: whether to add each row's gain over the baseline.
        rename: gives the name of a row.
    """
    names = [*table.settings]
    headers = _cost_headers(table)
    axes = _known(table, against)
    winners = table.winners(by)
    cells_of: dict[str, Sequence[str | Text]] = {
        "run": [Text(rename(x) + " *" * (x in winners), "bold") for x in names]
    }
    if table.has_seeds:
        cells_of["seeds"] = [str(len(runs)) for runs in table.groups.values()]
    final = f"final {metric_name(table.metric)}"
    cells_of[final] = [final_cell(table, name) for name in names]
    if table.differences and not by:
        cells_of[ranking.DIFFERENCE] = [difference_cell(table, name) for name in names]
    for metric in table.question.further:
        cells_of[metric_name(metric)] = _further_cells(table, metric)
    optional = [headers["epochs"], headers["seconds"], "steps", "seeds"]
    if {"predicted", *traffic.LINKS} & {*axes}:
        optional.append(headers["bytes"])
    shown: list[Estimate] = []
    for axis in axes:
        cells = []
        for name, cost in table.pipeline.estimates(table.spent(axis)).items():
            fault = table.pipeline.point(name, table.spent(axis))[2]
            shown.append(cost)
            if axis == axes[0] and fault.startswith((MISSED, PARTLY)):
                cells.append(fault)
                optional = [x for x in optional if x != headers[axis]]
            elif fault == UNKNOWN and costs.is_undefined(table.settings[name], axis):
                cells.append(fault)
            else:
                cells.append(cost_text(axis, cost if errors else cost.without_error()))
        cells_of[headers[axis]] = cells
    if "predicted" in axes and simulated.has_clock(table.runs):
        for column in filter(lambda x: x.tells_of(table.runs), columns.OF_WAITING):
            cells_of[column.header] = [*map(column.cell, table.groups.values())]
        if any(run.summary.get("async") for run in table.runs):  # with real seconds
            optional = [x for x in optional if x != headers["seconds"]]
        optional += [column.header for column in columns.OF_WAITING]
    stated = {headers[axis] for axis in table.question.axes.stated[:1]}
    optional = [header for header in optional if header not in stated]
    notes = [*_target_notes(table, axes), *ranking_notes(table, by)]
    notes += per_worker_note(table, axes)
    if gains:
        baseline = baselines.of_rows(table)
        reference = baseline.full_name(rename)
        if len(baseline.settings) > 1 and not table.has_one_label:
            notes.append(f"Gains are over the cheapest {reference}{among(table)}.")
        elif baseline.details:
            notes.append(f"Gains are over {reference}.")
        points = baselines.of_settings(table).to_dict("records")
        shown += (factors := [*map(Estimate.of_gain, points)])
        cells_of[_gain_header(table, rename)] = [
            (gain if errors else gain.without_error()).text() for gain in factors
        ]
    is_undecided = bool(by) and not all(table.cheapest(by).values())
    notes += range_notes(table, shown, is_undecided)
    rows = zip(*cells_of.values(), strict=True)
    return Sheet(
        Table([*cells_of], rows, optional=[*optional, ranking.DIFFERENCE]),
        notes,
    )


def range_notes(
    table: Standings, shown: Iterable[Estimate], is_undecided: bool = False
) -> list[str]:
    """Explain ranges, and a missing mark for the best; then name the cures."""
    notes = []
    if any(estimate.is_range for estimate in shown):
        notes.append("A range means that the records do not give the exact number.")
    if is_undecided:
        notes.append("Costs are not ranked if the records cannot tell them apart.")
    if not notes:
        return []
    if not (table.question.has_totals or table.is_target_rounded):
        notes.append("A target is seen only at evaluations, so lower eval_every.")
    if any(totals.origin(x, "uplink") == totals.EXPECTED for x in table.runs):
        notes.append("If a coin decides an expected cost, --overwrite counts it.")
    return notes


def per_worker_note(table: Standings, shown: Collection[str]) -> list[str]:
    """Say that the traffic among some costs is per worker, if the workers differ."""
    has_bytes = "bytes" in shown and not traffic.has_nodes(table.runs)
    has_traffic = has_bytes or any(link in shown for link in traffic.LINKS)
    if has_traffic and len({run.run.workers for run in table.runs if run.run}) > 1:
        return ["Traffic is per worker, and the runs differ in their workers."]
    return []


def _cost_headers(table: Standings) -> dict[str, str]:
    form = "total {}" if table.question.has_totals else "{}"
    if table.question.per:
        form = "{} per " + table.question.per.removesuffix("s")
    return {axis: form.format(name) for axis, name in costs.headers(table.runs).items()}


def _gain_header(table: Standings, rename: Callable[[str], str] = str) -> str:
    question = table.question
    cost = simulated.worded(question.cost, table.runs)
    if question.cost == "samples":
        cost = costs.sample_unit(table.runs)
    elif question.cost == "predicted" and question.axes.seconds_are_simulated:
        cost = "seconds"
    return f"gain in {cost} over {rename(baselines.of_rows(table).name)}"


def target_line(table: Standings) -> str:
    """State the target of a table's costs; empty if there is none."""
    if table.question.has_totals or not table.question.is_goal:
        return ""
    if math.isnan(table.target):
        return ""
    target = percent.mean_text(table.factor, table.target)
    return f"Costs are to reach {words(table.metric, table.runs)} {target}."


def in_a_paper(notes: Iterable[str]) -> list[str]:
    """Keep the footnotes that a table's reader needs, without advice for its author."""
    notes = (x for x in notes if not isinstance(x, TargetRule))
    return [x for x in notes if not re.search(r"--\w|eval_every|`", x)]


def _known(table: Standings, against: Collection[str]) -> list[str]:
    known = costs.known_axes([*table.settings.values()])
    return [axis for axis in known if axis in against and axis != table.question.per]


def cost_records(
    table: Standings, against: Collection[str], by: str, gains: bool
) -> list[dict[str, Any]]:
    """Return the rows of :func:`of_costs` as plain numbers, and then their fields."""
    axes = _known(table, against)
    headers = _cost_headers(table)
    winners = table.winners(by)
    differences = {} if by else table.differences
    points = baselines.of_settings(table).to_dict("index") if gains else {}
    gain_header = _gain_header(table) if gains else ""
    reached = table.pipeline.counts["reached"].to_dict()
    records = []
    for name in table.settings:
        record = _final_record(table, name)
        for metric in table.question.further:
            header = f"final {metric.removeprefix('eval/')}"
            record |= with_error(table, header, *_further(table, name, metric))
        for axis in axes:
            spent = table.pipeline.estimates(table.spent(axis))[name]
            span = "" if table.question.has_totals else " to target"
            record |= with_range(table, headers[axis] + span, spent)
        mean, margin, _ = differences.get(name, (math.nan, math.nan, False))
        record["target"] = math.nan if table.question.has_totals else table.target
        record["best"] = name in winners
        record[ranking.DIFFERENCE] = mean
        record |= {"low": mean - margin, "high": mean + margin}
        if gains:
            record |= gain_record(table, gain_header, points[name])
        if table.question.until is not None:
            record[Appended("seeds that reach the target")] = reached[name]
        if simulated.has_clock(table.runs):
            runs = table.groups[name]
            record |= {Appended(x.header): x.mean(runs) for x in columns.OF_WAITING}
        records.append(record | field_record(table, name))
    return records


def _target_notes(table: Standings, axes: Collection[str]) -> list[str]:
    if not axes or table.question.has_totals:
        return []
    if math.isnan(table.target) and table.valid:
        return ["No run has improved, so there is no target. --until end shows totals."]
    if math.isnan(table.target):
        return ["No run ended with finite numbers."]
    subject = f"{costs.headers(table.runs)['steps'].capitalize()}, bytes and seconds"
    if {*axes} & {*traffic.COUNTS}:
        subject = "Costs" if "samples" in axes else "Costs per worker"
    target = percent.mean_text(table.factor, table.target)
    rule = TargetRule(
        f"{subject}: until the {metric_name(table.metric)} first reaches {target} at "
        "an evaluation."
    )
    return [rule, *doubts_about_target(table)]


def doubts_about_target(table: Standings) -> list[str]:
    """Say why the costs to a target may mislead."""
    doubts = []
    if table.factor == 100 and table.target > 1:
        doubts.append(
            f"This accuracy is a share: write --until {table.target / 100:g}."
        )
    if table.is_reached_inside_a_round:
        doubts.append(
            "Some runs pay for only a part of their last round, because the cost of a "
            "round is spread evenly over its steps."
        )
    return doubts


def of_finals(table: Standings, rename: Callable[[str], str] = str) -> Sheet:
    """Tabulate a number that is no goal, without a target or a ranking."""
    rows = [
        [Text(rename(name), "bold"), str(len(runs)), final_cell(table, name)]
        for name, runs in table.groups.items()
    ]
    headers = ["run", "seeds", f"final {table.metric.removeprefix('eval/')}"]
    notes: list[str] = [Definition("The last record of each run.")]
    if table.has_seeds:
        notes.append(errors_note(table))
    records = [_final_record(table, x) | field_record(table, x) for x in table.groups]
    return Sheet(Table(headers, rows), notes, records)


def _final_record(table: Standings, name: str) -> dict[str, Any]:
    mean, error, _ = table.result(name)
    return {
        "run": name,
        "seeds": len(table.groups[name]),
        "diverged": table.has_diverged(name),
    } | with_error(table, f"final {table.metric.removeprefix('eval/')}", mean, error)


def field_record(table: Standings, name: str) -> dict[str, Any]:
    """Return the columns of a setting's fields in a CSV file."""
    grid = table.grid
    fields = {x: grid.formula(name, x) or grid.value(name, x) for x in grid.fields}
    if fields.keys() <= {"algorithm.name"}:
        return {}
    return {"label": grid.labels[name]} | fields


def with_error(
    table: Standings, name: str, mean: float, error: float
) -> dict[str, float]:
    """Return the two columns of a mean in a CSV file."""
    return {name: mean, f"{table.question.error_name} of {name}": error}


def with_range(table: Standings, name: str, estimate: Estimate) -> dict[str, float]:
    """Return the columns of a cost in a CSV file."""
    columns = with_error(table, name, estimate.mean, estimate.error)
    return columns if table.question.per else columns | _bounds(name, estimate)


def _bounds(name: str, estimate: Estimate) -> dict[str, float]:
    return {
        Appended(f"lower bound of {name}"): estimate.low,
        Appended(f"upper bound of {name}"): estimate.high,
    }


def gain_record(
    table: Standings, name: str, point: Mapping[Any, Any]
) -> dict[str, Any]:
    """Return the columns of a gain in a CSV file."""
    return {
        name: point["gain"],
        Appended(f"{table.question.error_name} of {name}"): point["gain_error"],
        Appended(f"baseline of {name}"): point["baseline"],
    } | _bounds(name, Estimate.of_gain(point))


def cost_text(axis: str, cost: Estimate) -> str:
    """Format a cost or a gain; traffic gets its unit."""
    return cost.text(costs.UNITS[axis] if axis in ("bytes", *traffic.LINKS) else "")
