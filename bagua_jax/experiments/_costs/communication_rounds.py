"""The communication rounds of a finished run."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from bagua_jax._internal.old_versions.runs import documents
from bagua_jax.experiments._costs import origins as _origins
from bagua_jax.experiments._costs import timetable
from bagua_jax.experiments._costs.finished_run import FROM_FILE, Stored, Total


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
    exact = timetable.totals_in(run.summary, timetable.by_kind(run.summary, "rounds"))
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
    if rounds := timetable.by_kind(summary, "rounds"):
        order = timetable.order_of(summary[timetable.KEY])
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
    if "rounds" in (table := run.summary.get(timetable.KEY, {})):
        totals = timetable.totals(table, table["rounds"])
        rest = (len(totals) - 1 - table["warmup_steps"]) % table["period"]
        if (end := len(totals) - 1 - rest) > warmup_steps:  # of the last whole period
            return float(totals[end] - totals[warmup_steps]) / (end - warmup_steps)
    if (total := run.summary.get("rounds")) is not None:
        return (total - warmup_steps) / max(1, run.summary["steps"] - warmup_steps)
    return documents.rounds_per_step(run.summary, run.settings)
