"""Predict the communication time of a compiled program, and of a training step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np

from bagua_jax._internal.arguments import require
from bagua_jax._internal.text.columns import columns
from bagua_jax.network.base import Network
from bagua_jax.network.collectives import FORMULAE, Cost, checked_placement

if TYPE_CHECKING:
    from bagua_jax.wire import WireCount
    from bagua_jax.wire.base import Groups

__all__ = ["CollectiveTime", "CommunicationTime", "communication_time", "step_time"]


class CollectiveTime(NamedTuple):
    """The predicted time of one collective operation in a program."""

    kind: str
    path: str
    operand_bytes: int
    weight: float  # executions per run of the program
    cost: Cost  # per execution


class CommunicationTime(NamedTuple):
    """The predicted time of all collectives in a program."""

    collectives: tuple[CollectiveTime, ...]
    network: str  # describes the network that was assumed

    @property
    def latency(self) -> float:
        """Seconds per run of the program that do not depend on message sizes."""
        return math.fsum(c.weight * c.cost.latency for c in self.collectives)

    @property
    def transfer(self) -> float:
        """Seconds per run of the program that depend on message sizes."""
        return math.fsum(c.weight * c.cost.transfer for c in self.collectives)

    @property
    def seconds(self) -> float:
        """Seconds per run, if collectives overlap neither each other nor compute."""
        return self.latency + self.transfer

    def __str__(self) -> str:
        """Return a table of the collectives, the total, and the network's constants."""
        head = ("kind", "bytes", "weight", "latency us", "transfer us", "path")
        rows: list[tuple[str, ...]] = [head]
        for c in self.collectives:
            size, weight = f"{c.operand_bytes:,}", f"{c.weight:.10g}"
            parts = (f"{1e6 * part:,.1f}" for part in c.cost)
            rows.append((c.kind, size, weight, *parts, c.path))
        return columns(rows, "<>>>><") + (
            f"\npredicted: {1e3 * self.seconds:,.4g} ms"
            f" ({1e3 * self.latency:,.4g} ms latency)\n{self.network}"
        )


def communication_time(
    count: WireCount,
    network: Network,
    *,
    placement: Sequence[int] | None = None,
    algorithm: Literal["auto", "ring", "tree"] = "auto",
) -> CommunicationTime:
    """Predict how long the collectives of a compiled program take on a network.

    Each collective of :func:`bagua_jax.wire.count` takes the time of the formula for
    its kind, with all its groups at once, multiplied by its number of executions. No
    overlap is assumed; use :func:`step_time` for that.

    Args:
        count: the program's collectives.
        network: the network on which it would run.
        placement: the network device of each device of the mesh, such as
            ``embed(...).device_of``; by default mesh device i is network device i.
        algorithm: as for :func:`all_reduce`.

    Returns:
        The prediction for each collective, and the network's constants.

    Raises:
        ValueError: if placement does not fit the program or the network, or if there is
            no formula for a kind of collective.

    Example:
        >>> from bagua_jax import network, wire
        >>> text = '''HloModule step, replica_count=4
        ... ENTRY %main (x: f32[250000]) -> f32[250000] {
        ...   %x = f32[250000]{0} parameter(0)
        ...   ROOT %sum = f32[250000]{0} all-reduce(%x), replica_groups={{0,1,2,3}}
        ... }'''
        >>> print(communication_time(wire.count(text), network.preset("10gbit", 2, 2)))
        kind            bytes  weight  latency us  transfer us  path
        all-reduce  1,000,000       1       254.4      1,274.6
        predicted: 1.529 ms (0.2544 ms latency)
        10gbit: 4 devices on 2 nodes of 1 port; constants stated, not measured
          inside a node: 3 us, 2,966 Gbit/s of payload
          between nodes: 20 us, 9.415 Gbit/s of payload
          collectives: as NCCL runs them
    """
    named = [d for c in count.collectives for group in c.groups for d in group]
    needed = max(named, default=-1) + 1
    workers = needed if placement is None else max(needed, len(placement))
    device = checked_placement(network, placement, workers, "communication_time")
    parts = []
    for c in count.collectives:
        rule = f"communication_time: kind must be one of {sorted(FORMULAE)}"
        require(c.kind in FORMULAE, rule, c.kind)
        options = {"algorithm": algorithm} if c.kind == "all-reduce" else {}
        if c.kind in ("all-reduce", "reduce-scatter"):
            options["dtype"] = c.dtype
        costs = [
            FORMULAE[c.kind](
                network, c.operand_bytes, device[np.array(same_size)], **options
            )
            for same_size in _group_by_size(c.groups)
        ]
        cost = max(costs, key=lambda cost: cost.seconds, default=Cost(0.0, 0.0))
        part = CollectiveTime(c.kind, c.path, c.operand_bytes, c.weight, cost)
        parts.append(part)
    return CommunicationTime(tuple(parts), str(network))


def _group_by_size(groups: Groups) -> list[list[tuple[int, ...]]]:
    """Collect groups of equal size, which one formula handles together."""
    found: dict[int, list[tuple[int, ...]]] = {}
    for group in groups:
        found.setdefault(len(group), []).append(group)
    return [*found.values()]


def step_time(
    compute: float,
    transfer: float,
    *,
    latency: float = 0.0,
    host: float = 0.0,
    overlap: Literal["none", "transfer", "all"],
) -> float:
    """Predict the time of a step from its parts and a rule of overlap.

    - ``"none"``: compute + host + latency + transfer. Nothing overlaps.
    - ``"transfer"``: max(transfer, compute + host + latency). Transfer overlaps with
      all other parts.
    - ``"all"``: max(compute, host + latency + transfer). All communication overlaps
      with compute.

    You must know which rule your system follows; it cannot be derived from the network.

    Args:
        compute: seconds of the step without communication.
        transfer: seconds of sending bytes.
        latency: seconds of latency.
        host: seconds of copies and codecs.
        overlap: the rule.

    Raises:
        ValueError: if seconds are negative, or the rule is unknown.

    Example:
        >>> step_time(0.1, 0.3, latency=0.05, overlap="transfer")
        0.3
    """
    parts = compute, transfer, latency, host
    require(min(parts) >= 0, "step_time: seconds must be at least 0", parts)
    rules = {
        "none": compute + host + latency + transfer,
        "transfer": max(transfer, compute + host + latency),
        "all": max(compute, host + latency + transfer),
    }
    rule = f"step_time: overlap must be one of {', '.join(map(repr, rules))}"
    require(overlap in rules, rule, overlap)
    return rules[overlap]
