"""Count and tabulate the bytes that collectives send, inside and between nodes."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from bagua_jax._internal.text.columns import columns, show

__all__ = [
    "PAIRWISE",
    "RING",
    "Collective",
    "Groups",
    "WireCount",
    "collective",
    "num_bytes",
]

Groups = tuple[tuple[int, ...], ...]
Arrays = Sequence[tuple[str, int]]
Nodes = Sequence[int] | np.ndarray


class Collective(NamedTuple):
    """One collective operation of a program."""

    kind: str  # HLO opcode, without "-start"
    dtype: str  # the dtype that is sent; "u8+f32" if operands differ
    operands: int  # number of operands
    operand_bytes: int  # per worker, summed over the operands
    group_size: int  # workers in the largest group; for a permute, all devices
    bytes_sent: float  # per worker and execution; the mean if groups differ
    weight: float  # executions per run of the program: loop trips x branch shares
    asynchronous: bool
    path: str  # op_name metadata: scopes and primitive in the source
    name: str  # name of the HLO instruction
    groups: Groups  # device positions in the mesh; for a permute, (source, target)
    arrays: tuple[tuple[str, int], ...] = ()  # dtype and elements of each operand

    @property
    def messages(self) -> float:
        """Messages per run: the executions, or 0 if nothing is sent."""
        return self.weight if self.bytes_sent > 0 else 0.0

    def bytes_between(self, nodes: Nodes) -> float:
        """Return the bytes per run that are sent to other nodes."""
        if not self.bytes_sent:
            return 0.0
        return (
            self.weight
            * self.bytes_sent
            * _share_between_nodes(self, _checked_nodes(self, nodes))
        )


RING: Mapping[str, Callable[[int, int], float]] = {
    # bytes that each of n workers sends, for S operand bytes
    "all-reduce": lambda S, n: 2 * S * (n - 1) / n,
    "all-gather": lambda S, n: S * (n - 1.0),
    "reduce-scatter": lambda S, n: S * (n - 1) / n,
    "all-to-all": lambda S, n: S * (n - 1) / n,
    "ragged-all-to-all": lambda S, n: S * (n - 1) / n,
    "collective-broadcast": lambda S, n: S * (n - 1) / n,  # last worker sends none
}
PAIRWISE = ("collective-permute", "send")


def collective(
    kind: str, arrays: Arrays, groups: Groups, devices: int, path: str, name: str
) -> Collective:
    """Describe a collective, and compute the bytes that one execution sends.

    Args:
        kind: one of ``RING`` or ``PAIRWISE``.
        arrays: dtype and elements of each operand of one worker.
        groups: groups of devices; for a permute, pairs (source, target).
        devices: number of devices that run the program.
        path: the enclosing JAX name scopes and the primitive, joined by ``/``.
        name: name of the instruction.
    """
    size = sum(num_bytes(dtype, elements) for dtype, elements in arrays)
    if kind in PAIRWISE:
        n = devices
        sent = size * sum(source != target for source, target in groups) / n
    else:
        n = max(map(len, groups))
        sent = math.fsum(len(g) * RING[kind](size, len(g)) for g in groups)
        sent /= sum(map(len, groups))
    dtype = "+".join(dict.fromkeys(dtype for dtype, _ in arrays))
    return Collective(
        kind=kind,
        dtype=dtype,
        operands=len(arrays),
        operand_bytes=size,
        group_size=n,
        bytes_sent=sent,
        weight=1.0,
        asynchronous=False,
        path=path,
        name=name,
        groups=groups,
        arrays=tuple(arrays),
    )


def num_bytes(dtype: str, elements: int) -> int:
    """Return the bytes of an array; dtypes narrower than a byte are packed.

    >>> num_bytes("bf16", 3), num_bytes("s4", 3), num_bytes("pred", 3)
    (6, 2, 3)
    """
    bits = re.fullmatch(
        r"pred|(?:bf|[fsuc])(1|2|4|8|16|32|64|128)(e\d+m\d+\w*)?", dtype
    )
    if not bits:
        raise ValueError(f"wire: the size of dtype {dtype!r} is unknown.")
    return math.ceil(elements * int(bits[1] or 8) / 8)


class WireCount(NamedTuple):
    """All collectives in one run of a program."""

    collectives: tuple[Collective, ...]

    @property
    def bytes_per_worker(self) -> float:
        """Bytes that one worker sends, with the weights of loops and branches."""
        return math.fsum(c.weight * c.bytes_sent for c in self.collectives)

    @property
    def messages_per_worker(self) -> float:
        """Number of collectives that a worker runs, except those that send nothing."""
        return math.fsum(c.messages for c in self.collectives)

    def records(self) -> list[dict[str, Any]]:
        """Return the collectives as JSON for :meth:`from_records`.

        The records have all that a prediction of time needs: kinds, sizes, groups and
        executions. Names and source paths are left out.
        """
        return [
            {
                "kind": c.kind,
                "arrays": [list(array) for array in c.arrays],
                "groups": [list(group) for group in c.groups],
                "devices": c.group_size,
                "weight": c.weight,
            }
            for c in self.collectives
        ]

    @classmethod
    def from_records(cls, records: Iterable[Mapping[str, Any]]) -> WireCount:
        """Make a count from the records of :meth:`records`.

        Example:
            >>> from bagua_jax import wire
            >>> text = '''HloModule step, replica_count=4
            ... ENTRY %main (x: f32[100]) -> f32[100] {
            ...   %x = f32[100]{0} parameter(0)
            ...   ROOT %sum = f32[100]{0} all-reduce(%x), replica_groups={{0,1,2,3}}
            ... }'''
            >>> counted = wire.count(text)
            >>> wire.WireCount.from_records(counted.records()).bytes_per_worker
            600.0
        """
        return cls(
            tuple(
                collective(
                    record["kind"],
                    [(dtype, elements) for dtype, elements in record["arrays"]],
                    tuple(tuple(group) for group in record["groups"]),
                    record["devices"],
                    path="",
                    name="",
                )._replace(weight=record["weight"])
                for record in records
            )
        )

    def by_kind(self) -> dict[str, tuple[float, float]]:
        """Return messages and bytes per worker for each kind of collective."""
        parts: dict[str, tuple[Collective, ...]] = {}
        for c in self.collectives:
            parts[c.kind] = (*parts.get(c.kind, ()), c)
        return {
            kind: (
                WireCount(part).messages_per_worker,
                WireCount(part).bytes_per_worker,
            )
            for kind, part in parts.items()
        }

    def bytes_between(self, nodes: Nodes) -> float:
        """Return the bytes per worker that are sent to other nodes, averaged.

        A ring runs in the order of its group. An all-to-all sends the same to each
        worker of the group.

        Args:
            nodes: the node of each device, in the order of the mesh.

        Raises:
            ValueError: if a device that communicates has no node.

        Example (two nodes of two workers; two of the four ring edges cross):
            >>> from bagua_jax import wire
            >>> text = '''HloModule step, replica_count=4
            ... ENTRY %main (x: f32[100]) -> f32[100] {
            ...   %x = f32[100]{0} parameter(0)
            ...   ROOT %sum = f32[100]{0} all-reduce(%x), replica_groups={{0,1,2,3}}
            ... }'''
            >>> counted = wire.count(text)
            >>> counted.bytes_per_worker, counted.bytes_between([0, 0, 1, 1])
            (600.0, 300.0)
        """
        return math.fsum(c.bytes_between(nodes) for c in self.collectives)

    def bytes_inside(self, nodes: Nodes) -> float:
        """Return the bytes per worker that stay inside the node."""
        return self.bytes_per_worker - self.bytes_between(nodes)

    def table(self, nodes: Nodes | None = None) -> str:
        """Return a table with one collective per line, and the totals.

        Args:
            nodes: the node of each device. With it, bytes inside a node and between
                nodes have separate columns.

        Example:
            >>> from bagua_jax import wire
            >>> text = '''HloModule step, replica_count=4
            ... ENTRY %main (x: u8[100]) -> u8[400] {
            ...   %x = u8[100]{0} parameter(0)
            ...   ROOT %all = u8[400]{0} all-gather(%x), replica_groups={}
            ... }'''
            >>> print(wire.count(text).table(nodes=[0, 0, 1, 1]))
            kind        dtype  ops  bytes  group  inside  between  weight  path
            all-gather  u8       1    100      4     150      150       1
            per worker: 300 bytes sent in 1 messages, 150 between nodes
        """
        links = ("sent",) if nodes is None else ("inside", "between")
        head = ("kind", "dtype", "ops", "bytes", "group", *links, "weight", "path")
        rows: list[tuple[str, ...]] = [head]
        for c in self.collectives:
            sent: tuple[float, ...] = (c.bytes_sent,)
            if nodes is not None:
                between = c._replace(weight=1.0).bytes_between(nodes)
                sent = (c.bytes_sent - between, between)
            numbers = (c.operands, c.operand_bytes, c.group_size, *sent, c.weight)
            kind = c.kind + " (async)" * c.asynchronous
            rows.append((kind, c.dtype, *map(show, numbers), c.path))
        total = (
            f"per worker: {show(self.bytes_per_worker)} bytes sent"
            f" in {show(self.messages_per_worker)} messages"
        )
        if nodes is not None:
            total += f", {show(self.bytes_between(nodes))} between nodes"
        return columns(rows, "<<>>>" + ">" * len(links) + "><") + "\n" + total

    def __str__(self) -> str:
        """Return the table."""
        return self.table()


def _checked_nodes(c: Collective, nodes: Nodes) -> np.ndarray:
    node_of, needed = np.asarray(nodes), 1 + max(map(max, c.groups))
    if node_of.ndim != 1 or len(node_of) < needed:
        raise ValueError(
            f"wire: nodes must be a list with the node of each of the {needed} or more "
            f"devices, in the order of the mesh; got {node_of.tolist()}."
        )
    return node_of


def _share_between_nodes(c: Collective, nodes: np.ndarray) -> float:
    """Return the share of a collective's bytes that is sent to other nodes."""
    # Only an all-reduce can have groups of unequal size. Each group is a ring.
    if len({*map(len, c.groups)}) > 1:
        rings = [(len(g), nodes[[*g]]) for g in c.groups if len(g) > 1]
        crossing = sum((n - 1) * np.mean(at != np.roll(at, -1)) for n, at in rings)
        return float(crossing / sum(n - 1 for n, _ in rings))
    at = nodes[np.array(c.groups)]  # [groups, n], or [pairs, 2]
    if c.kind in PAIRWISE:
        source, target = at[[a != b for a, b in c.groups]].T
        return float(np.mean(source != target))
    if c.kind.endswith("all-to-all"):
        n = c.group_size
        return float(np.mean(at[:, :, None] != at[:, None, :]) * n / (n - 1))
    return float(np.mean(at != np.roll(at, -1, axis=1)))
