"""Say where a cost comes from, if it is not a count of what the run has sent."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.time_and_bytes import costs, traffic
from bagua_jax.experiments.runs.finished import Finished

_TIMES = "predicted", *costs.PACES
_MAX_LABELS = 30  # characters on an axis


class _Origin(NamedTuple):
    on_axis: str
    in_note: str


_RECORDED = _Origin("recorded", "recorded by the method")
_WITH_UNUSED = _Origin(
    "partly recorded", "recorded by the method; an unused job counts as a mean used one"
)
_EXPECTED = _Origin(
    "expected", "expected from the stated shares of branches, not counted"
)
_OF_PROGRAM = _Origin(
    "full messages", "from the program's full messages, not from recorded bytes"
)


def notes(runs: Sequence[Finished], shown: Iterable[str]) -> list[str]:
    """Return the footnotes of a table; ``shown`` are names of axes or paces."""
    parts = dict.fromkeys(part for cost in shown for part in cost.split("+"))
    alike: dict[tuple[_Origin, str], dict[str, None]] = {}
    for cost in parts:
        for key in _labels(runs, cost).items():
            alike.setdefault(key, {})["time" if cost in _TIMES else cost] = None
    return [
        f"{', '.join(names)} of {labels}: {origin.in_note}."
        for (origin, labels), names in alike.items()
    ]


def on_axis(runs: Sequence[Finished], cost: str) -> str:
    """Return further lines for the label of an axis; empty if all is counted."""
    by_origin = _labels(runs, cost)
    if "+" in cost:  # "recorded" says enough of a sum
        by_origin.pop(_OF_PROGRAM, None)
    return "".join(
        f"\n({origin.on_axis} for {labels if len(labels) <= _MAX_LABELS else 'some'})"
        for origin, labels in by_origin.items()
    )


def _labels(runs: Sequence[Finished], cost: str) -> dict[_Origin, str]:
    labels: dict[_Origin, dict[str, None]] = {}
    for run in runs:
        for origin in filter(None, (_origin(run, part) for part in cost.split("+"))):
            labels.setdefault(origin, {})[run.label] = None
    return {origin: ", ".join(named) for origin, named in labels.items()}


def _origin(run: Finished, cost: str) -> _Origin | None:
    if cost in _TIMES:
        if run.run and run.run.step_seconds is not None and not run.run.link:
            return None  # on this clock, messages take no time
        if totals.origin(run, totals.SIMULATED):
            return _EXPECTED
        cost = "bytes"
    origin = totals.origin(run, cost)
    if origin == totals.EXPECTED:
        return _EXPECTED
    if origin:
        return _WITH_UNUSED if cost == "downlink" and run.run._buffer else _RECORDED
    is_traffic = cost in ("bytes", *traffic.LINKS)
    if is_traffic and totals.records_links(run) and totals.of(run, cost):
        return _OF_PROGRAM
    return None
