"""Predict the time of a step, and how much of its communication is exposed."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from bagua_jax._internal.text.columns import columns
from bagua_jax.planning._kernels import COLLECTIVES, kernels
from bagua_jax.planning._pricing import priced
from bagua_jax.planning.clusters import GPUS
from bagua_jax.planning.compiling import Compiled, Constants
from bagua_jax.planning.schedule import Computation, Instruction, Schedule
from bagua_jax.wire import scoped_shares, scoped_trips

__all__ = ["Covered", "ScheduledCollective", "Timeline", "timeline"]


class Covered(NamedTuple):
    """An instruction that runs between the start and the end of a collective."""

    name: str
    path: str
    us: float


class ScheduledCollective(NamedTuple):
    """One collective in the predicted schedule.

    Attributes:
        kind: HLO opcode, without ``-start``.
        path: op_name metadata.
        name: name of the instruction that starts it.
        start: microseconds from the start of its computation.
        end: when its result is available.
        latency: microseconds that it takes by the model.
        wait: microseconds between start and end in which nothing else runs.
        weight: executions per step: loop trips x branch shares.
        covered: the instructions that run between start and end, in order.
    """

    kind: str
    path: str
    name: str
    start: float
    end: float
    latency: float
    wait: float
    weight: float
    covered: tuple[Covered, ...]

    @property
    def hidden(self) -> float:
        """Share of its latency that overlaps with other instructions, in [0, 1]."""
        return 1 - min(self.wait / self.latency, 1.0) if self.latency else 1.0


class Timeline(NamedTuple):
    """The predicted times of one step by XLA's cost model, in microseconds.

    Attributes:
        end: length of the step.
        busy: time in which instructions run, including starts and ends of collectives.
        exposed: time in which the device only waits for collectives.
        library_calls: number of calls of cuDNN and other libraries. The model assumes
            10 us for each, or the time of its memory traffic or its FLOPs if longer.
        collectives: the collectives in order. A collective in a loop or branch is
            listed once, with its weight.
        constants: the constants of the link model; ``None`` for XLA's defaults.
        cluster: description of the cluster.
        sorts: number of sorts. Each is priced as one pass over its arrays, which is a
            lower bound.
    """

    end: float
    busy: float
    exposed: float
    library_calls: float
    collectives: tuple[ScheduledCollective, ...]
    constants: Constants | None
    cluster: str
    sorts: float = 0.0

    @property
    def launches(self) -> float:
        """The rest of the step: overhead of launching instructions, in the model."""
        return self.end - self.busy - self.exposed

    @property
    def hidden(self) -> float:
        """Share of all collectives' latency that overlaps with other instructions."""
        total = math.fsum(c.weight * c.latency for c in self.collectives)
        exposed = math.fsum(c.weight * min(c.wait, c.latency) for c in self.collectives)
        return 1 - exposed / total if total else 1.0

    def __str__(self) -> str:
        """Return a table of the collectives, the step's times, and the constants."""
        head = "kind weight start latency wait hidden overlaps path".split()
        rows: list[Sequence[str]] = [head]
        for c in self.collectives:
            times = (f"{t:,.1f}" for t in (c.start, c.latency, c.wait))
            weight, hidden = f"{c.weight:.4g}", f"{c.hidden:.0%}"
            covered = str(len(c.covered))
            rows.append((c.kind, weight, *times, hidden, covered, c.path))
        model = f"links: {self.constants}" if self.constants else "XLA's default links"
        if self.library_calls:
            model += (
                f"; {self.library_calls:.4g} library calls, at least 10 us for each"
            )
        if self.sorts:
            model += f"; {self.sorts:.4g} sorts, one pass assumed for each"
        return columns(rows, "<>>>>>><") + (
            f"\npredicted by XLA's cost model: {self.end:,.1f} us per step, of which "
            f"{self.exposed:,.1f} waiting for collectives, {self.busy:,.1f} in "
            f"instructions, {self.launches:,.1f} between them\n{self.cluster}; {model}"
        )


