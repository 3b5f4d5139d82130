r"""Predict the time of each collective with the alpha-beta model.

:math:`\alpha_e` is the latency of edge e. :math:`\tau_e(b)` is the edge's transfer time
in seconds (its load) if every message of a round has b bytes
(:class:`bagua_jax.network.Network` defines how messages share links and ports). All
groups of a collective run at the same time. In a ring of n devices, the latencies along
the path of a chunk add up, and the slowest edge limits every round:

.. math::
    R(h, b) = \sum_{k=1}^{h} \alpha_{s+k} + h \max_e \tau_e(b)

is the time of h rounds, where s is the starting device whose path has the largest
latency. It is an upper bound for a ring that sends each chunk as soon as possible, and
at most twice the time of such a ring; on equal links with bandwidth beta it is exactly
h(alpha + b/beta). A ring can use one port of a node for each of its devices in that
node, like the rings of NCCL's channels.

On presets of data centers, these loads enter a model of NCCL's algorithms and protocols
instead (``Network.nccl``; docs/planning.md states its accuracy).

If a network has measured collectives, each predicted time is multiplied by the factor
for its kind and message size (:meth:`bagua_jax.network.Network.factor`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np

from bagua_jax._internal.arguments import require, require_within
from bagua_jax.network import _messages, _nccl
from bagua_jax.network.base import Network

if TYPE_CHECKING:
    from bagua_jax.topologies import Topology

__all__ = [
    "FORMULAE",
    "Cost",
    "Devices",
    "all_gather",
    "all_reduce",
    "all_to_all",
    "broadcast",
    "checked_placement",
    "gossip",
    "hierarchical_all_reduce",
    "permute",
    "reduce_scatter",
]

Devices = Sequence[Sequence[int]] | np.ndarray


class Cost(NamedTuple):
    """Predicted seconds of one collective, split by cause."""

    latency: float
    transfer: float

    @property
    def seconds(self) -> float:
        """Total time: latency plus transfer, which do not overlap in one collective."""
        return self.latency + self.transfer


def all_reduce(
    network: Network,
    num_bytes: float,
    groups: Devices | None = None,
    *,
    algorithm: Literal["auto", "ring", "tree"] = "auto",
    dtype: str = "",
) -> Cost:
    r"""Predict an all-reduce.

    .. math::
        T_{ring} = R(2(n-1), S/n), \qquad
        T_{tree} = 2 \sum_{r=1}^{\lceil \log_2 n \rceil}
        \max_{e \in r} (\alpha_e + \tau_e(S))

    A group has n devices. R(h, b) is the time of h rounds of a ring with messages of b
    bytes. Edge e has the latency alpha_e and the transfer time tau_e, and r is a round
    of the tree.

    On equal links with bandwidth beta, the two times are 2(n-1)(alpha + S/(n beta)) and
    2 log2(n) (alpha + S/beta). The tree is binomial: it reduces to the root and
    broadcasts back, without pipelining.

    Args:
        network: the network.
        num_bytes: S, operand bytes of one device.
        groups: [groups, n] devices in the order of the ring, all groups of equal size;
            by default one group of all devices.
        algorithm: ``"ring"``, ``"tree"``, or ``"auto"``: NCCL's fastest if the network
            has ``nccl``, and otherwise a ring. Measured factors do not apply to
            ``"tree"``.
        dtype: such as ``"f16"``; selects the measured factor for this dtype, if the
            network has one.

    Raises:
        ValueError: if groups share devices, or have devices that are not in the
            network; or if the algorithm is unknown.

    Example:
        >>> from bagua_jax.network import Link
        >>> link = Link(latency=1e-3, bandwidth=1e6)
        >>> net = Network.from_levels(4, 1, inside=link, between=link)
        >>> ring, tree = (all_reduce(net, 1e6, algorithm=a) for a in ("ring", "tree"))
        >>> f"{ring.seconds:.3f} s, {tree.seconds:.3f} s"
        '1.506 s, 4.004 s'
    """
    rule = "all_reduce: algorithm must be 'auto', 'ring' or 'tree'"
    require(algorithm in ("auto", "ring", "tree"), rule, algorithm)
    at = _group_array(network, groups, "all_reduce")
    n = at.shape[1]
    nccl = network.nccl if n > 1 else None
    if nccl and algorithm == "tree":
        return Cost(*_nccl.tree(nccl, _route(network, at, num_bytes), num_bytes))
    if algorithm != "tree":
        if nccl and algorithm == "auto":
            route = _route(network, at, num_bytes)
            cost = Cost(*_nccl.all_reduce(nccl, route, num_bytes))
        else:
            cost = _ring_cost(network, at, num_bytes / n, laps=2)
        return _apply_factor(cost, network, "all-reduce", num_bytes / n, dtype)
    rounds, stride = [], 1
    while stride < n:
        child = at[:, stride :: 2 * stride]
        parent = at[:, :: 2 * stride][:, : child.shape[1]]
        rounds.append(_concurrent_cost(network, child, parent, num_bytes))
        rounds.append(_concurrent_cost(network, parent, child, num_bytes))
        stride *= 2
    return _sum_costs(rounds)


def reduce_scatter(
    network: Network,
    num_bytes: float,
    groups: Devices | None = None,
    *,
    dtype: str = "",
) -> Cost:
    """Predict a ring reduce-scatter among n devices: n-1 rounds of S/n bytes.

    S is ``num_bytes``, the size of one device's operand; each device ends up with S/n
    bytes. Other arguments and errors are those of :func:`all_reduce`.
    """
    at = _group_array(network, groups, "reduce_scatter")
    n = at.shape[1]
    cost = _ring_cost(network, at, num_bytes / n, laps=1)
    return _apply_factor(cost, network, "reduce-scatter", num_bytes / n, dtype)


def all_gather(
    network: Network, num_bytes: float, groups: Devices | None = None
) -> Cost:
    """Predict a ring all-gather among n devices: n-1 rounds of S bytes.

    S is ``num_bytes``, the size of one device's operand; each device ends up with nS
    bytes. Other arguments and errors are those of :func:`all_reduce`.
    """
    at = _group_array(network, groups, "all_gather")
    cost = _ring_cost(network, at, num_bytes, laps=1)
    return _apply_factor(cost, network, "all-gather", num_bytes)


def all_to_all(
    network: Network, num_bytes: float, groups: Devices | None = None
) -> Cost:
    r"""Predict an all-to-all, in which all pairs send at the same time.

    .. math:: T = \max_{e} \big(\alpha_e + \tau_e(S/n)\big)

    Edge e has the latency alpha_e and the transfer time tau_e. With n devices, one per
    node, on equal links with bandwidth beta, T is alpha + S(n-1)/(n beta).

    S is ``num_bytes``, the size of one device's operand; each device sends S/n bytes to
    every other device. Other arguments and errors are those of :func:`all_reduce`.
    """
    at = _group_array(network, groups, "all_to_all")
    n = at.shape[1]
    first, second = np.nonzero(~np.eye(n, dtype=bool))
    cost = _concurrent_cost(network, at[:, first], at[:, second], num_bytes / n)
    return _apply_factor(cost, network, "all-to-all", num_bytes / n)


def broadcast(
    network: Network, num_bytes: float, groups: Devices | None = None
) -> Cost:
    r"""Predict a pipelined broadcast from the first device of each group.

    .. math:: T = \sum_{k=1}^{n-1} \alpha_{k} + \max_e \tau_e(S)

    S is ``num_bytes``. The n devices of a group form a chain, whose edges have the
    latencies alpha and the transfer times tau. Other arguments and errors are those of
    :func:`all_reduce`.
    """
    at = _group_array(network, groups, "broadcast")
    if network.nccl and at.shape[1] > 1:  # a ring that passes on each byte once
        return _ring_cost(network, at, num_bytes / (at.shape[1] - 1), laps=1)
    source, target = at[:, :-1], at[:, 1:]
    loads = _messages.seconds(network, source, target, num_bytes)
    load = loads.max(axis=1, initial=0.0)
    return _slowest_cost(network.latency[source, target].sum(axis=1), load)


def permute(network: Network, num_bytes: float, pairs: Devices) -> Cost:
    r"""Predict a collective-permute: the time of its slowest edge.

    Edge e has the latency alpha_e and the transfer time tau_e:

    .. math:: T = \max_{e} \big(\alpha_e + \tau_e(S)\big)

    Args:
        network: the network.
        num_bytes: S, bytes of one message.
        pairs: (source, target) devices; a message from a device to itself is free.

    Raises:
        ValueError: if a device is not in the network.
    """
    at = _device_array(network, pairs, "permute: pairs")
    require(at.shape[1] == 2, "permute: pairs must be (source, target)", pairs)
    source, target = at[at[:, 0] != at[:, 1]].T
    cost = _concurrent_cost(network, source, target, num_bytes)
    edges = {*zip(source.tolist(), target.tolist(), strict=True)}
    swapped = BOTH_WAYS if any(edge[::-1] in edges for edge in edges) else ""
    return _apply_factor(cost, network, "collective-permute", num_bytes, swapped)


def gossip(
    network: Network,
    num_bytes: float,
    topology: Topology,
    placement: Sequence[int] | None = None,
) -> Cost:
    """Predict a step of gossip, averaged over the topology's period.

    The permutations of a step run one after the other, and each takes as long as its
    slowest edge.

    Args:
        network: the network.
        num_bytes: bytes of one message.
        topology: the edges between workers.
        placement: the device of each worker; by default worker i is on device i.

    Raises:
        ValueError: if placement does not give each worker its own device.

    Example:
        >>> from bagua_jax import topologies
        >>> from bagua_jax.network import preset
        >>> cost = gossip(preset("wan", num_nodes=8), 1e6, topologies.ring(8))
        >>> f"{cost.seconds * 1e3:.1f} ms, {cost.latency * 1e3:.1f} of them latency"
        '77.0 ms, 60.0 of them latency'
    """
    device = checked_placement(network, placement, topology.n, "gossip")
    costs = [
        permute(network, num_bytes, device[np.array(send.pairs, int).reshape(-1, 2)])
        for step in topology.steps
        for send in step.sends
    ]
    return Cost(*(part / topology.period for part in _sum_costs(costs)))


def hierarchical_all_reduce(network: Network, num_bytes: float) -> Cost:
    r"""Predict a hierarchical all-reduce: the sum of three collectives.

    The three are a reduce-scatter among the m devices of each node, an all-reduce of
    S/m bytes across nodes between the devices that hold the same shard, and an
    all-gather inside each node. Let there be k nodes with p <= m ports each, and equal
    links with latency alpha and bandwidth beta inside nodes ("in") and between them
    ("out"). Then:

    .. math::
        T = 2(m-1) \Big(\alpha_{in} + \frac{S}{m \beta_{in}}\Big) +
        2(k-1) \Big(\alpha_{out} + \frac{S}{k p \beta_{out}}\Big)

    Args:
        network: its nodes must have equally many devices.
        num_bytes: S, operand bytes of one device.

    Raises:
        ValueError: if nodes have different numbers of devices.

    Example (the gradients of BERT-Large in float32):
        >>> from bagua_jax.network import preset
        >>> net = preset("10gbit", num_nodes=16, per_node=8)
        >>> flat, levels = all_reduce(net, 1336e6), hierarchical_all_reduce(net, 1336e6)
        >>> f"{flat.seconds:.3f} s, {levels.seconds:.3f} s"
        '2.257 s, 2.138 s'
    """
    sizes = np.bincount(network.nodes)
    rule = "hierarchical_all_reduce: nodes must have equally many devices"
    require((sizes == sizes[0]).all(), rule, sizes.tolist())
    inside = np.argsort(network.nodes, kind="stable").reshape(len(sizes), -1)  # [k, m]
    shard = num_bytes / inside.shape[1]
    return _sum_costs(
        (
            reduce_scatter(network, num_bytes, inside),
            all_reduce(network, shard, inside.T),
            all_gather(network, shard, inside),
        )
    )


# --- concurrent messages ----------------------------------------------------------


def _concurrent_cost(
    network: Network, source: np.ndarray, target: np.ndarray, num_bytes: float
) -> Cost:
    load = _messages.seconds(network, source, target, num_bytes)
    delay = network.latency[source, target]
    if not network.nccl or load.size == 0:
        return _slowest_cost(delay, load)
    cross = network.nodes[source] != network.nodes[target]
    near, far = (
        int(np.bincount(source[x], minlength=1).max()) for x in (~cross, cross)
    )
    nodes = np.unique(network.nodes[[source, target]]).size if far else 1
    route = _nccl.Route(near + far + 1, nodes, 0, 0, float(delay[cross].max(initial=0)))
    slowest = float(load.max())
    return Cost(*_nccl.pairs(network.nccl, route, num_bytes, (near, far), slowest))


def _ring_loads(network: Network, groups: np.ndarray, num_bytes: float) -> np.ndarray:
    """Return the transfer time of each edge of the rings in one round, [groups, n]."""
    nodes = network.nodes[groups]
    members = (nodes[:, :, None] == nodes[:, None, :]).sum(axis=2)
    ends = np.minimum(members, np.roll(members, -1, axis=1))
    channels = np.minimum(ends, network.ports)
    following = np.roll(groups, -1, axis=1)
    return _messages.seconds(network, groups, following, num_bytes, channels)


def _route(network: Network, groups: np.ndarray, num_bytes: float) -> _nccl.Route:
    """Describe the slowest links of groups whose devices NCCL has ordered by node."""
    require_within("network", "num_bytes", num_bytes, 0)
    order = np.argsort(network.nodes[groups], axis=1, kind="stable")
    groups = np.take_along_axis(groups, order, axis=1)
    following = np.roll(groups, -1, axis=1)
    cross = network.nodes[groups] != network.nodes[following]
    load = _ring_loads(network, groups, 1.0)
    return _nccl.Route(
        devices=groups.shape[1],
        nodes=max(1, int(cross.sum(axis=1).max())),
        inside=float(load[~cross].max(initial=0)),
        between=float(load[cross].max(initial=0)),
        latency=float(network.latency[groups, following][cross].max(initial=0)),
    )


def _ring_cost(
    network: Network, groups: np.ndarray, num_bytes: float, laps: int
) -> Cost:
    """Return the time of ``laps`` times n - 1 rounds in the slowest group's ring."""
    hops = laps * (groups.shape[1] - 1)
    if network.nccl and hops:
        route = _route(network, groups, num_bytes)
        return Cost(*_nccl.ring(network.nccl, route, num_bytes, laps))
    source, target = groups, np.roll(groups, -1, axis=1)
    load = _ring_loads(network, groups, num_bytes).max(axis=1)
    delay = network.latency[source, target]
    whole, rest = divmod(hops, groups.shape[1])
    way = np.cumsum(np.tile(delay, 2), axis=1)
    longest = (way[:, rest:][:, : groups.shape[1]] - way[:, : groups.shape[1]]).max(1)
    return _slowest_cost(whole * delay.sum(axis=1) + longest, hops * load)


