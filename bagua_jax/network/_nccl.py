"""The time of a collective as NCCL runs it: the fastest algorithm and protocol.

Latencies and efficiencies are those by which NCCL 2.30 itself chooses
(``src/graph/tuning.cc``). Constants marked "fitted" come from published times instead;
``python -m benchmarks.network.published`` compares the result with those.
"""

import dataclasses
import math
from collections.abc import Iterator
from typing import NamedTuple

from bagua_jax._internal.arguments import require

Time = tuple[float, float]
"""Seconds of latency, and of transfer."""

_US = 1e-6


@dataclasses.dataclass(frozen=True)
class Nccl:
    """The constants of a network's GPUs and fabric that its links do not state.

    Attributes:
        pcie: whether the GPUs of a node use PCIe instead of NVLink.
        slower: factor on the latencies of kernels, for GPUs with a slower clock.
        flagged_limit: bytes/s that a GPU sends at most with the protocol LL.
        switch: efficiency of sums in the NVSwitch (NVLS); 0 if it cannot sum.
        ordered: whether the fabric writes 128 bytes at once, as LL128 requires.
        stack: seconds that the hosts' network stacks add to a hop between nodes.
        rendezvous: further seconds of such a hop for messages above 8 KiB.
        port_limit: bytes/s that the host's network stack moves through a port at most.
    """

    pcie: bool = False
    slower: float = 1.0
    flagged_limit: float = 141e9
    switch: float = 0.0
    ordered: bool = True
    stack: float = 0.0
    rendezvous: float = 0.0
    port_limit: float = math.inf

    def __post_init__(self) -> None:
        positive = min(self.slower, self.flagged_limit, self.port_limit) > 0
        times = all(0 <= x < math.inf for x in (self.stack, self.rendezvous))
        valid = positive and times and 0 <= self.switch <= 1
        rule = "nccl: limits must be above 0, times at least 0, and switch in [0, 1]"
        require(valid, rule, self)


class Route(NamedTuple):
    """The devices of a group, and the links between them.

    Attributes:
        devices: number of devices.
        nodes: number of nodes.
        inside: seconds per byte on the slowest link inside a node, with sharing.
        between: the same between nodes, through all ports that the group can use.
        latency: seconds of the longest link between nodes.
    """

    devices: int
    nodes: int
    inside: float
    between: float
    latency: float

    @property
    def per_node(self) -> float:
        """Mean number of devices per node."""
        return self.devices / self.nodes


class _Protocol(NamedTuple):
    """Microseconds of a launch and of a hop, and the share of payload in a message.

    Hops are given for NVLink, PCIe, and the network.
    """

    launch: float
    ring: tuple[float, float, float]
    tree: tuple[float, float, float]
    ring_payload: float
    tree_payload: float


# LL sends a flag with every 4 bytes, and LL128 with every 120. Simple sends none, and
# waits at a memory fence instead.
_LL = _Protocol(6.6, (0.6, 1.0, 2.7), (0.6, 1.0, 5.0), 0.5, 0.92 / 3.8)
_LL128 = _Protocol(14.0, (1.9, 2.5, 4.0), (1.25, 1.9, 8.5), 0.92, 0.92 * 120 / 128)
_SIMPLE = _Protocol(8.4, (3.4, 5.7, 14.0), (4.0, 4.0, 14.0), 1.0, 0.92)

_POST = 1.5  # microseconds in which the CPU posts a message: Intel 1, AMD 2
_FLAGGED_LIMITS = (39e9, 20.4e9)  # bytes/s of LL on two nodes, and on more
_SWITCH_HOP, _SWITCH_TREE_HOP = 25.0, 20.9  # microseconds
_EAGER_BYTES = 8192  # EAGER_MAX_SIZE of aws-ofi-nccl, the plugin for EFA and Slingshot
_PAIR_PAYLOAD = 0.86  # fitted: share of a link that sends between pairs reach
_PEER_SHARE = 0.5  # fitted: share of a hop that each peer of an all-to-all adds


def ring(nccl: Nccl, route: Route, chunk: float, laps: int) -> Time:
    """Predict ``laps`` times n - 1 rounds of a ring that sends ``chunk`` bytes."""
    sent = laps * (route.devices - 1) * chunk
    inner, outer = laps * (route.devices - route.nodes), laps * (route.nodes - 1)

    def each(protocol: _Protocol) -> Time:
        hop = protocol.ring[nccl.pcie]
        if outer:  # the CPU posts a message in every round
            hop = max(hop, _POST * (3 if protocol is _SIMPLE else 1))
        far = (protocol.ring if inner else protocol.tree)[2]
        kernel = protocol.launch + inner * hop + outer * far
        transfer = sent * max(route.inside, route.between) / protocol.ring_payload
        return (
            _seconds(nccl, kernel) + outer * _flight(nccl, route, chunk),
            max(transfer, _least(nccl, route, protocol, sent)),
        )

    return min(map(each, _protocols(nccl, route)), key=sum)