def timeline(
    compiled: Compiled,
    *,
    branch_shares: Mapping[str, Sequence[float]] | None = None,
    trip_counts: Mapping[str, int] | None = None,
) -> Timeline:
    r"""Predict a step's timeline from the schedule that XLA made for a GPU cluster.

    Let :math:`s` and :math:`e` be the start and end of an instruction in XLA's
    schedule. For a collective with start instruction a and end instruction b, the
    device waits for the time

    .. math:: (s_b - e_a) - \sum_{a < i < b} (e_i - s_i),

    and the step ends with the last instruction of the entry computation. A loop adds
    its body, times its trip count; a branch adds its computation, multiplied by its
    share of steps. XLA only schedules computations with collectives. For others the
    costs of the instructions are summed, at least a microsecond each, as XLA's
    scheduler does. If the branches of a conditional have no collectives and no known
    shares, the longest branch is used. A collective in flight across a loop or branch
    is timed as if the loop took no time.

    No kernel takes less time than its bytes need at the bandwidth of the GPU's memory,
    or less than a microsecond.
    A scatter costs its bytes and a sector of memory for each element, instead of XLA's
    pass over the whole target. No product is faster than the GPU's peak. One that XLA
    prices at over four times its least time gets half of the peak, as convolutions do.

    Args:
        compiled: a result of :func:`bagua_jax.planning.compile`, for a GPU cluster.
        branch_shares: as in :func:`bagua_jax.wire.count`.
        trip_counts: as in :func:`bagua_jax.wire.count`.

    Raises:
        ValueError: for TPU and A100, whose times XLA does not predict; if the program
            has no collectives; if the length of a loop is unknown; or if branches
            communicate and have no known shares.
    """
    return _timeline(compiled, branch_shares or {}, trip_counts or {}, None)


def assumed_timeline(compiled: Compiled) -> tuple[Timeline, tuple[str, ...]]:
    """Return a timeline and its assumptions, for :func:`bagua_jax.audit`.

    A loop of unknown length runs once, and of branches without shares the slowest.
    """
    assumed: list[str] = []
    line = _timeline(compiled, {}, {}, assumed)
    return line, tuple(assumed)


def _timeline(
    compiled: Compiled, shares: Mapping, trips: Mapping, assumed: list[str] | None
) -> Timeline:
    schedule = compiled.schedule
    if schedule is None or not schedule.computations:
        why = "it has no collectives"
        if schedule is None:
            why = "XLA predicts no times for TPU and A100"
        raise ValueError(
            "planning.timeline: the program must have a predicted schedule, but for "
            f"{compiled.cluster.text} it has none, because {why}."
        )
    found = {k.name: k for k in kernels(compiled.hlo, "all")} if compiled.hlo else {}
    chip = compiled.cluster.chip
    schedule = priced(schedule, found, GPUS[chip]["memory_bandwidth"], chip)
    sorts = {name for name, kernel in found.items() if "sort" in kernel.kind.lower()}
    parts = _TimeAccumulator(schedule, shares, trips, sorts, assumed)
    total = parts.total(schedule.computations[0].name)._asdict()
    return Timeline(
        **total, constants=compiled.constants, cluster=str(compiled.cluster)
    )


class _Times(NamedTuple):
    end: float
    busy: float
    exposed: float
    library_calls: float
    collectives: tuple[ScheduledCollective, ...]
    sorts: float = 0.0


def _weighted_sum(parts: Sequence[tuple[float, _Times]]) -> _Times:
    """Sum (factor, times) pairs."""
    return _Times(
        end=math.fsum(f * t.end for f, t in parts),
        busy=math.fsum(f * t.busy for f, t in parts),
        exposed=math.fsum(f * t.exposed for f, t in parts),
        library_calls=math.fsum(f * t.library_calls for f, t in parts),
        collectives=tuple(
            c._replace(weight=c.weight * f) for f, t in parts for c in t.collectives
        ),
        sorts=math.fsum(f * t.sorts for f, t in parts),
    )


