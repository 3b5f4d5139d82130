"""The simulated times of a run. ``_costs/clock`` makes them before training."""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import numpy as np

SECONDS = "clock/seconds"
"""The simulated time in a run's records and in its summary."""
CLOCK_METRICS = (
    SECONDS,
    "clock/staleness_mean",
    "clock/staleness_max",
    "clock/jobs",
    "clock/unused_jobs",
    "clock/unheard_workers",
)

_ROUNDING = 5e-10  # times are whole nanoseconds


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Timeline:
    """The T steps of a run. With a server they form R rounds of m jobs each.

    Attributes:
        seconds: [T + 1] the time of the model after 0, 1, 2, ... steps.
        period: the steps of a round; the model is evaluated only between rounds.
        who: [R, m] with a server, the workers whose jobs each update uses.
        started: [R] with a server, the jobs that have begun before each update.
        staleness: [R, m] the server's updates during each job. With ``wait: never``,
            [T, n] the exchanges since each worker has begun its batch.
        source: [R, m] if jobs can be late, the slot of the model that each began from.
        target: [R] likewise, the slot for the newest model; -1 if no job reads it.
        ends: [T, n] with ``wait: never``, whether each worker ends a batch in a step.
    """

    seconds: np.ndarray
    period: int = 1
    who: np.ndarray | None = None
    started: np.ndarray | None = None
    staleness: np.ndarray | None = None
    source: np.ndarray | None = None
    target: np.ndarray | None = None
    ends: np.ndarray | None = None

    @property
    def steps(self) -> int:
        """T."""
        return len(self.seconds) - 1

    def next_due(self, step: int, interval: float) -> int:
        """Return the next step whose model is the newest at a multiple of a time."""
        of_rounds = self.seconds[:: self.period]
        end = of_rounds[step // self.period + 1]
        due = math.ceil((end - _ROUNDING) / interval) * interval
        rounds = of_rounds.searchsorted(max(end, due + _ROUNDING), "right") - 1
        return int(rounds) * self.period
