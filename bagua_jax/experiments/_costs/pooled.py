"""Pooled training sends nothing.

A run of one worker has the uplink and the downlink that its algorithm would send to a
server, because papers on compression plot one worker against bits. Next to methods
with several workers it is a centralized baseline, which has all data and no server.
"""

from collections.abc import Iterable
from typing import Any, Protocol, Self

from bagua_jax.experiments._costs import timetable
from bagua_jax.experiments._costs.finished_run import PHASES, Stored


class _Labelled(Stored, Protocol):
    @property
    def label(self) -> str: ...
    def _replace(self, *, summary: dict[str, Any]) -> Self: ...


def without_links[Run: _Labelled](runs: Iterable[Run]) -> list[Run]:
    """Set the links of each centralized baseline among some runs to 0.

    It is a label whose runs all have one worker, if another label has several.
    """
    runs = [*runs]
    spread = {run.label for run in runs if run.run and run.run.workers > 1}
    return [
        run._replace(summary=_silent(run.summary))
        if run.run and spread and run.label not in spread
        else run
        for run in runs
    ]


def _silent(summary: dict[str, Any]) -> dict[str, Any]:
    links = "uplink", "downlink"
    silent: dict[str, Any] = {
        f"{phase}{link}_bytes_per_worker": 0.0 for phase in PHASES for link in links
    }
    if table := summary.get(timetable.KEY):
        silent[timetable.KEY] = timetable.scaled(table, 0)
    return summary | silent | {"link_parts": {}}
