"""Replace the counted links of a run by those that its method has recorded."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._costs import origins, timetable
from bagua_jax.experiments._step import reports
from bagua_jax.experiments._store import series

PART = "recorded by the method"


def links_in(lines: series.Records) -> dict[str, np.ndarray]:
    """Return the bytes [steps] of each recorded link, as means over the cohorts."""
    return {
        link: np.array([line.get(name, 0.0) for line in lines if line["step"]])
        for name, link in reports.LINKS.items()
        if name in series.names(lines)
    }


def applied(
    counted: Mapping[str, Any],
    recorded: Mapping[str, np.ndarray],
    run: Run,
    period: int = 1,
    state_bytes: float = 0,
) -> dict[str, Any]:
    """Put recorded links into the facts of a summary.

    Args:
        counted: the links and the timetable, as means over all clients.
        recorded: the result of :func:`links_in`.
        run: the run.
        period: the steps of a server's round.
        state_bytes: the model's state, which a server moves in each round. It is added,
            because the method does not see it.
    """
    facts = dict(counted)
    for link, of_method in recorded.items():
        sizes = (of_method + state_bytes / period) * run.taking / run.workers
        for phase in "", "warmup_":
            facts[f"{phase}{link}_bytes_per_worker"] = float(sizes.mean())
        parts = {PART: float(of_method.mean()) * period}
        if state_bytes:
            parts["the model's state"] = state_bytes
        for key, value in (
            ("link_parts", parts),
            (origins.KEY, origins.RECORDED),
            (origins.STEPS, origins.packed(sizes)),
        ):
            facts[key] = facts.get(key, {}) | {link: value}
        if table := facts.get(timetable.KEY):
            kept = {name: x for name, x in table.items() if name != f"{link}_bytes"}
            facts[timetable.KEY] = kept
    return facts
