"""Turn the flags of ``compare`` into a question about the runs of one task."""

import dataclasses
import re
from collections.abc import Mapping, Sequence
from typing import Any

from bagua_jax.experiments._cli.comparisons import compare_axes
from bagua_jax.experiments._cli.comparisons.compare_axes import TRAINING, Panel
from bagua_jax.experiments._cli.comparisons.compare_flags import CompareCommand
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._config import flags
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.quality import direction, metrics
from bagua_jax.experiments._reports.results import effects
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.grid import (
    ALGORITHM,
    Grid,
    Value,
    is_within,
)
from bagua_jax.experiments._reports.settings.question import Axes, Machine, Question
from bagua_jax.experiments._reports.time_and_bytes import clock, costs
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network import ShiftedExponential

_DEVIATION = ":sd"  # after the name of --metric
_VALIDATION = re.compile(
    r"(?i)^eval/(best_)?(val|valid|dev)[\W_]|validation"
    r"|(acc|accuracy|loss|error)[\W_](val|valid|dev)$"
)
_SPLIT = re.compile(r"(?i)[\W_]+(validation|valid|val|dev|test|best)(?![a-z])|[\W_]")


def by_task(
    command: CompareCommand, runs: Sequence[Finished]
) -> dict[str, list[Finished]]:
    """Split runs by task, unless the command shows the task or an argument of it."""
    tasks = seeds.by_task(runs)
    panel = Panel.read(command.panel)
    asked = {*command.by, panel.axis, panel.second, panel.facet}
    asked -= {"", *costs.AXES}
    if len(tasks) > 1 and asked:
        grid = Grid(seeds.grouped(runs))
        if any(is_within(x, "task") for word in asked for x in grid.matches(word)):
            return {"; ".join(tasks): [*runs]}
    return tasks


def ask(
    command: CompareCommand,
    runs: Sequence[Finished],
    firsts: Mapping[str, Value | None],
) -> Standings:
    """Return the settings of some runs, with the question that the flags ask of them.

    Raises:
        ConfigError: if the runs lack a metric, a field or a cost that a flag names.
    """
    typed = command
    command = compare_axes.on_the_clock(command, runs)
    panel = Panel.read(command.panel)
    metric, further = _metrics(command, panel, runs)
    machine = _machine(command)
    settings = {x.name: x for x in costs.on_machine(metric.runs, machine)}
    grid = Grid({name: setting.runs for name, setting in settings.items()})
    axes = compare_axes.choose(command, [*settings.values()])
    axes = dataclasses.replace(axes, seconds_are_simulated=command is not typed)

    key = direction.stated(metric.key, command.better, metric.runs)
    until = _target(command.until, key, metric.runs)
    may_rank = metric.is_goal or command.better != "auto" or until is not None
    may_rank |= command.best and metric.recorded.startswith("method/")
    has_totals = command.until in costs.SPANS
    per = costs.SPANS.get(str(command.until), "")
    cost = compare_axes.first_cost(axes, per)
    # Only rows have room for both a metric and a cost.
    has_rows = ALGORITHM in command.by or all((has_totals, command.by, command.metric))
    roles = _roles(command, panel, grid, axes, has_rows)
    if roles["x"] in effects.OF_NETWORK:
        _require_messages(roles["x"], metric.runs)
        cost = "predicted"
    has_cost = command.until is not None or roles["x"] in effects.OF_NETWORK
    has_cost |= bool(axes.stated) and not panel.has_curves
    question = Question(
        key,
        further=further,
        tuned_by=_chooser(command, metric, runs, may_rank),
        is_goal=may_rank and bool(direction.sign(key)),
        until=until,
        cost=cost,
        has_totals=has_totals,
        per=per,
        has_deviations=command.metric.endswith(_DEVIATION),
        firsts=firsts,
        shown=panel.result if panel.result in costs.PACES else cost * has_cost,
        is_speedup=panel.result == effects.SPEEDUP,
        curve="train/loss" if panel.result == TRAINING else key,
        finds_lines=not (command.by or command.best or panel.second),
        keeps_best=command.best or has_rows or bool(panel.facet),
        draws_all=command.every and not command.best,
        has_gains=has_totals or has_rows,
        axes=axes,
        machine=machine,
        **roles,
    )
    if further and (question.x or question.facet or not question.is_goal):
        raise ConfigError(
            "--metric: several metrics need a table with a row for each setting, which "
            f"the first of them ranks; got {quote(command.metric)}. Name one metric, "
            "or leave out the fields of --by and --panel."
        )
    return Standings.asked(settings, grid, question)


def _metrics(
    command: CompareCommand, panel: Panel, runs: Sequence[Finished]
) -> tuple[metrics.Metric, tuple[str, ...]]:
    """Return the first metric of --metric, and the keys that its runs have for more."""
    written = command.metric.removesuffix(_DEVIATION)
    is_one = any(f"eval/{written}" in run.summary for run in runs)
    first, *others = [written] if is_one else map(str.strip, written.split(","))
    metric = _metric(first, command, panel, runs)
    keys = []
    for name in filter(None, others):
        further = _metric(name, command, panel, metric.runs)
        metric = dataclasses.replace(metric, runs=further.runs)
        keys.append(further.key)
    return metric, tuple(keys)


