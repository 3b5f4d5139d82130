"""Compare the runs of one task as the flags of ``compare`` ask."""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path

from bagua_jax.experiments._commands import base, compare_axes
from bagua_jax.experiments._commands.compare_axes import TRAINING, Panel
from bagua_jax.experiments._commands.compare_figure import Figure
from bagua_jax.experiments._commands.compare_flags import CompareCommand
from bagua_jax.experiments._reports import (
    clock,
    costs,
    direction,
    effect_tables,
    effects,
    export,
    metrics,
    result_tables,
    rounds,
    seeds,
    traffic,
)
from bagua_jax.experiments._reports.contrasts import Contrasts
from bagua_jax.experiments._reports.curves import have_own_models
from bagua_jax.experiments._reports.grid import ALGORITHM, Grid, Value, is_within
from bagua_jax.experiments._reports.result_tables import Sheet
from bagua_jax.experiments._reports.standings import Standings
from bagua_jax.experiments.config import _flags
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.experiments.runs._training import sameness
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network import ShiftedExponential, _rates

_DEVIATION = ":sd"  # after the name of --metric
_USUAL_NETWORK = "10gbit"  # of a panel of the bandwidth or the latency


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


class Comparison:
    """The tables and the figure of one task.

    Raises:
        ConfigError: if the runs lack a metric, a field or a cost that a flag names.
    """

    def __init__(
        self,
        command: CompareCommand,
        task: str,
        runs: Sequence[Finished],
        firsts: Mapping[str, Value | None],
    ):
        has_totals = isinstance(command.until, str)
        per = costs.SPANS.get(str(command.until), "")
        self._until = None if isinstance(command.until, str) else command.until
        self._is_by_algorithm = ALGORITHM in command.by
        if has_totals and command.by and command.metric:
            self._is_by_algorithm = True  # only rows have room for metric and cost
        self._has_gains = has_totals or self._is_by_algorithm
        self._is_best = command.best or self._is_by_algorithm
        self._command = command
        self._panel = Panel.read(command.panel)
        self._title = seeds.experiments_of(runs)
        if task != self._title:
            self._title += f" (task {task})"

        name = command.metric.removesuffix(_DEVIATION)
        is_final_loss = self._panel.result == TRAINING and not self._panel.has_curves
        if is_final_loss and name:
            raise ConfigError(
                f"--metric: {quote(command.panel)} already chooses the training loss. "
                f"For another metric, the panel is {quote(self._panel.axis)}."
            )
        name = metrics.TRAINING_LOSS if is_final_loss else name
        metric = metrics.find(runs, name, command.better)
        if lacking := {x.label for x in runs} - {x.label for x in metric.runs}:
            base.console().print(f"{', '.join(sorted(lacking))} did not record {name}.")
        settings = self._aligned(metric.runs)
        self._axes = compare_axes.choose(command, settings)
        self._table = Standings.of(
            settings,
            direction.stated(metric.key, command.better),
            until=self._until,
            has_totals=has_totals,
            per=per,
            firsts=firsts,
            has_deviations=command.metric.endswith(_DEVIATION),
            cost=self._axes.first_cost(per),
            tuned_by="" if self._is_goal(metric) else metrics.find(runs, "").key,
        )
        by = (
            self._table.grid.find(word, "--by")
            for word in command.by
            if word != ALGORITHM
        )
        self._table = self._table.showing(*by)
        second = self._panel.second
        self._second = second and self._table.grid.find(second, "--panel")
        self._facet = self._find_facet()
        if self._facet not in ("", ALGORITHM):
            self._table = self._table.showing(self._facet)
        if self._facet and self._panel.has_curves and self._finds_lines:
            self._table = effects.with_lines(self._table, self._facet)
        self._effect = self._find_effect()
        if self._effect:
            self._table = self._effect.table

        kept = self._table.best if self._is_best or self._facet else set()
        if self._effect:
            kept = {*self._effect.points.index}
        self._kept = self._table.only(kept) if kept else self._table
        self.figure = Figure(
            command,
            self._table,
            self._kept,
            effect=None if self._panel.has_curves else self._effect,
            split_by=self._second or self._facet,
            against=self._axes.drawn,
            title=self._title,
        )

    def _aligned(self, runs: Sequence[Finished]) -> list[costs.Aligned]:
        """Group the runs, and predict the time of each on its network."""
        networks = self._command._networks
        compute = self._compute

        def network_of(run: Finished) -> str:
            return run.settings.get("network", networks[0])

        placed = []
        for name in networks:
            if there := [run for run in runs if network_of(run) == name]:
                placed += self._placed(there, name)
        settings = costs.align(placed)
        if not any(networks):
            return settings
        return [costs.timed(x, network_of(x.runs[0]), compute) for x in settings]

    def _placed(self, runs: Sequence[Finished], network: str) -> list[Finished]:
        """Put the runs on the stated nodes, and scale their messages."""
        command = self._command
        cluster = _flags.parse_cluster(command.cluster)[:2] if command.cluster else None
        runs = sorted(runs, key=lambda run: run.label != seeds.BASELINE)
        runs = traffic.with_links_of_other_seeds(runs)
        runs = traffic.on_same_nodes(runs, cluster, network)
        return traffic.for_parameters(runs, self._size) if self._size else runs

    @property
    def _size(self) -> int:
        """The number of --parameters; 0 without the flag."""
        parameters = self._command.parameters
        return _flags.parse_parameters(parameters) if parameters else 0

    @property
    def _compute(self) -> ShiftedExponential:
        """The seconds of --compute."""
        seconds = self._command.compute
        if isinstance(seconds, str):
            return clock.duration(seconds, "--compute")
        return ShiftedExponential(seconds, 0.0)

    def _is_goal(self, metric: metrics.Metric) -> bool:
        command = self._command
        if metric.is_goal or command.better != "auto" or self._until is not None:
            return True
        return command.best and metric.recorded.startswith("method/")

    @property
    def _finds_lines(self) -> bool:
        """Whether swept fields get lines unasked."""
        return not (self._command.by or self._command.best)

    def _find_facet(self) -> str:
        """Return the field whose values get a panel each, if there is one."""
        word = self._panel.facet
        if word in ("", ALGORITHM):
            return word
        grid = self._table.grid
        field = grid.find(word, "--panel")
        call = field.rpartition(".")[0]
        if call == "sharding" and not grid.covers(field, call):
            return call  # iid has no alpha, but is no baseline for other partitions
        return field

    def _find_effect(self) -> effects.Effect | None:
        """Return the results by the field of --panel, or else by the first of --by."""
        command, table, panel = self._command, self._table, self._panel
        if command.every and (panel.facet or not panel.has_curves):
            raise ConfigError(
                "--every: is for curves in one panel, and each line or point of "
                f"{command.panel} has one setting. For more lines, give --by a field "
                "such as learning_rate."
            )
        cost = "" if command.until is None else table.cost
        if panel.has_curves:
            if self._is_by_algorithm or not table.by:
                return None
            return effects.of_field(table, table.by[0], cost)
        if panel.result in costs.PACES:
            cost = panel.result
        elif self._axes.stated:
            cost = table.cost
        effect = self._on_axis(cost)
        if effect.field and effect.field == self._facet:
            raise ConfigError(
                f"--panel: needs two different fields; got {quote(command.panel)}."
            )
        is_predicted = effect.field and effect.cost in ("predicted", *costs.PACES)
        if is_predicted and len(command._networks) == 1:
            effect = dataclasses.replace(effect, network=command.network)
        if panel.result == effects.SPEEDUP:
            return Contrasts(effect).as_gains()
        return effect.with_compute() if is_predicted else effect

    def _on_axis(self, cost: str) -> effects.Effect:
        command, table, axis = self._command, self._table, self._panel.axis
        if self._second:
            field = table.grid.find(axis, "--panel")
            return effects.of_field(table.showing(self._second), field, cost)
        if axis not in (ALGORITHM, *effects.OF_NETWORK):
            others = ", ".join([*self._axes.known, *effects.OF_NETWORK, ALGORITHM])
            field = table.grid.find(axis, "--panel", f" Other axes: {others}.")
            if self._finds_lines:
                table = effects.with_lines(table, field)
            return effects.of_field(table, field, cost)
        if self._finds_lines:
            table = table.with_subjects()
        if axis == ALGORITHM:
            return effects.of_algorithms(table, cost)
        if not any(map(traffic.sent, table.runs)):
            raise ConfigError(
                f"--panel: {axis} needs the messages of a run, and none of these has "
                "counted them. Use --panel steps."
            )
        network = command.network or _USUAL_NETWORK
        cost = cost if cost in costs.PACES else "predicted"
        return effects.of_network(
            table, axis, network, self._compute, command.layout.xlim, cost
        )

    @property
    def runs(self) -> list[Finished]:
        """The runs of the tables."""
        return self._kept.runs

    @property
    def names(self) -> list[str]:
        """The names that --legend can replace."""
        groups = self._table.groups
        spelled = (seeds.in_legend(name, runs[0]) for name, runs in groups.items())
        lines = self._effect.lines if self._effect else ()
        return [*groups, *spelled, *self._table.rivals, *lines, *self.figure.titles]

    # --- tables ---

    def tabulate(self, files: Sequence[Path]) -> None:
        """Print the tables and their notes, and write the last one to the files."""
        console = base.console()
        console.print(self._title, style="bold")
        printed, written = self._sheets(is_wide=console.width >= 120)
        for sheet in printed:
            console.print(sheet.table)
            footnotes = sheet.notes
            if not console.color_system:
                footnotes = [
                    x for x in footnotes if not x.startswith(effect_tables.BOLD)
                ]
            if footnotes:
                console.print(" ".join(footnotes), style="dim")
        notes = self._notes()
        for line in (*self._hints(), *notes):
            console.print(line, soft_wrap=True)
        for file in files:
            cautions = (f"Warning: {line}" for line in sameness.cautions(self.runs))
            note = " ".join([*written.notes, *notes, *cautions])
            footer = "" if self._effect else result_tables.target_line(self._kept)
            keeps_units = self._effect is not None
            export.write(
                file, written.table, note, written.records, keeps_units, footer
            )
            console.print(f"written: {file}", soft_wrap=True)

    def _sheets(self, is_wide: bool) -> tuple[list[Sheet], Sheet]:
        """Return the tables for the terminal, and the one for files."""
        effect = self._effect
        if effect is None:
            printed, written = self._rows(is_wide)
            return [printed], written
        paper = effect_tables.sheet(effect, self._command.layout.renamed)
        if {effect.cost, self._panel.axis} & {"predicted", *costs.PACES}:
            network = self._command.network if effect.field else f"each {effect.title}"
            paper.notes.extend(self._prediction_notes(network))
        if not effect.field:
            return [paper], paper
        printed, written = self._rows(is_wide)
        if not effect.cost:
            paper = dataclasses.replace(paper, records=written.records)
        elif self._command.until is not None:  # these have the other costs too
            rows = {record["run"]: record for record in written.records}
            records = [rows[record["run"]] | record for record in paper.records]
            paper = dataclasses.replace(paper, records=records)
        if not self._table.tuned:  # the rows would only repeat these numbers
            return [paper], paper
        if self._command.until is None:  # costs to a target that nobody set are noise
            printed = result_tables.of_costs(self._kept, ())
        if self._table.tuned_by:
            printed = written
        notes = [note for note in printed.notes if note not in paper.notes]
        printed = dataclasses.replace(printed, notes=notes)
        return [printed, paper], paper

    def _rows(self, is_wide: bool) -> tuple[Sheet, Sheet]:
        """Return the table with a row for each setting, for the terminal and files."""
        command, table, axes = self._command, self._kept, self._axes
        if table.tuned_by:
            finals = result_tables.of_finals(table)
            return finals, finals
        is_tuned = self._is_best or self._effect
        by = table.cost if is_tuned and self._until is not None else ""
        every = {*costs.USUAL_AXES, *axes.links}
        if "rounds" in axes.links and all(map(rounds.are_steps, table.runs)):
            every.remove("steps")
        shown = every if "bytes" in (*axes.usual, *axes.drawn) else every - {"bytes"}
        has_errors = is_wide and not axes.links
        printed = result_tables.of_costs(table, shown, by, has_errors, self._has_gains)
        if "predicted" in axes.known:
            printed.notes.extend(self._prediction_notes(command.network))
        elif "bytes" in shown and "bytes" in axes.known:
            printed.notes.extend(self._server_notes())
        narrow = result_tables.of_costs(
            table, axes.drawn, by, gains=self._has_gains
        ).table
        records = result_tables.cost_records(table, every, by, self._has_gains)
        written = Sheet(narrow, [*printed.notes], records)
        if table.has_seeds and not has_errors:
            printed.notes.append("Costs are means; --table writes their errors.")
        return printed, written

    def _prediction_notes(self, network: str) -> list[str]:
        if len(networks := self._command._networks) > 1:
            kept = {run.settings.get("network") for run in self.runs}
            network = " and ".join(_rates.described(x) for x in networks if x in kept)
        caption = clock.caption(
            network, self._compute.asynchronous, self._size, self.runs
        )
        if self._compute.asynchronous:
            caption += " The time to compress is not included."
        if self._compute.scale:
            caption += (
                " Compute times are random, and workers wait for their senders in the "
                "step that sends, so staleness hides no slow worker. For workers that "
                "do not wait, use bagua_jax.virtual or `bagua-jax async`."
            )
        return [rounds.worded(caption, self.runs), *self._server_notes()]

    def _server_notes(self) -> list[str]:
        note = "Bytes and predictions are of peers without a server."
        return [note] if traffic.has_server(self.runs) else []

    def _hints(self) -> list[str]:
        """Name the flags that would change a doubtful default."""
        table = self._kept
        if table.tuned_by and table.has_totals:
            return ["This metric ranks no runs: for costs beside it, give --better."]
        if table.tuned_by:
            return ["This metric ranks no runs: --better or --until makes it a goal."]
        hints = []
        if not direction.is_obvious(table.metric):
            hints.append(direction.advice(table.metric))
        if self._command.until is None and not self._effect:
            leaders = table.leaders()
            if leaders and len(leaders.settings) < len(table.valid):
                hints.append(
                    "The worst run sets this target. The leading settings end at "
                    f"{leaders.target:.4g} or better: choose a target with --until, "
                    "or `end` for totals."
                )
        return hints

    def _notes(self) -> list[str]:
        """Say how the settings were chosen, and what is missing."""
        table = self._table
        notes = [*self._axes.notes]
        is_loss = table.metric == f"eval/{metrics.TRAINING_LOSS}"
        if is_loss:
            notes.append("The final training loss is the mean of the last ten records.")
        if is_loss and have_own_models(self.runs):
            notes.append(result_tables.OWN_LOSS)
        if (self._is_best or self._facet) and not self._effect:
            notes += _choices(table)
        return notes + table.edges()


def _choices(table: Standings) -> list[str]:
    """Say how --best chose the settings."""
    notes = []
    if table.tuned:
        notes.append(result_tables.tuning_note(table))
    if table.tuned and len(table.problems) > 1:
        listed = "; ".join(name or "the default" for name in table.problems)
        notes.append(f"Each algorithm is tuned separately for: {listed}.")
    if table.until is not None:
        missed = [k for k, x in table.chosen.items() if table.result(x, table.cost)[2]]
        if missed:
            notes.append(
                f"No setting of {'; '.join(sorted(missed))} is known to reach the "
                "target with every seed, so the best final value chose it."
            )
    if table.chosen and (lost := table.rivals.keys() - table.chosen.keys()):
        notes.append(f"Every setting diverged: {'; '.join(sorted(lost))}.")
    return notes
