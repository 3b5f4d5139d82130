"""When reports speak of rounds, and not of steps."""

import re
from collections.abc import Iterable, Sequence

from bagua_jax.experiments._config.waiting import NEVER
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._costs.communication_rounds import are_steps
from bagua_jax.experiments._costs.finished_run import STEP_UNIT
from bagua_jax.experiments._store.folders import OWN_MODELS
from bagua_jax.experiments.runs.finished import Finished


def worded(text: str, runs: Iterable[Finished]) -> str:
    """Say rounds instead of steps in a label, if the runs record rounds."""
    runs = [*runs]
    if unit := shared_unit(runs):
        return re.sub(r"\b(optimizer )?steps\b", unit, text)
    if any(ticks := [run.run and run.run.algorithm._wait == NEVER for run in runs]):
        name = "ticks of the clock" if all(ticks) else "steps or ticks"
        text = text.replace("optimizer steps", name)
    kinds = {are_steps(run) for run in runs}
    new = r"round\1" if all(kinds) else r"step\1 or round\1"
    return re.sub(r"\b(?:optimizer )?step(s?)\b", new, text) if any(kinds) else text


def shared_unit(runs: Iterable[Finished]) -> str:
    """Name what the runs count in place of steps, if all are such curves and agree."""
    units = {run.summary.get(STEP_UNIT, "") for run in runs}
    return units.pop() if len(units) == 1 else ""


def has_steps(run: Finished, among: Iterable[Finished]) -> bool:
    """Return whether a run belongs on the axis of steps of some runs."""
    return STEP_UNIT not in run.summary or bool(shared_unit(among))


def other_units(runs: Sequence[Finished]) -> list[str]:
    """Say which curves have no steps, and how to compare them."""
    labels: dict[str, dict[str, None]] = {}
    for run in (x for x in runs if not has_steps(x, runs)):
        labels.setdefault(run.summary[STEP_UNIT], {})[run.label] = None
    return [
        f"{', '.join(names)}: counts {unit}, and has no steps. "
        + (
            f"`compare --against {unit}` shows this cost."
            if unit in totals.COUNTED
            else "Give the file a column `step` or `epoch`."
        )
        for unit, names in labels.items()
    ]


def are_counted(runs: Sequence[Finished], by_config: bool = False) -> bool:
    """Return whether figures count rounds, because the config gave its length so."""
    is_asked = by_config or any(run.run and run.run.rounds for run in runs)
    return is_asked and not all(map(are_steps, runs)) and all(map(_has_any, runs))


def _has_any(run: Finished) -> bool:
    return bool(totals.at_end(run, "rounds"))


def other_than_asked(runs: Iterable[Finished], asked: int | None = None) -> list[str]:
    """Name the runs whose counted rounds are not the ``rounds`` of their config.

    ``asked`` are those of the runs whose length was converted into steps.
    """
    lines = {}
    for run in runs:
        stated = run.run.rounds or asked
        count = totals.at_end(run, "rounds")
        if count == 0 and OWN_MODELS in run.summary:  # it is meant to train alone
            continue
        if stated and count is not None and not run.summary["diverged"]:
            if abs(count - stated) >= 1:
                line = f"{run.label} took {count:g} rounds, not {stated}"
                lines[line] = None
    why = (
        "`rounds` sets only the steps. Each step of a warm-up is a round too, and some "
        "methods have two in a step, skip some, or toss a coin."
    )
    return [f"{'; '.join(lines)}. {why}"] if lines else []
