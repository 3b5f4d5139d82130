"""The ``timetable`` of a summary: what each step of a run has cost.

A run has one if its steps differ in their costs. Its keys are:

- ``order``: the kind of each step, as :func:`packed` writes it.
- ``warmup_steps`` and ``period``: after so many steps, costs repeat with this period;
  it is 1 if they do not repeat.
- ``is_stepwise``: true if the scored model changes only at exchanges. The cost of an
  exchange then counts in its step, and is not spread over its round.
- ``rounds``, ``bytes``, ``uplink_bytes``, ``downlink_bytes``: a worker's costs in a
  step of each kind, if they are known.
- ``gradients``: those on a batch and on all samples in a step of each kind, if kinds
  differ in them and do not repeat.
- ``collectives``: for each kind, pairs of a place in the summary's list of collectives
  and how often that one runs.
"""

import base64
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

KEY = "timetable"


def packed(order: np.ndarray) -> str:
    """Write the kinds of many steps as a short text."""
    return base64.b64encode(zlib.compress(order.astype("<u4").tobytes())).decode()


def order_of(table: Mapping[str, Any]) -> np.ndarray:
    """Return the kind of each step.

    >>> order_of({"order": packed(np.array([0, 0, 1]))}).tolist()
    [0, 0, 1]
    """
    return np.frombuffer(zlib.decompress(base64.b64decode(table["order"])), "<u4")


def totals(table: Mapping[str, Any], costs: Sequence[float]) -> np.ndarray:
    """Add up the costs of kinds over 0, 1, 2, ... steps, evenly inside whole periods.

    >>> order = packed(np.array([0, 1, 0, 1, 0]))
    >>> totals({"order": order, "warmup_steps": 0, "period": 2}, [0, 8]).tolist()
    [0.0, 4.0, 8.0, 12.0, 16.0, 16.0]
    >>> totals({"order": order, "is_stepwise": True, "warmup_steps": 0, "period": 2},
    ...        [0, 8])
    array([ 0.,  0.,  8.,  8., 16., 16.])
    """
    exact = np.r_[0, np.cumsum(np.take(costs, order_of(table)), dtype=float)]
    ends = np.arange(table["warmup_steps"], len(exact), table["period"])
    if len(ends) > 1 and not table.get("is_stepwise"):
        inside = np.arange(ends[0], ends[-1])
        exact[inside] = np.interp(inside, ends, exact[ends])
    return exact


def steps_after_last_exchange(summary: Mapping[str, Any]) -> int:
    """Count a run's last steps that reached no exchange; 0 if that is unknown."""
    if not (rounds := by_kind(summary, "rounds")):
        return 0
    order = order_of(summary[KEY])[: summary["steps"]]
    exchanges = np.flatnonzero(np.take(rounds, order))
    return len(order) - (1 + int(exchanges[-1]) if len(exchanges) else 0)


def totals_in(summary: Mapping[str, Any], costs: Sequence[float]) -> np.ndarray | None:
    """Return :func:`totals` for a summary's timetable; ``None`` without costs."""
    return totals(summary[KEY], costs) if costs else None


def by_kind(summary: Mapping[str, Any], cost: str) -> list[float]:
    """Return a stored cost of each kind of step; empty if the summary has none."""
    return summary.get(KEY, {}).get(cost, [])


def gradients(summary: Mapping[str, Any]) -> np.ndarray | None:
    """Return the gradients of each step, [steps, 2], if the summary has them."""
    of_kinds = summary.get(KEY, {}).get("gradients")
    return np.array(of_kinds)[order_of(summary[KEY])] if of_kinds else None


def records(summary: Mapping[str, Any]) -> list[list[dict[str, Any]]]:
    """Return the records of the collectives that each kind of step runs."""
    return [
        [summary["wire"]["collectives"][k] | {"weight": weight} for k, weight in kind]
        for kind in summary.get(KEY, {}).get("collectives", ())
    ]


def scaled(table: Mapping[str, Any], factor: float) -> dict[str, Any]:
    """Multiply the bytes of all kinds of steps."""
    return {
        name: [factor * x for x in value] if name.endswith("bytes") else value
        for name, value in table.items()
    }
