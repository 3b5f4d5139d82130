"""What a clock adds to the summary of a run."""

from typing import Any

import numpy as np

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._config.timeline import CLOCK_METRICS
from bagua_jax.experiments._costs import origins, timetable


def added(run: Run, summary: dict[str, Any]) -> dict[str, Any]:
    """Add the clock's metrics, and correct costs that do not follow from the steps."""
    if (timeline := run._timeline) is None:
        return summary
    steps = max(1, summary["steps"])
    rounds = -(-steps // timeline.period)
    used = started = rounds * run.taking
    heard = run.workers
    late = np.zeros(1) if timeline.staleness is None else timeline.staleness[:rounds]
    if timeline.who is not None and timeline.started is not None:
        started = int(timeline.started[rounds - 1])
        heard = len(np.unique(timeline.who[:rounds]))
        if started > used and summary["downlink_bytes_per_worker"] and summary["steps"]:
            factors = np.diff(timeline.started, prepend=0) / run.taking
            summary = _with_more_downloads(
                summary, factors.repeat(timeline.period)[:steps]
            )
    elif timeline.ends is not None:
        ends = timeline.ends[:steps]
        late = late[ends]
        used = int(ends.sum())
        started = used + int((~ends[-1]).sum())
        heard = int(ends.any(0).sum())
        summary = summary | {"epochs": summary["epochs"] * float(ends.mean())}
    numbers = (
        float(timeline.seconds[summary["steps"]]),
        float(late.sum() / max(1, late.size)),
        int(late.max(initial=0)),
        started,
        started - used,
        run.workers - heard,
    )
    return summary | dict(zip(CLOCK_METRICS, numbers, strict=True))


def _with_more_downloads(
    summary: dict[str, Any], factors: np.ndarray
) -> dict[str, Any]:
    """Count a model for each job that begins; ``factors`` [steps] are per used job."""
    factor = float(factors.mean())
    more = {
        name: size * factor
        for name, size in summary.items()
        if name.endswith("downlink_bytes_per_worker") and size
    }
    if sizes := summary.get(timetable.KEY, {}).get("downlink_bytes"):
        of_kinds = {"downlink_bytes": [size * factor for size in sizes]}
        more[timetable.KEY] = summary[timetable.KEY] | of_kinds
    return summary | more | {origins.OF_CLOCK: {"downlink": origins.packed(factors)}}
