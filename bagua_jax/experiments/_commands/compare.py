"""``bagua-jax compare``: compare finished runs in a table and a figure."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from bagua_jax.experiments._commands import base
from bagua_jax.experiments._reports.layout import Layout
from bagua_jax.experiments.config import _flags, require_ranges
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown

if TYPE_CHECKING:
    from bagua_jax.experiments._reports.aligned import Aligned
    from bagua_jax.experiments.runs.finished import Finished

_Axis = Literal[
    "steps",
    "epochs",
    "bytes",
    "seconds",
    "predicted",
    "uplink",
    "downlink",
    "uplink+downlink",
    "rounds",
]


@dataclass(frozen=True)
class CompareCommand:
    """Compare finished runs of any experiments.

    The table shows each run's final metric, and the steps, epochs, bytes and seconds
    that it needed to reach the best value common to all runs. Runs are named by the
    settings in which they differ; runs that differ only in their seed are one row.
    Each task has its own table and figure.

    Attributes:
        runs: Folders of runs or of experiments, such as runs/demo. Learning curves of
            other programs are read from CSV, JSON and TensorBoard files.
        against: Horizontal axes of the figure. `bytes` are sent between peers; `uplink`
            and `downlink` are a worker's bits to and from a server, as papers count.
            `rounds` are the steps in which workers communicate. If a run has a server,
            the default has `uplink` and `downlink` in place of `bytes`.
        network: Also predict the training time on a network: a preset such as 10gbit,
            whose rate is per node, or a file; see docs/networks.md.
        compute: Compute time of a step on the predicted machine, in seconds.
        cluster: NODESxGPUS such as 4x8: the nodes of the runs' workers. By default as
            in the runs (per_node) or the network's file; otherwise each worker is a
            node.
        parameters: Scale the messages of a small model to this many parameters, such
            as 350e6.
        metric: Metric to compare, such as accuracy. The default is the task's first
            metric. accuracy_worker_mean is the mean over the workers' own models.
            A name from an algorithm's client.record works too; it ranks the runs only
            with --better, --until or --best.
        until: Show the cost of reaching this value of the metric, instead of the best
            value that all runs reached.
        figure: File for the figure: PNG, SVG or PDF. By default compare.png in the
            first folder. Figures of further tasks are numbered.
        every: Draw every setting. By default, a figure with more than eight settings
            shows the best of each algorithm.
        best: Keep only the best setting of each algorithm, in tables and figures. If
            there is a target, it is the one that reaches it at the least cost, on the
            figure's first axis. Fields that define the problem, such as sharding,
            participation and workers, are not tuned: each value keeps its best.
        table: Also write the table to these files: .tex, .md or .csv. The first two
            have the costs on the axes of the figure only.
        panel: Draw only the metric against this axis, such as bytes, at the size of a
            paper's column. With training:bytes it shows the training loss.
        width: Width of the panel in inches.
        layout: Scales, limits and labels of the figure.
        better: Which values of the metric are better. By default its name decides.
    """

    runs: Annotated[
        tyro.conf.Positional[tuple[Path, ...]], tyro.conf.arg(metavar="RUN")
    ]
    against: tuple[_Axis, ...] = ("steps", "bytes", "seconds", "predicted")
    network: str = ""
    compute: float = 0.0
    cluster: str = ""
    parameters: str = ""
    metric: str = ""
    until: float | None = None
    figure: Path | None = None
    every: bool = False
    best: bool = False
    table: tuple[Path, ...] = ()
    panel: str = ""
    width: float = 3.25
    layout: Annotated[Layout, tyro.conf.arg(name="")] = Layout()
    better: Literal["auto", "higher", "lower"] = "auto"

    def __post_init__(self):
        require_ranges(self, {"compute": (0, 10**9), "width": (1.5, 20)}, "--")
        is_single = self.panel or len(self.against) == 1
        if (self.layout.xlim or self.layout.xlabel) and not is_single:
            raise ConfigError(
                "--xlim and --xlabel are for one horizontal axis. Choose it with "
                "--panel or --against."
            )
        for path in self.table:
            if path.suffix.lower() not in (".tex", ".md", ".csv"):
                raise ConfigError(
                    f"--table: must end in .tex, .md or .csv, got {quote(str(path))}."
                )
            if path.resolve() in {run.resolve() for run in self.runs}:
                raise ConfigError(f"--table: would replace the curve {path}.")
        if self.figure and self.figure.suffix not in (".png", ".svg", ".pdf"):
            raise ConfigError(
                "--figure: must end in .png, .svg or .pdf, got "
                f"{quote(str(self.figure))}."
            )

    def _show(self, path: Path, draw: Callable[[Path], None]) -> None:
        """Show a written figure, where that is possible; ``draw`` writes it again."""


def main(command: CompareCommand) -> int:
    """Read the runs, and compare them."""
    if not command.runs:
        raise ConfigError("compare: name the folders of runs, such as runs/demo.")
    first = command.runs[0]
    folder = first if first.is_dir() else first.parent
    execute(command, base.read_runs(command.runs), folder)
    return 0


def execute(
    command: CompareCommand, found: "Sequence[Finished]", folder: Path
) -> "list[Finished]":
    """Make a table and a figure for each task; return the runs of the tables.

    The figure goes into the folder, unless the command names its file.
    """
    from bagua_jax.experiments._reports.seeds import by_task

    command.layout.require_labels([*dict.fromkeys(run.label for run in found)])
    tasks = by_task(found)
    path = command.figure or folder / "compare.png"
    compared = []
    for number, (task, runs) in enumerate(tasks.items(), 1):
        if number > 1:
            print()
        figure, *tables = (
            own.with_stem(f"{own.stem}-{number}") if number > 1 else own
            for own in (path, *command.table)
        )
        compared += _compare_task_runs(command, task, runs, figure, tables)
    # These are copies with further or scaled numbers, which share the settings.
    kept = {id(run.settings) for run in compared}
    return [run for run in found if id(run.settings) in kept]


def _compare_task_runs(
    command: CompareCommand,
    task: str,
    runs: "Sequence[Finished]",
    path: Path,
    tables: Sequence[Path],
) -> "list[Finished]":
    from bagua_jax.experiments._reports import aligned, direction, seeds, traffic

    is_goal = _is_goal(command, runs)
    runs = _with_number_of_method(runs, command.metric)
    runs = [_with_worker_metric(run, f"eval/{command.metric}") for run in runs]
    metric = direction.stated(f"eval/{_metric_name(command, runs)}", command.better)
    # Put gradient_allreduce first, so that it is drawn in black.
    runs = sorted(runs, key=lambda run: run.label != "gradient_allreduce")
    cluster = _flags.parse_cluster(command.cluster)[:2] if command.cluster else None
    size = _size(command)
    runs = traffic.with_links_of_other_seeds(runs)
    runs = traffic.on_same_nodes(runs, cluster, command.network)
    runs = traffic.for_parameters(runs, size) if size else runs
    shown = aligned.align(runs, command.network, command.compute)
    axes = _choose_axes(command, runs, aligned.known_axes(shown))
    title = seeds.experiments_of(runs)
    title += f" (task {task})" * (task != title)
    contenders = seeds.contenders({own.name: own.runs for own in shown})
    if is_goal:
        best = _tabulate_costs(command, shown, metric, axes, title, tables)
    else:
        best = set()
        _tabulate_final_values(shown, metric, title, tables)

    compared = [own for own in shown if own.name in best or not command.best]
    console = base.console()
    is_crowded = len(shown) > max(8, len(best)) and not command.every
    if best and (command.best or is_crowded):
        shown = [own for own in shown if own.name in best]
        if not command.best:
            console.print(
                "Drawing the best of each algorithm (--every draws all) ...",
                style="dim",
            )
    network, layout = command.network, command.layout
    if command.panel and command.best and best:  # the table has the settings
        shown = [own._replace(name=contenders[own.name]) for own in shown]

    def draw(file: Path) -> None:
        if command.panel:
            key = "train/loss" if command.panel.startswith("training:") else metric
            axis = axes.drawn[0]
            aligned.draw_panel(shown, key, axis, file, network, command.width, layout)
        else:
            aligned.draw(shown, metric, axes.drawn, file, network, title, layout)

    draw(path)
    console.print(f"written: {path}", soft_wrap=True)
    command._show(path, draw)
    return [run for own in compared for run in own.runs]


def _metric_name(command: CompareCommand, runs: "Sequence[Finished]") -> str:
    """Return the metric to compare, which all runs must have."""
    common = [
        key.removeprefix("eval/")
        for key in runs[0].summary
        if key.startswith("eval/") and all(key in run.summary for run in runs)
    ]
    if not common:
        names = (run.settings.get("task", run.folder.name) for run in runs)
        tasks = ", ".join(dict.fromkeys(map(str, names)))
        raise ConfigError(
            f"compare: the runs need a common metric, but the runs of {tasks} share "
            "none. Name runs of one task."
        )
    if command.metric and command.metric not in common:
        lacking = [r for r in runs if f"eval/{command.metric}" not in r.summary]
        if len(lacking) < len(runs):
            raise ConfigError(
                f"--metric: {len(lacking)} of {len(runs)} runs did not record "
                f"{command.metric}, such as {lacking[0].folder}. Leave them out, or "
                f"use one of {', '.join(common)}."
            )
        if "_worker_" in command.metric and not runs[0].settings.get(
            "eval_workers", True
        ):
            raise ConfigError(
                f"--metric: {command.metric} is not recorded with eval_workers: false. "
                f"Run without that setting, or use one of {', '.join(common)}."
            )
        raise unknown("--metric", command.metric, common, "metric")
    return command.metric or common[0]


@dataclass(frozen=True)
class _Axes:
    """The costs by which the runs of one task are compared."""

    drawn: Sequence[str]  # the horizontal axes of the figure
    known: Sequence[str]  # those that the runs have
    usual: Sequence[str]  # bytes; or uplink and downlink, if there is a server
    links: Sequence[str]  # further columns of the table
    notes: Sequence[str]  # why some runs lack one of these columns


def _choose_axes(
    command: CompareCommand, runs: "Sequence[Finished]", known: Sequence[str]
) -> _Axes:
    """Read --against and --panel, and refuse axes that the runs do not have."""
    from bagua_jax.experiments._reports import rounds, traffic

    of_training, _, axis = command.panel.rpartition(":")
    usual, against = traffic.usual_costs(runs), command.against
    if against is CompareCommand.against:  # the flag is not given
        in_rounds = "rounds" in known and rounds.are_counted(runs)
        against = ("rounds" if in_rounds else "steps", *usual, "seconds", "predicted")
    axes = [axis] if command.panel else [*against]
    links = [cost for cost in traffic.COUNTS if cost in (*against, *usual, axis)]
    unknown_links = dict.fromkeys(
        f"The {cost} of {run.label} {'are' if cost == 'rounds' else 'is'} unknown: "
        f"{traffic.why_unknown(run, cost)}"
        for cost in links
        for run in runs
        if not traffic.count(run, cost)
    )
    if unknown_links and not {*axes} & {*known}:
        raise ConfigError(next(iter(unknown_links)))
    if not {*against} & {*known}:
        raise ConfigError(
            f"--against: must be among {', '.join(known)} for these runs; got "
            f"{', '.join(command.against) or 'nothing'}. `predicted` needs --network."
        )
    if command.panel and (axis not in known or of_training not in ("", "training")):
        raise ConfigError(
            f"--panel: must be AXIS or training:AXIS, with one of {', '.join(known)}; "
            f"got {quote(command.panel)}. `predicted` needs --network."
        )
    return _Axes(axes, known, usual, links, [*unknown_links])


def _tabulate_costs(
    command: CompareCommand,
    shown: "Sequence[Aligned]",
    metric: str,
    axes: _Axes,
    title: str,
    files: Sequence[Path],
) -> set[str]:
    """Print and write the costs to the target; return each algorithm's best setting."""
    from bagua_jax.experiments._reports import (
        aligned,
        clock,
        direction,
        export,
        ranking,
        rounds,
        seeds,
        traffic,
    )

    runs = [run for own in shown for run in own.runs]
    groups = {own.name: own.runs for own in shown}
    contenders = seeds.contenders(groups)
    by = next(axis for axis in axes.drawn if axis in axes.known)
    best, choices = _choose_best(shown, metric, command.until, by)
    by = by if command.best and command.until is not None else ""
    if command.best and best:
        shown = [own for own in shown if own.name in best]
    console = base.console()
    costs = (*aligned.USUAL_AXES, *axes.links)
    if "rounds" in axes.links and all(map(rounds.are_steps, runs)):
        costs = tuple(cost for cost in costs if cost != "steps")
    is_wide = console.width >= 120 and not axes.links
    has_bytes = "bytes" in (*axes.usual, *axes.drawn)
    printed = [cost for cost in costs if cost != "bytes" or has_bytes]
    table, caption = aligned.table(shown, metric, command.until, is_wide, printed, by)
    if any("predicted" in of_run for own in shown for of_run in own.axes):
        predicted = clock.caption(command.network, command.compute, _size(command))
        caption += f" {rounds.worded(predicted, runs)}"
    if traffic.has_server(runs) and {"bytes", "predicted"} & {*printed} & {*axes.known}:
        caption += " Bytes and predictions are of peers without a server."
    hint = " --until sets another target." * (command.until is None)
    if "uplink" in axes.known and not axes.links:
        hint += " --against uplink counts bits as papers with a server do."
    edges = ranking.edges(groups, metric, () if command.until is None else best)
    notes = [*axes.notes, *choices * command.best, *edges]
    if lost := {*contenders.values()} - {contenders[own.name] for own in shown}:
        notes.append(f"Every setting diverged: {'; '.join(sorted(lost))}.")

    console.print(title, style="bold")
    console.print(table)
    console.print(caption + hint, style="dim")
    for line in (direction.advice(metric), *notes):
        console.print(line, soft_wrap=True)
    for file in files:
        whole, _ = aligned.table(
            shown, metric, command.until, against=axes.drawn, by=by
        )
        records = aligned.records(shown, metric, command.until, costs, by)
        export.write(
            file, whole, " ".join([caption, *notes, *_cautions(shown)]), records
        )
        console.print(f"written: {file}", soft_wrap=True)
    return best