class _TimeAccumulator:
    """Sums the times of computations, including loops and branches."""

    def __init__(
        self,
        schedule: Schedule,
        shares: Mapping,
        trips: Mapping,
        sorts: set,
        assumed: list[str] | None,
    ):
        self.assumed = assumed  # None if an unknown weight is an error
        self.computations = {c.name: c for c in schedule.computations}
        self.shares, self.trips, self.sorts = shares, trips, sorts

    def total(self, name: str) -> _Times:
        computation = self.computations[name]
        sorts = sum(i.name in self.sorts for i in computation.instructions)
        parts = [(1.0, _times_without_calls(computation)._replace(sorts=sorts))]
        for i in computation.instructions:
            called = [self.total(call) for call in i.calls]
            if i.opcode == "while":  # count only the body, not the loop condition
                parts.append((self._trip_count(i), called[0]))
            elif i.opcode == "conditional":
                parts += zip(self._branch_shares(i, called), called, strict=True)
            else:
                parts += [(1.0, times) for times in called]
        return _weighted_sum(parts)

    def _trip_count(self, i: Instruction) -> float:
        trips = i.trips or self.trips.get(i.path, self.trips.get(i.name))
        trips = scoped_trips(i.path) if trips is None else trips
        if trips is None and self.assumed is not None:
            self.assumed.append(f"the loop {i.path or i.name} runs once")
            return 1
        if trips is None:
            raise ValueError(
                f"planning.timeline: the trip count of the loop {i.name} ({i.path}) is "
                f"unknown. Pass trip_counts={{{i.path or i.name!r}: ...}}."
            )
        return trips

    def _branch_shares(self, i: Instruction, branches: list[_Times]) -> Sequence[float]:
        shares = self.shares.get(i.path, self.shares.get(i.name))
        if shares is None:
            shares = scoped_shares(i.path)
        ends = [branch.end for branch in branches]
        sends = any(branch.collectives for branch in branches)
        if shares is None and sends and self.assumed is not None:
            self.assumed.append(f"{i.path or i.name} takes its slowest branch")
        if shares is None and (not sends or self.assumed is not None):
            shares = [float(k == np.argmax(ends)) for k in range(len(ends))]
        if shares is None or len(shares) != len(ends):
            raise ValueError(
                f"planning.timeline: the branches of {i.name} ({i.path}) take "
                f"{', '.join(f'{end:,.1f}' for end in ends)} us, and it is unknown how "
                "often each is taken. Use bagua_jax.branches.switch(..., shares=...), "
                f"or pass branch_shares={{{i.path or i.name!r}: (...)}}."
            )
        return shares


def _times_without_calls(computation: Computation) -> _Times:
    """Return the times of a computation, without loops and branches that it calls."""
    order = computation.instructions
    calls = float(sum(i.opcode == "custom-call" for i in order))
    if not computation.scheduled:
        costs = [max(_FIXED_COST_US.get(i.opcode, -1), i.cost) for i in order]
        costs = [cost for cost in costs if cost >= 0]
        return _Times(sum(max(c, 1.0) for c in costs), sum(costs), 0.0, calls, ())
    position = {i.name: k for k, i in enumerate(order)}
    lengths = np.array([i.end - i.start for i in order])
    gaps = np.array([0.0] + [b.start - a.end for a, b in pairwise(order)])
    in_flight = np.zeros(len(order), bool)
    collectives = []
    for b, done in enumerate(order):
        if not done.opcode.endswith("-done") or not done.opcode.startswith(COLLECTIVES):
            continue
        a = position[done.operands[0]]
        start = order[a]
        window = done.start - start.end
        collectives.append(
            ScheduledCollective(
                kind=done.opcode.removesuffix("-done"),
                path=start.path,
                name=start.name,
                start=start.start,
                end=done.end,
                latency=start.cost if start.cost >= 0 else window,
                wait=max(window - float(lengths[a + 1 : b].sum()), 0.0),
                weight=1.0,
                covered=tuple(
                    Covered(i.name, i.path, i.end - i.start)
                    for i in order[a + 1 : b]
                    if i.end > i.start
                ),
            )
        )
        in_flight[a + 1 : b + 1] = True
    end = max((i.end for i in order), default=0.0)
    exposed = float(gaps[in_flight].clip(0).sum())
    return _Times(end, float(lengths.sum()), exposed, calls, tuple(collectives))


_FIXED_COST_US = {"copy": 0.0, "custom-call": 10.0}  # XLA reports no cost for these