def _apply_factor(
    cost: Cost, network: Network, kind: str, message_bytes: float, dtype: str = ""
) -> Cost:
    factor = network.factor(kind, message_bytes, dtype)
    return Cost(factor * cost.latency, factor * cost.transfer)


def _slowest_cost(latency: np.ndarray, transfer: np.ndarray) -> Cost:
    if latency.size == 0:
        return Cost(0.0, 0.0)
    worst = np.argmax(latency + transfer)
    return Cost(float(latency.flat[worst]), float(transfer.flat[worst]))


def _sum_costs(costs: Iterable[Cost]) -> Cost:
    latency, transfer = np.sum([(0.0, 0.0), *costs], axis=0).tolist()
    return Cost(latency, transfer)


BOTH_WAYS = "both ways"
"""Label for permutes in which two devices send to each other; these may be slower."""
FORMULAE: Mapping[str, Callable[..., Cost]] = {
    "all-reduce": all_reduce,
    "all-gather": all_gather,
    "reduce-scatter": reduce_scatter,
    "all-to-all": all_to_all,
    "ragged-all-to-all": all_to_all,
    "collective-broadcast": broadcast,
    "collective-permute": permute,
    "send": permute,
}
"""The function that predicts each kind of collective, by XLA's name."""


# --- checks -----------------------------------------------------------------------


