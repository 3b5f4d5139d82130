"""Answer the question of ``compare`` for one task, in tables and a figure."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from bagua_jax.experiments._cli.comparisons.compare_figure import Figure
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._costs.communication_rounds import are_steps
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.quality import direction, metrics, rounding
from bagua_jax.experiments._reports.quality.curves import have_own_models
from bagua_jax.experiments._reports.results import earlier, effects, fairness
from bagua_jax.experiments._reports.results.contrasts import Contrasts
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.object_names import spoken
from bagua_jax.experiments._reports.settings.question import Question
from bagua_jax.experiments._reports.tables import effect_tables, export, result_tables
from bagua_jax.experiments._reports.tables.result_tables import Sheet
from bagua_jax.experiments._reports.terminal import Definition, print_footnotes
from bagua_jax.experiments._reports.time_and_bytes import (
    clock,
    costs,
    origins,
    rounds,
    simulated,
    traffic,
)
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network import _rates


class Comparison:
    """The tables and the figure of one task.

    Args:
        table: the settings and the question.
        task: its name.
        layout: of the figure; it also renames the rows of tables.
        width: of a panel in inches.

    Attributes:
        table: all settings.
        kept: the settings of the tables.
        effect: the results by the values of a field, if the question has one.

    Raises:
        ConfigError: if the figure cannot show the question.
    """

    def __init__(self, table: Standings, task: str, layout: Layout, width: float):
        self.task = task
        self._layout = layout
        self._title = seeds.experiments_of(table.runs)
        if task != self._title:
            self._title += f" (task {spoken(task)})"

        question = table.question
        if question.facet and question.has_curves and question.finds_lines:
            table = effects.with_lines(table, question.facet)
            question = table.question  # the first field that got lines has the columns
            question = dataclasses.replace(question, x=next(iter(question.by), ""))
            table = dataclasses.replace(table, question=question)
        self.effect = effects.asked(table, layout.xlim) if question.x else None
        if self.effect and question.is_speedup:
            self.effect = Contrasts(self.effect).as_gains()
        if self.effect:
            table = self.effect.table
            kept = {*self.effect.points.index}
        else:
            kept = table.best if question.keeps_best else set()
        if (self.effect or question.keeps_best) and table.has_a_choice:
            _require_direction(question)
        self._question = question
        self.table = table
        self.kept = table.only(kept) if kept else table
        self.figure = Figure(table, kept, self.effect, layout, width, self._title)

    @property
    def runs(self) -> list[Finished]:
        """The runs of the tables."""
        return self.kept.runs

    @property
    def names(self) -> list[str]:
        """The names that --legend can replace."""
        groups = self.table.groups
        spelled = (seeds.in_legend(name, runs[0]) for name, runs in groups.items())
        lines = self.effect.lines if self.effect else ()
        details = [x for texts in self.table.details.values() for x in texts.values()]
        details += filter(None, self.effect.details.values() if self.effect else ())
        return [
            *groups,
            *spelled,
            *self.table.rivals,
            *lines,
            *details,
            *self.figure.titles,
        ]

    @property
    def displacements(self) -> list[earlier.Displacement]:
        """The earlier settings that a table or the figure has in place of others."""
        if self.kept is not self.table:
            return earlier.displacements(self.table, self.kept.settings)
        if self._question.has_curves:  # of many settings, the figure has the best
            return earlier.displacements(self.table.with_subjects(), self.figure.curves)
        return []

    # --- tables ---

    def tabulate(self, files: Sequence[Path]) -> None:
        """Print the tables and their notes, and write the last one to the files."""
        console = base.console()
        console.print(self._title, style="bold")
        printed, written = self._sheets(is_wide=console.width >= 120)
        for sheet in printed:
            console.print(result_tables.in_terminal(sheet.table))
            footnotes = sheet.notes
            if not console.color_system:
                footnotes = [
                    x for x in footnotes if not x.startswith(effect_tables.BOLD)
                ]
            print_footnotes(console, footnotes)
        notes = self._notes()
        for line in (*self._hints(), *notes):
            console.print(spoken(line), soft_wrap=True)
        for file in files:
            cautions = (f"Warning: {line}" for line in decisions.cautions(self.runs))
            note = " ".join([*written.notes, *notes, *cautions])
            target = "" if self.effect else result_tables.target_line(self.kept)
            footer = " ".join([target, *result_tables.in_a_paper(written.notes)])
            keeps_units = self.effect is not None
            export.write(
                file,
                written.table,
                note,
                written.records,
                keeps_units,
                spoken(footer.strip()),
                self._layout.names.values(),
            )
            console.print(f"written: {file}", soft_wrap=True)

    def _sheets(self, is_wide: bool) -> tuple[list[Sheet], Sheet]:
        """Return the tables for the terminal, and the one for files."""
        effect = self.effect
        if effect is None:
            printed, written = self._rows(is_wide)
            return [printed], written
        paper = effect_tables.sheet(effect, self._layout.renamed)
        shown = {effect.cost, effect.field}
        if self._question.has_curves:
            shown.add(self._question.cost)
        if shown & {"predicted", "network", *costs.PACES}:
            paper.notes.extend(self._prediction_notes())
        elif shown & {"bytes", "bytes_per_step"}:
            paper.notes.extend(self._server_notes())
        if effect.cost == "predicted" and self._question.axes.seconds_are_simulated:
            records = effect_tables.with_measured_seconds(effect, paper.records)
            paper = dataclasses.replace(paper, records=records)
        paper.notes.extend(origins.notes(self.runs, [effect.cost]))
        if not effect.field:
            return [paper], paper
        printed, written = self._rows(is_wide)
        if not effect.cost:
            records = [
                record | effect_tables.further_columns(effect, record["run"])
                for record in written.records
            ]
            paper = dataclasses.replace(paper, records=records)
        elif self._question.has_span:  # these have the other costs too
            rows = {record["run"]: record for record in written.records}
            records = [rows[record["run"]] | record for record in paper.records]
            paper = dataclasses.replace(paper, records=records)
        if not self.table.tuned:  # the rows would only repeat these numbers
            return [paper], paper
        if not self._question.has_span:  # costs to a target that nobody set are noise
            printed = result_tables.of_costs(self.kept, (), rename=self._layout.renamed)
        if not self._question.is_goal:
            printed = written
        repeated = *paper.notes, result_tables.errors_note(self.kept)
        notes = [note for note in printed.notes if note not in repeated]
        printed = dataclasses.replace(printed, notes=notes)
        return [printed, paper], paper

    def _rows(self, is_wide: bool) -> tuple[Sheet, Sheet]:
        """Return the table with a row for each setting, for the terminal and files."""
        table = self.kept
        axes = self._question.axes
        rename = self._layout.renamed
        if not self._question.is_goal:
            finals = result_tables.of_finals(table, rename)
            return finals, finals
        is_tuned = self._question.keeps_best or self.effect
        by = (
            table.question.cost if is_tuned and self._question.until is not None else ""
        )
        every = {*costs.USUAL_AXES, *axes.links}
        if "rounds" in axes.links and all(map(are_steps, table.runs)):
            every.remove("steps")
        shown = every if "bytes" in (*axes.usual, *axes.drawn) else every - {"bytes"}
        has_errors = is_wide and not axes.links
        printed = result_tables.of_costs(
            table, shown, by, has_errors, self._question.has_gains, rename
        )
        if "predicted" in axes.known:
            printed.notes.extend(self._prediction_notes())
        if "bytes" in shown and "bytes" in axes.known:
            printed.notes.extend({*self._server_notes()} - {*printed.notes})
        columns = [axis for axis in axes.known if axis in shown]
        printed.notes.extend(origins.notes(table.runs, columns))
        narrow = result_tables.of_costs(
            table, axes.drawn, by, gains=self._question.has_gains, rename=rename
        ).table
        records = result_tables.cost_records(table, every, by, self._question.has_gains)
        written = Sheet(narrow, [*printed.notes], records)
        if table.has_seeds and not has_errors:
            means = Definition("Costs are means; --table writes their errors.")
            printed.notes.append(means.short("costs are means"))
        return printed, written

    def _prediction_notes(self) -> list[str]:
        if simulated.has_clock(self.table.runs):
            return simulated.notes(self.runs)
        machine = self._question.machine
        network = machine.network
        kept = {run.settings.get("network", network) for run in self.runs}
        networks = [name for name in machine.networks if name in kept]
        if self.effect and not self.effect.field:
            network = f"each {self.effect.title}"
            networks = [effects.USUAL_NETWORK]
        elif not network:
            network = " and ".join(map(_rates.described, networks))
        caption = clock.caption(
            network, machine.compute.asynchronous, machine.parameters, self.runs
        )
        if machine.compute.asynchronous:
            caption += " The time to compress is not included."
        if machine.compute.scale:
            caption += f" {clock.ALL_WAIT}"
        notes = [rounds.worded(caption, self.runs)]
        if machine.compute.asynchronous:
            notes.append(costs.work_of(self.table.settings.values()).note)
        notes.append(clock.all_reduce_note(networks, [run.run for run in self.runs]))
        return [*filter(None, notes), *self._server_notes()]

    def _server_notes(self) -> list[str]:
        note = (
            "Bytes and predictions are of peers without a server. A server's traffic "
            "is `uplink+downlink`."
        )
        return [note] if traffic.has_server(self.runs) else []

    def _hints(self) -> list[str]:
        """Name the flags that would change a doubtful default."""
        table = self.kept
        if not direction.sign(table.metric):
            return [direction.advice(table.metric)]
        if not self._question.is_goal and table.question.has_totals:
            return ["This metric ranks no runs: for costs beside it, give --better."]
        if not self._question.is_goal:
            return ["This metric ranks no runs: --better or --until makes it a goal."]
        hints = []
        if not direction.is_obvious(table.metric):
            hints.append(direction.advice(table.metric))
        if (chooser := self._question.tuned_by) and self.table.tuned:
            name = chooser.removeprefix("eval/")
            hints.append(
                f"{name} chooses the best settings: {direction.said(chooser)}."
            )
        if not self._question.has_span and not self.effect:
            leaders = table.leaders()
            is_beyond = leaders and not costs.reaches(
                np.array(table.target), table.metric, leaders.target
            )
            if leaders and is_beyond and len(leaders.settings) < len(table.valid):
                hints.append(
                    "The worst run sets this target. The leading settings end at "
                    f"{leaders.target:.4g} or better: choose a target with --until, "
                    "or `end` for totals."
                )
        return hints

    def _notes(self) -> list[str]:
        """Say how the settings were chosen, and what is missing."""
        table = self.table
        notes = [*self._question.axes.notes]
        is_loss = table.metric == f"eval/{metrics.TRAINING_LOSS}"
        if is_loss:
            notes.append("The final training loss is the mean of the last ten records.")
        if is_loss and have_own_models(self.runs):
            notes.append(result_tables.OWN_LOSS)
        if self._question.keeps_best and not self.effect:
            notes += _choices(table)
        has_only_costs = self.effect and self.effect.cost and not table.tuned
        if not has_only_costs or table.is_target_rounded:
            notes += rounding.notes(self.runs, table.metric)
        notes += fairness.unnamed(table) + fairness.other_data(self.runs)
        notes += fairness.scored_models(self.runs)
        if self._question.is_goal and self._question.until is None:
            notes += fairness.notes(self.kept)
        edges = table.edges()
        is_explained = self._question.keeps_best or self.effect
        if edges and self._question.is_tuned_by_cost and not is_explained:
            cost = costs.headers(table.runs)[self._question.cost]
            notes.append(
                f"The best rate is the one with the fewest {cost} to the target."
            )
        return notes + edges


def _require_direction(question: Question) -> None:
    """Refuse to choose settings by a metric whose direction nothing tells."""
    chooser = question.tuned_by
    if chooser and not direction.sign(chooser):
        name = chooser.removeprefix("eval/")
        raise ConfigError(
            f"compare: {name} chooses the best settings, but its name does not tell "
            f"which values are better. Choose them with --metric {name} and --better, "
            "or train with the task's `better` set."
        )
    direction.require_known(chooser or question.metric, "compare: the best setting")


def _choices(table: Standings) -> list[str]:
    """Say how --best chose the settings."""
    notes = []
    if table.tuned:
        notes.append(result_tables.tuning_note(table))
    if table.tuned and len(table.problems) > 1:
        listed = "; ".join(name or "the default" for name in table.problems)
        notes.append(f"Each algorithm is tuned separately for: {listed}.")
    if table.question.is_tuned_by_cost:
        missed = [
            k
            for k, x in table.chosen.items()
            if table.result(x, table.question.cost)[2]
            and not costs.is_undefined(table.settings[x], table.question.cost)
        ]
        if missed:
            notes.append(
                f"No setting of {'; '.join(sorted(missed))} is known to reach the "
                "target with every seed, so the best final value chose it."
            )
    if table.chosen and (lost := table.rivals.keys() - table.chosen.keys()):
        notes.append(f"Every setting diverged: {'; '.join(sorted(lost))}.")
    return notes
