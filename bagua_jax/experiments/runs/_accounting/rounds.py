"""The communication rounds of a finished run."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from bagua_jax.experiments.config import names
from bagua_jax.experiments.runs._accounting import _origins, _timetable
from bagua_jax.experiments.runs._accounting.base import FROM_FILE, Stored, Total


def are_steps(run: Stored) -> bool:
    """Return whether each recorded step of a run is a round, as of local epochs."""
    if run.settings.get("where") == FROM_FILE:
        return "rounds" in run.summary
    return bool(run.settings.get("local_epochs"))


def total(run: Stored, warmup_steps: int) -> Total | None:
    """Add up the rounds of a run; ``None`` if they are unknown."""
    if are_steps(run):
        return Total(1.0, 1, warmup_steps)
    if (talks := of_recorded(run.summary)) is not None:
        return Total(float(talks.mean()), exact=np.r_[0.0, talks.cumsum()])
    if (share := per_step(run, warmup_steps)) is None:
        return None
    exact = _timetable.totals_in(run.summary, _timetable.by_kind(run.summary, "rounds"))
    return Total(share, 1, warmup_steps, exact)


def of_recorded(summary: Mapping[str, Any]) -> np.ndarray | None:
    """Return whether each step had traffic, [steps], if a method has recorded bytes.

    Each such step is one round. The result is ``None`` if the rounds that were counted
    in the program are certain, and the records agree with them.
    """
    recorded = summary.get(_origins.STEPS)
    if not recorded:
        return None
    origins = summary[_origins.KEY]
    talks = np.any([_origins.unpacked(text) > 0 for text in recorded.values()], 0)
    for link in {"uplink", "downlink"} - recorded.keys():
        talks |= bool(summary[f"{link}_bytes_per_worker"] and link not in origins)
    may_talk = np.ones_like(talks)
    if rounds := _timetable.by_kind(summary, "rounds"):
        order = _timetable.order_of(summary[_timetable.KEY])
        may_talk = np.take(rounds, order[: len(talks)]) > 0
    is_certain = summary["rounds"] is not None and "rounds" not in origins
    return None if is_certain and talks[may_talk].all() else talks & may_talk


def per_step(run: Stored, warmup_steps: int) -> float | None:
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


def _by_arguments(run: Stored) -> float | None:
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


def _by_collectives(run: Stored) -> float | None:
    """Read how often the collectives run. The records omit which run together."""
    shares = [x["weight"] for x in (run.summary["wire"] or {}).get("collectives", ())]
    if max(shares, default=0) >= 1 or math.isclose(sum({*shares}), 1):
        return 1.0
    return shares[0] if len(shares) == 1 else None