def _device_array(network: Network, devices: Devices, what: str) -> np.ndarray:
    if len(devices) == 0:
        return np.empty((0, 2), int)
    try:
        at = np.array(devices)
    except ValueError:  # rows of different lengths
        at = np.empty(0)
    valid = at.ndim == 2 and np.issubdtype(at.dtype, np.integer) and at.size > 0
    valid = valid and 0 <= at.min() and at.max() < network.num_devices
    rule = (
        f"{what} must be rows of equal length, of devices below {network.num_devices}"
    )
    require(valid, rule, devices)
    return at


def _group_array(network: Network, groups: Devices | None, caller: str) -> np.ndarray:
    if groups is None:
        return np.arange(network.num_devices)[None]
    at = _device_array(network, groups, f"{caller}: groups")
    once = at.size > 0 and np.unique(at).size == at.size
    require(once, f"{caller}: groups must contain each device at most once", groups)
    return at


def checked_placement(
    network: Network, placement: Sequence[int] | None, workers: int, caller: str
) -> np.ndarray:
    """Validate and return each worker's device; by default worker i is on device i."""
    device = np.arange(workers) if placement is None else np.array(placement)
    integers = device.ndim == 1 and np.issubdtype(device.dtype, np.integer)
    valid = integers and len(device) == workers == np.unique(device).size
    valid = valid and set(device.tolist()) <= set(range(network.num_devices))
    rule = (
        f"{caller}: placement must give each of the {workers} workers its own device, "
        f"of {network.num_devices}"
    )
    require(valid, rule, device.tolist())
    return device
