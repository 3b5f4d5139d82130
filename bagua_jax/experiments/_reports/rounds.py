"""Communication rounds: the steps of a run in which its workers communicate."""

import math
import re
from collections.abc import Iterable, Sequence
from typing import Any

from bagua_jax.experiments.config import names
from bagua_jax.experiments.runs._accounting import _timetable
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished


def are_steps(run: Finished) -> bool:
    """Return whether each recorded step of a run is a round, as of local epochs."""
    if run.settings.get("where") == FROM_FILE:
        return "rounds" in run.summary
    return bool(run.settings.get("local_epochs"))


def worded(text: str, runs: Iterable[Finished]) -> str:
    """Say rounds instead of steps in a label, if the runs record rounds."""
    kinds = {are_steps(run) for run in runs}
    new = r"round\1" if all(kinds) else r"step\1 or round\1"
    return re.sub(r"\b(?:optimizer )?step(s?)\b", new, text) if any(kinds) else text


def are_counted(runs: Sequence[Finished], by_config: bool = False) -> bool:
    """Return whether figures count rounds, because the config gave its length so."""
    is_asked = by_config or any(run.run and run.run.rounds for run in runs)
    return is_asked and not all(map(are_steps, runs)) and all(map(of_a_step, runs))


def of_a_step(run: Finished) -> float:
    """Return the share of a config's round that a step is; 0 if unknown."""
    if run.run and run.run.rounds:
        return run.run.rounds / run.run.steps
    return per_step(run, 0) or 0.0


def per_step(run: Finished, warmup_steps: int) -> float | None:
    """Return the mean rounds per step after the warm-up, or ``None`` if unknown."""
    if are_steps(run):
        return 1.0
    name = run.settings.get("algorithm.name")
    if not name or run.settings.get("where") in (FROM_FILE, "async"):
        return None
    if "rounds" in (table := run.summary.get(_timetable.KEY, {})):
        totals = _timetable.totals(table, table["rounds"])
        rest = (len(totals) - 1 - table["warmup_steps"]) % table["period"]
        if (end := len(totals) - 1 - rest) > warmup_steps:  # of the last whole period
            return float(totals[end] - totals[warmup_steps]) / (end - warmup_steps)
    if (total := run.summary.get("rounds")) is not None:
        return (total - warmup_steps) / max(1, run.summary["steps"] - warmup_steps)
    # The rest is for runs whose summary has no rounds, as before version 0.7.
    if not names.is_own(name):
        return _by_arguments(run)
    period = run.settings.get("algorithm.local_steps")
    return _by_collectives(run) or (1 / period if period else None)


def _by_arguments(run: Finished) -> float | None:
    def argument(name: str) -> Any:
        return run.settings.get(f"algorithm.{name}")

    period = argument("local_steps") or 1
    match argument("name"):
        case "scaffnew" if argument("probability"):
            return argument("probability") / period
        case "streaming_diloco":
            return min(1, argument("fragments") / period)
        case "hierarchical_averaging":
            at = "algorithm.periods."
            keys = (key for key in run.settings if key.startswith(at))
            return _of_nested([int(key.removeprefix(at)) for key in keys])
        case "des_loc":
            moments = filter(None, map(argument, ("mu_steps", "nu_steps")))
            return _of_nested([period, *moments])
        case "zero_one_adam":  # its period grows
            return None
    return 1 / period


def _of_nested(periods: list[int]) -> float | None:
    """Return the share of steps that end a period, if the shortest divides all."""
    return None if any(x % min(periods) for x in periods) else 1 / min(periods)


def _by_collectives(run: Finished) -> float | None:
    """Read how often the collectives run. The records omit which run together."""
    shares = [x["weight"] for x in (run.summary["wire"] or {}).get("collectives", ())]
    if max(shares, default=0) >= 1 or math.isclose(sum({*shares}), 1):
        return 1.0
    return shares[0] if len(shares) == 1 else None