def _metric(
    name: str, command: CompareCommand, panel: Panel, runs: Sequence[Finished]
) -> metrics.Metric:
    is_final_loss = panel.result == TRAINING and not panel.has_curves
    if is_final_loss and name:
        raise ConfigError(
            f"--metric: {quote(command.panel)} already chooses the training loss. "
            f"For another metric, the panel is {quote(panel.axis)}."
        )
    name = metrics.TRAINING_LOSS if is_final_loss else name
    metric = metrics.find(runs, name, command.better)
    if lacking := {x.label for x in runs} - {x.label for x in metric.runs}:
        note = f"{', '.join(sorted(lacking))} did not record {name}."
        if metric.recorded.startswith("eval/"):
            note = (
                f"Left out, without an evaluation: {', '.join(sorted(lacking))}. "
                f"--metric {metrics.TRAINING_LOSS} compares training losses."
            )
        base.console().print(note, soft_wrap=True)
    return metric


def _chooser(
    command: CompareCommand,
    metric: metrics.Metric,
    runs: Sequence[Finished],
    is_goal: bool,
) -> str:
    """Return the task's first metric if that chooses the settings; else nothing."""
    if not is_goal:
        return direction.stated(metrics.find(runs, "").key, "auto", runs)
    is_of_task = metric.recorded.startswith("eval/") and "train" not in metric.key
    if not is_of_task or _VALIDATION.search(metric.key):
        return ""
    first = metrics.find(metric.runs, "").key
    if not _VALIDATION.search(first):
        return ""
    # What --better says of test_score also holds for val_score.
    is_alike = _SPLIT.sub("", first) == _SPLIT.sub("", metric.key)
    return direction.stated(first, command.better if is_alike else "auto", runs)


def _machine(command: CompareCommand) -> Machine:
    if isinstance(command.compute, str):
        compute = clock.duration(command.compute, "--compute")
    else:
        compute = ShiftedExponential(command.compute, 0.0)
    return Machine(
        (*filter(None, command._networks),),
        compute,
        flags.parse_cluster(command.cluster)[:2] if command.cluster else None,
        flags.parse_parameters(command.parameters) if command.parameters else 0,
    )


def _target(
    until: float | str | None, metric: str, runs: Sequence[Finished]
) -> float | None:
    """Return the number of --until; ``90%`` gets the unit in which runs recorded."""
    if until is None or until in costs.SPANS:
        return None
    direction.require_known(metric, "--until: a target")
    if not isinstance(until, str):
        return until
    number = until.strip().removesuffix("%").strip()
    largest = max(costs.curve(run, metric)[1].max(initial=0) for run in runs)
    if largest > 101 or not (direction.sign(metric) > 0 or metric.endswith("error")):
        raise ConfigError(
            f"--until: {metric.removeprefix('eval/')} is not a percentage; got "
            f"{quote(until)}. Write its value without %."
        )
    return float(number if largest > 1.01 else f"{number}e-2")


def _roles(
    command: CompareCommand, panel: Panel, grid: Grid, axes: Axes, has_rows: bool
) -> dict[str, Any]:
    """Return the kind of figure, and the columns that the user's words stand for."""
    by = [grid.find(word, "--by") for word in command.by if word != ALGORITHM]
    second = panel.second and grid.find(panel.second, "--panel")
    facet = _facet(panel.facet, grid)
    by += [field for field in (facet, second) if field not in ("", ALGORITHM)]
    if command.every and (facet or not panel.has_curves):
        raise ConfigError(
            "--every: is for curves in one panel, and each line or point of "
            f"{command.panel} has one setting. For more lines, give --by a field "
            "such as learning_rate."
        )
    if panel.has_curves:
        kind = "curves" if panel.axis else "overview"
        x = by[0] if by and not has_rows else ""
    elif second:
        kind = "map"
        x = grid.find(panel.axis, "--panel")
    elif panel.axis in (ALGORITHM, *effects.OF_NETWORK):
        kind = "bars" if panel.axis == ALGORITHM else "lines"
        x = panel.axis
    else:
        kind = "lines"
        others = ", ".join([*axes.known, *effects.OF_NETWORK, ALGORITHM])
        x = grid.find(panel.axis, "--panel", f" Other axes: {others}.")
    if x == facet and not panel.has_curves:
        raise ConfigError(
            f"--panel: needs two different fields; got {quote(command.panel)}."
        )
    shown = (*dict.fromkeys(by),)
    return {"kind": kind, "by": shown, "x": x, "second": second, "facet": facet}


def _facet(word: str, grid: Grid) -> str:
    """Return the field whose values get a panel each, if there is one."""
    if word in ("", ALGORITHM):
        return word
    field = grid.find(word, "--panel")
    call = field.rpartition(".")[0]
    if call == "sharding" and not grid.covers(field, call):
        return call  # iid has no alpha, but is no baseline for other partitions
    return field


def _require_messages(axis: str, runs: Sequence[Finished]) -> None:
    if all(map(totals.has_clock, runs)):
        raise ConfigError(
            f"--panel: {axis} predicts times, and these runs have a simulated clock. "
            "Sweep the config's link, and use --panel link."
        )
    if not any(totals.of(run, "bytes") for run in runs):
        raise ConfigError(
            f"--panel: {axis} needs the messages of a run, and none of these has "
            "counted them. Use --panel steps."
        )
