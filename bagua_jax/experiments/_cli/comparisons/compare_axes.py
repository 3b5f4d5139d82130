"""What ``--panel`` and ``--against`` put on the axes of a comparison."""

import dataclasses
import re
from collections.abc import Sequence

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._cli.comparisons.compare_flags import CompareCommand
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._costs.finished_run import STEP_UNIT
from bagua_jax.experiments._reports.results import effects
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.grid import Grid
from bagua_jax.experiments._reports.settings.question import Axes
from bagua_jax.experiments._reports.time_and_bytes import (
    costs,
    rounds,
    simulated,
    traffic,
)
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.experiments.runs.finished import Finished

TRAINING = "training"
_RESULTS = TRAINING, effects.SPEEDUP, *costs.PACES


@dataclasses.dataclass(frozen=True)
class Panel:
    """The parts of ``--panel RESULT:AXIS,SECOND/FACET``; each may be empty."""

    result: str  # what is drawn in place of the metric or the cost
    axis: str  # a cost, a field, the algorithm, or a property of the network
    second: str  # the vertical field of a heat map
    facet: str  # the field whose values get a panel each

    @classmethod
    def read(cls, text: str) -> "Panel":
        """Split the flag's value, and refuse parts that do not fit together."""
        word = r"([^:,/]+)"
        parts = re.fullmatch(rf"(?:(?:{word}:)?{word}(?:,{word}|/{word})?)?", text)
        panel = parts and cls(*(part.strip() for part in parts.groups("")))
        if not panel or panel.result not in ("", *_RESULTS):
            raise ConfigError(
                "--panel: must be AXIS, AXIS/FIELD for several panels, or FIELD,FIELD "
                f"for a heat map, optionally after {':, '.join(_RESULTS)}:; got "
                f"{quote(text)}. --metric chooses other results."
            )
        if panel.has_curves and panel.result not in ("", TRAINING):
            raise ConfigError(
                f"--panel: {panel.result} is one number for each run, so its axis must "
                f"be algorithm, bandwidth, latency or a field; got {quote(text)}."
            )
        return panel

    @property
    def has_curves(self) -> bool:
        """Whether the figure shows learning curves."""
        return self.axis in ("", *costs.AXES) and not self.second


def with_axis(command: CompareCommand, axis: str) -> CompareCommand:
    """Replace the axis of ``--panel``."""
    panel = Panel.read(command.panel)
    parts = (panel.result, ":"), (axis, "")
    text = "".join(word + mark for word, mark in parts if word)
    text += f",{panel.second}" * bool(panel.second)
    text += f"/{panel.facet}" * bool(panel.facet)
    return dataclasses.replace(command, panel=text)


def with_own_samples(
    command: CompareCommand, runs: Sequence[Finished]
) -> CompareCommand:
    """Let ``--panel samples`` be a field of that name, if the runs vary one."""
    if Panel.read(command.panel).axis != "samples":
        return command
    grid = Grid(seeds.grouped(runs))
    fields = [x for x in grid.matches("samples") if x in grid.fields]
    return with_axis(command, fields[0]) if fields else command


def with_tokens(command: CompareCommand, runs: Sequence[Finished]) -> CompareCommand:
    """Let ``tokens`` be the axis ``samples``, which tables and figures call so.

    In ``--panel``, a field of that name comes first if the runs vary it.
    """
    in_panel = Panel.read(command.panel).axis == "tokens"
    if in_panel:
        grid = Grid(seeds.grouped(runs))
        in_panel = not any(x in grid.fields for x in grid.matches("tokens"))
    if not (in_panel or "tokens" in command.against):
        return command
    if not any(totals.sample_unit(run) == "tokens" for run in runs):
        flag = "--panel" if in_panel else "--against"
        raise ConfigError(f"{flag}: these runs count no tokens. Use samples.")
    if "tokens" in command.against:
        against = ("samples" if x == "tokens" else x for x in command.against)
        command = dataclasses.replace(command, against=(*dict.fromkeys(against),))
    return with_axis(command, "samples") if in_panel else command


def on_the_clock(command: CompareCommand, runs: Sequence[Finished]) -> CompareCommand:
    """Let ``seconds`` in the flags be simulated, if all runs have a clock.

    Warns:
        UserWarning: if only some have one.
    """
    is_stated = command.against is not CompareCommand.against
    in_against = is_stated and "seconds" in command.against
    in_panel = Panel.read(command.panel).axis == "seconds"
    if not (in_against or in_panel) or not simulated.has_clock(runs):
        return command
    if without := sorted({x.label for x in runs if not totals.has_clock(x)}):
        warn(
            f"compare: `seconds` are measured on this machine, because there is no "
            f"simulated clock in {', '.join(without)}. The simulated time of the other "
            "runs is `predicted`."
        )
        return command
    if in_against:
        against = ("predicted" if x == "seconds" else x for x in command.against)
        command = dataclasses.replace(command, against=(*dict.fromkeys(against),))
    return with_axis(command, "predicted") if in_panel else command