def _tabulate_final_values(
    shown: "Sequence[Aligned]",
    metric: str,
    title: str,
    files: Sequence[Path],
) -> None:
    """Print and write the table of a number that is no goal."""
    from bagua_jax.experiments._reports import aligned, export

    table, caption = aligned.final_values(shown, metric)
    console = base.console()
    console.print(title, style="bold")
    console.print(table)
    console.print(f"{caption} --better or --until makes it a goal.", style="dim")
    for file in files:
        note = " ".join([caption, *_cautions(shown)])
        export.write(file, table, note, aligned.final_records(shown, metric))
        console.print(f"written: {file}", soft_wrap=True)


def _cautions(shown: "Sequence[Aligned]") -> list[str]:
    from bagua_jax.experiments.runs._training import sameness

    runs = [run for setting in shown for run in setting.runs]
    return [f"Warning: {line}" for line in sameness.cautions(runs)]


def _size(command: CompareCommand) -> int:
    """Return the number of --parameters; 0 without the flag."""
    return _flags.parse_parameters(command.parameters) if command.parameters else 0


def _is_goal(command: CompareCommand, runs: "Sequence[Finished]") -> bool:
    """Return whether the metric ranks runs; a recorded step size, say, does not."""
    if command.better != "auto" or command.until is not None or command.best:
        return True
    return not _recording(runs, command.metric)