def tree(nccl: Nccl, route: Route, num_bytes: float) -> Time:
    """Predict an all-reduce in two binary trees of nodes, with a chain in each node.

    A node sends twice the operand, or once if there are only two nodes.
    """
    levels = math.ceil(math.log2(route.nodes))
    between = route.between * min(route.nodes - 1, 2) * num_bytes
    flights = 2 * levels * _flight(nccl, route, num_bytes)

    def each(protocol: _Protocol) -> Time:
        hops = (route.per_node - 1) * protocol.tree[nccl.pcie]
        kernel = protocol.launch + 2 * (hops + levels * protocol.tree[2])
        transfer = max(2 * num_bytes * route.inside, between) / protocol.tree_payload
        transfer = max(transfer, _least(nccl, route, protocol, 2 * num_bytes))
        return _pipelined(_seconds(nccl, kernel) + flights, transfer)

    return min(map(each, _protocols(nccl, route)), key=sum)


def all_reduce(nccl: Nccl, route: Route, num_bytes: float) -> Time:
    """Predict the fastest of a ring, a tree, and sums in the NVSwitch."""
    times = [ring(nccl, route, num_bytes / route.devices, laps=2)]
    if route.nodes > 1:
        times.append(tree(nccl, route, num_bytes))
    if nccl.switch and route.per_node > 2:
        times.append(_in_switch(nccl, route, num_bytes))
    return min(times, key=sum)


def _in_switch(nccl: Nccl, route: Route, num_bytes: float) -> Time:
    """A GPU sends its operand to the switch, and then its share of the sum."""
    latency = _seconds(nccl, 2 * _SWITCH_HOP)
    transfer = num_bytes * (1 + 1 / route.per_node) * route.inside / nccl.switch
    if route.nodes == 1:
        return latency, transfer
    hop = _seconds(nccl, _SWITCH_TREE_HOP) + _flight(nccl, route, num_bytes)
    between = route.between * min(route.nodes - 1, 2) * num_bytes
    hops = 2 * math.ceil(math.log2(route.nodes))
    return _pipelined(latency + hops * hop, max(transfer, between))


def pairs(
    nccl: Nccl, route: Route, num_bytes: float, peers: tuple[int, int], load: float
) -> Time:
    """Predict sends between pairs, as in a permute or an all-to-all.

    Args:
        nccl: the constants.
        route: the devices; its seconds per byte are not used.
        num_bytes: bytes of one message.
        peers: a device's receivers inside its node, and in other nodes.
        load: seconds that the busiest link needs at its full bandwidth.
    """
    near, far = peers

    def each(protocol: _Protocol) -> Time:
        inner, outer = protocol.ring[nccl.pcie], protocol.tree[2]
        # Simple waits for a fence for each peer inside the node; the others overlap.
        share = 1.0 if protocol is _SIMPLE else _PEER_SHARE
        kernel = protocol.launch + (outer if far else inner)
        kernel += share * near * inner + _PEER_SHARE * far * outer
        least = _least(nccl, route, protocol, (near + far) * num_bytes)
        return (
            _seconds(nccl, kernel) + bool(far) * _flight(nccl, route, num_bytes),
            max(load / protocol.ring_payload, least) / _PAIR_PAYLOAD,
        )

    return min(map(each, (_LL, _SIMPLE)), key=sum)


def _protocols(nccl: Nccl, route: Route) -> Iterator[_Protocol]:
    yield from (_LL, _SIMPLE)
    if not nccl.pcie and (nccl.ordered or route.nodes == 1):
        yield _LL128


def _seconds(nccl: Nccl, microseconds: float) -> float:
    return nccl.slower * microseconds * _US


def _flight(nccl: Nccl, route: Route, num_bytes: float) -> float:
    """Return the seconds that the fabric adds to a hop between nodes."""
    return route.latency + nccl.stack + nccl.rendezvous * (num_bytes > _EAGER_BYTES)


def _least(nccl: Nccl, route: Route, protocol: _Protocol, sent: float) -> float:
    """Return the seconds in which a GPU can write the flags of LL."""
    if protocol is not _LL:
        return 0.0
    if route.nodes == 1:
        return sent / nccl.flagged_limit
    return sent / min(nccl.flagged_limit, _FLAGGED_LIMITS[route.nodes > 2])


def _pipelined(latency: float, transfer: float) -> Time:
    """Add the time in which a tree's pipeline fills and drains.

    With the best number of chunks it grows as the geometric mean of the two parts. The
    factor 1 is fitted; it replaces NCCL's table of corrections by size.
    """
    return latency, transfer + math.sqrt(latency * transfer)