def first_cost(axes: Axes, per: str) -> str:
    """Return the cost that gives gains; ``per`` is the axis that divides costs."""
    if per and per not in axes.known:
        raise ConfigError(f"--until: these runs count no {per}. Use `step` or `end`.")
    if per and axes.stated:
        for axis in axes.stated:
            if axis in axes.known and axis != per:
                return axis
        raise ConfigError(
            f"--against: must name another cost than {per}, by which --until "
            f"divides. For the {per} of whole runs, use --until end."
        )
    usable = [axis for axis in (*axes.drawn, *axes.known) if axis in axes.known]
    lengths = ("steps", "epochs", per) if per else ()  # equal for all methods
    return next((axis for axis in usable if axis not in lengths), usable[0])


def choose(command: CompareCommand, settings: Sequence[costs.Aligned]) -> Axes:
    """Read --against and --panel, and refuse axes that the runs do not have."""
    runs = [run for setting in settings for run in setting.runs]
    known = costs.known_axes(settings)
    axis = Panel.read(command.panel).axis
    usual, against = traffic.usual_costs(runs), command.against
    stated = against
    if against is CompareCommand.against:  # the flag is not given
        stated = ()
        in_rounds = "rounds" in known and rounds.are_counted(runs)
        against = ("rounds" if in_rounds else "steps", *usual, "seconds", "predicted")
        if all(simulated.has_clock([run]) for run in runs):
            against = ("predicted", *usual)
        elif (axis or command.by) and "predicted" in known:  # these show only the first
            against = ("predicted", *against[:-1])
        # Curves that count epochs are drawn against those.
        others = (x for x in runs if not rounds.has_steps(x, runs))
        units = {x.summary[STEP_UNIT] for x in others}
        against = (*sorted(units.intersection(known)), *against)
    axes = [axis] if axis in costs.AXES else [*against]
    links = [cost for cost in traffic.COUNTS if cost in (*against, *usual, axis)]
    unknown_links = dict.fromkeys(
        f"The {cost} of {run.label} {'is' if cost in traffic.LINKS else 'are'} "
        f"unknown: {totals.why_unknown(run, cost)}"
        for cost in links
        for run in runs
        if not totals.of(run, cost)
    )
    if unknown_links and not {*axes} & {*known}:
        raise ConfigError(next(iter(unknown_links)))
    if not known:
        raise ConfigError(f"compare: {' '.join(rounds.other_units(runs))}")
    if not {*against} & {*known}:
        raise ConfigError(
            f"--against: must be among {', '.join(known)} for these runs; got "
            f"{', '.join(command.against) or 'nothing'}. `predicted` needs --network."
        )
    result = Panel.read(command.panel).result
    has_network = "predicted" in known or axis in effects.OF_NETWORK
    has_compute = command.compute or result == "time"
    if simulated.has_clock(runs):
        has_compute = result != "efficiency"
    if result in costs.PACES and not (has_network and has_compute):
        raise ConfigError(
            f"--panel: {result} is predicted from counted messages, so it needs "
            "--network and --compute, such as 10gbit and 0.05. The measured speed is "
            "the metric steps_per_s."
        )
    if result == effects.SPEEDUP and command.until is None:
        raise ConfigError(
            "--panel: a speed-up needs a target. Give --until a value, or `end`."
        )
    if axis in costs.AXES and axis not in known:
        raise ConfigError(
            f"--panel: must be AXIS or training:AXIS, with one of {', '.join(known)}; "
            f"got {quote(command.panel)}. `predicted` needs --network."
        )
    shown = ["predicted"] if axis in effects.OF_NETWORK else axes
    notes = [*unknown_links, *_undefined(settings, shown), *rounds.other_units(runs)]
    return Axes(axes, known, usual, links, notes, stated)


def _undefined(settings: Sequence[costs.Aligned], axes: Sequence[str]) -> list[str]:
    """Say whose costs on some axes have no meaning."""
    lacking = {
        setting.name: (setting.runs[0], axis)
        for setting in settings
        for axis in axes
        if costs.is_undefined(setting, axis)
    }
    if not lacking:
        return []
    why = totals.why_unknown(*next(iter(lacking.values())))
    return [f"Not counted for {'; '.join(lacking)}: {why}"]