def _key_of_method(name: str) -> str:
    return f"method/{name.removeprefix('method/')}"


def _recording(runs: "Sequence[Finished]", name: str) -> "list[Finished]":
    """Return the runs whose method records a number, unless the task has its name."""
    if any(f"eval/{name}" in run.summary for run in runs):
        return []
    return [run for run in runs if _key_of_method(name) in run.summary]


def _with_number_of_method(runs: "Sequence[Finished]", name: str) -> "list[Finished]":
    """Show a number of ``client.record`` as a metric, for the runs that have it."""
    recorded = _key_of_method(name)
    if not (having := _recording(runs, name)):
        return list(runs)
    if others := dict.fromkeys(x.label for x in runs if recorded not in x.summary):
        base.console().print(f"{', '.join(others)} did not record {name}.")

    def shown(record):
        return (
            record | {f"eval/{name}": record[recorded]}
            if recorded in record
            else record
        )

    return [
        run._replace(summary=shown(run.summary), metrics=[*map(shown, run.metrics)])
        for run in having
    ]


def _with_worker_metric(run: "Finished", key: str) -> "Finished":
    """Add a metric of the workers' own models to a run whose workers share a model."""
    plain, _, statistic = key.rpartition("_worker_")
    has_one_model = (
        run.summary.get("consensus/distance_sq") == 0
        and run.settings.get("eval_workers", True)
        and run.summary.get(f"{plain}_worker_min")
        == run.summary.get(f"{plain}_worker_max")
        and not any(record.get("consensus/distance_sq") for record in run.metrics)
    )
    if statistic not in ("mean", "min", "max") or not has_one_model:
        return run
    summary, *records = (
        own | {key: own.get(key, own[plain])} if plain in own else own
        for own in (run.summary, *run.metrics)
    )
    return run._replace(summary=summary, metrics=records)


def _choose_best(
    shown: "Sequence[Aligned]", metric: str, target: float | None, axis: str
) -> tuple[set[str], list[str]]:
    """Name the best setting of each algorithm, and say how they were chosen."""
    from bagua_jax.experiments._reports import aligned, ranking, seeds

    groups = {own.name: own.runs for own in shown}
    by_end = ranking.best_of_each(groups, metric)
    who, notes = seeds.contenders(groups), []
    if len(conditions := seeds.by_value(seeds.conditions(groups))) > 1:
        listed = "; ".join(name or "the default" for name in conditions)
        notes.append(f"Each algorithm is tuned separately for: {listed}.")
    if target is None:
        return by_end, notes
    cheapest = aligned.cheapest_of_each(shown, metric, target, axis)
    others = {name for name in by_end if not cheapest[who[name]]}
    notes.append(f"Each algorithm has its setting with the least cost in {axis}.")
    if others:
        labels = "; ".join(sorted(who[name] for name in others))
        notes.append(
            f"No setting of {labels} is known to reach the target with every seed, so "
            "the best final value chose it."
        )
    return {*filter(None, cheapest.values()), *others}, notes
