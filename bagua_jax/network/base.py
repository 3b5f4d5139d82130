"""Links and networks: latency and bandwidth between devices."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import numpy as np

from bagua_jax._internal.arguments import require, require_within
from bagua_jax.network._nccl import Nccl

__all__ = ["GBIT", "Link", "Network"]

GBIT = 1e9 / 8
"""Bytes per second of one Gbit/s."""
STATED = "stated, not measured"

Matrix = np.ndarray | Sequence[Sequence[float]]


@dataclasses.dataclass(frozen=True)
class Link:
    """The latency and bandwidth of a kind of link.

    Args:
        latency: one way, in seconds; at least 0.
        bandwidth: nominal, in bytes/s and each direction; above 0, may be infinite.
        goodput: the share of the bandwidth that is left for payloads, in (0, 1].

    Raises:
        ValueError: if a number is outside its range.

    Example (TCP over Ethernet, frames of 1500 bytes):
        >>> round(Link(20e-6, 10 * GBIT, goodput=1448 / 1538).rate / GBIT, 3)
        9.415
    """

    latency: float
    bandwidth: float
    goodput: float = 1.0

    def __post_init__(self) -> None:
        require_within("Link", "latency", self.latency, 0)
        rule = "Link: bandwidth must be above 0 bytes/s (GBIT is 1 Gbit/s)"
        require(self.bandwidth > 0, rule, self.bandwidth)
        require(0 < self.goodput <= 1, "Link: goodput must be in (0, 1]", self.goodput)

    @property
    def rate(self) -> float:
        """Bytes of payload per second."""
        return self.bandwidth * self.goodput


class _Seconds(dict[str, float]):  # do not rename: pickled networks use this name
    """Seconds by name; 0 for names that were not measured."""

    def __missing__(self, name: str) -> float:
        return 0.0


@dataclasses.dataclass(frozen=True, eq=False)
class Network:
    r"""Latencies and bandwidths between devices, and the ports that nodes share.

    Usually made by ``from_levels`` or ``from_matrices``. The arrays are read-only
    copies.

    Messages that are sent at the same time share links and ports. Let
    :math:`t_e = b_e / \beta_e` be the seconds that message e takes if nothing else is
    sent: its bytes divided by the bandwidth of its link. Let p be the number of ports
    per node. The transfer time of e with sharing, called its load, is the largest of
    these sums of t:

    - inside a node: over all messages from the same source, or to the same target,
      inside the node;
    - between nodes: over all messages from the same source, or to the same target,
      between nodes; and 1/p of the sum over all messages from the source's node, or to
      the target's node, between nodes.

    Latencies do not add up.

    Args:
        latency: [n, n] seconds, from the row's device to the column's. The diagonal is
            ignored.
        bandwidth: [n, n] bytes/s of payload (goodput, not the nominal bandwidth). For
            links between nodes: through one port.
        nodes: the node of each device, [n] integers; renumbered from 0.
        ports: how many devices of a node can send to other nodes at full bandwidth at
            the same time, and how many can receive; at least 1. With one network card
            per node it is 1; with one card per device it is the number of devices per
            node.
        name: shown in tables.
        origin: the source of the constants.
        exchanges: measured time of a collective, divided by the time that latencies and
            bandwidths predict. It maps the kind (``"all-reduce"``; ``"all-reduce f16"``
            for one dtype; ``"collective-permute both ways"`` for pairs that send to
            each other) to a mapping from bytes of a message to this factor. Predictions
            are multiplied by it. Empty without measurements.
        codecs: seconds per element that a device needs to compress and decompress, by
            the compressor's name in configs; ``"copy"`` for a copy. Compressors that
            were not measured take 0 s.
        nccl: set by the presets of data centers. Collectives then take the time of
            NCCL's fastest algorithm and protocol on these links, with its launch and
            its hops inside a node. With ``None`` only latencies and bandwidths count.

    Raises:
        ValueError: if the matrices are not square and of equal size, a latency is
            negative, a bandwidth is not positive, or a value is not a number.
    """

    latency: np.ndarray
    bandwidth: np.ndarray
    nodes: np.ndarray
    ports: int = 1
    name: str = "network"
    origin: str = STATED
    exchanges: Mapping[str, Mapping[float, float]] = dataclasses.field(
        default_factory=dict
    )
    codecs: Mapping[str, float] = dataclasses.field(default_factory=_Seconds)
    nccl: Nccl | None = None

    def __post_init__(self) -> None:
        latency = np.array(self.latency, np.float64)
        bandwidth = np.array(self.bandwidth, np.float64)
        nodes = np.array(self.nodes)
        n = len(latency) if latency.ndim else 0
        square = n > 0 and latency.shape == bandwidth.shape == (n, n)
        rule = "Network: latency and bandwidth must be square, one row per device"
        require(square, rule, (latency.shape, bandwidth.shape))
        integers = np.issubdtype(nodes.dtype, np.integer)
        rule = f"Network: nodes must be integers, one for each of the {n} devices"
        require(nodes.shape == (n,) and integers, rule, self.nodes)
        np.fill_diagonal(latency, 0.0)
        np.fill_diagonal(bandwidth, np.inf)
        valid = (latency >= 0) & np.isfinite(latency)
        rule = "Network: latencies must be finite and at least 0 seconds"
        _require_all(valid, rule, latency)
        rule = "Network: bandwidths must be above 0 bytes/s"
        cure = "For devices without a direct link, use the bandwidth of the route."
        _require_all(bandwidth > 0, rule, bandwidth, cure)
        whole = isinstance(self.ports, int) and not isinstance(self.ports, bool)
        rule = "Network: ports must be an integer >= 1"
        require(whole and self.ports >= 1, rule, self.ports)
        nodes = np.unique(nodes, return_inverse=True)[1]
        measured = {kind: dict(found) for kind, found in self.exchanges.items()}
        for kind, found in measured.items():
            numbers = np.array([*found, *found.values()], np.float64)
            valid = numbers.size and np.isfinite(numbers).all() and numbers.min() > 0
            rule = (
                f"Network: exchanges[{kind!r}] must map bytes to factors, all above 0"
            )
            require(bool(valid), rule, found)
        times = np.array([*self.codecs.values()], np.float64)
        valid = bool((np.isfinite(times) & (times >= 0)).all())
        rule = "Network: codecs must be finite and at least 0 seconds per element"
        require(valid, rule, dict(self.codecs))
        object.__setattr__(self, "exchanges", measured)
        object.__setattr__(self, "codecs", _Seconds(self.codecs))
        arrays = {"latency": latency, "bandwidth": bandwidth, "nodes": nodes}
        for key, array in arrays.items():
            array.setflags(write=False)
            object.__setattr__(self, key, array)

    @classmethod
    def from_levels(
        cls,
        num_nodes: int,
        per_node: int,
        *,
        inside: Link,
        between: Link,
        ports: int = 1,
        name: str = "two levels",
        origin: str = STATED,
    ) -> Network:
        """Make a network of equal nodes, with one kind of link inside and one between.

        Args:
            num_nodes: at least 1.
            per_node: devices per node; at least 1. Devices of a node have consecutive
                numbers.
            inside: the link between devices of a node.
            between: the link between nodes, through one port.
            ports: as for :class:`Network`.
            name: shown in tables.
            origin: where the constants come from.

        Raises:
            ValueError: if a count is below 1.

        Example:
            >>> link = Link(latency=1e-3, bandwidth=1e6)
            >>> net = Network.from_levels(2, 2, inside=link, between=link)
            >>> net.num_devices, net.nodes.tolist(), float(net.seconds(1e6)[0, 1])
            (4, [0, 0, 1, 1], 1.001)
        """
        valid = all(isinstance(x, int) and x >= 1 for x in (num_nodes, per_node))
        rule = "Network.from_levels: num_nodes and per_node must be integers >= 1"
        require(valid, rule, (num_nodes, per_node))
        nodes = np.repeat(np.arange(num_nodes), per_node)
        same = nodes[:, None] == nodes
        latency = np.where(same, inside.latency, between.latency)
        bandwidth = np.where(same, inside.rate, between.rate)
        return cls(latency, bandwidth, nodes, ports, name, origin)

    @classmethod
    def from_matrices(
        cls,
        latency: Matrix,
        bandwidth: Matrix,
        *,
        goodput: float = 1.0,
        nodes: Sequence[int] | np.ndarray | None = None,
        ports: int = 1,
        name: str = "matrices",
        origin: str = STATED,
    ) -> Network:
        """Make a network from matrices of latencies and nominal bandwidths.

        Args:
            latency: [n, n] seconds.
            bandwidth: [n, n] bytes/s, nominal.
            goodput: the share of the bandwidth that is left for payloads, in (0, 1].
            nodes: as for :class:`Network`; by default each device is a node.
            ports: as for :class:`Network`.
            name: shown in tables.
            origin: where the constants come from.

        Raises:
            ValueError: as :class:`Network`, or if goodput is outside (0, 1].
        """
        rule = "Network.from_matrices: goodput must be in (0, 1]"
        require(0 < goodput <= 1, rule, goodput)
        latency, bandwidth = np.asarray(latency), goodput * np.asarray(bandwidth)
        at = np.arange(len(latency)) if nodes is None else np.asarray(nodes)
        return cls(latency, bandwidth, at, ports, name, origin)

    @property
    def num_devices(self) -> int:
        """Number of devices."""
        return len(self.latency)

    @property
    def num_nodes(self) -> int:
        """Number of nodes."""
        return int(self.nodes.max()) + 1

    def seconds(self, num_bytes: float) -> np.ndarray:
        """Return the seconds of one message between each pair of devices, [n, n]."""
        require_within("Network.seconds", "num_bytes", num_bytes, 0)
        return self.latency + num_bytes / self.bandwidth

    def factor(self, kind: str, message_bytes: float, form: str = "") -> float:
        """Return a collective's ratio of measured to predicted time; 1 if unmeasured.

        Between measured sizes the factor is interpolated linearly in the logarithms;
        outside of them the nearest measurement is used.

        Args:
            kind: the kind of collective, as in ``exchanges``.
            message_bytes: bytes that a device sends to another at once.
            form: a dtype, or ``"both ways"``; a measurement for this kind and form
                takes precedence over the general measurement for the kind.

        Example:
            >>> link = Link(latency=1e-3, bandwidth=1e6)
            >>> net = Network.from_levels(4, 1, inside=link, between=link)
            >>> found = {"all-to-all": {1e3: 1, 1e5: 4}}
            >>> net = dataclasses.replace(net, exchanges=found)
            >>> round(net.factor("all-to-all", 1e4), 3), net.factor("all-reduce", 1e4)
            (2.0, 1.0)
        """
        found = self.exchanges.get(f"{kind} {form}") or self.exchanges.get(kind)
        if not found:
            return 1.0
        sizes = sorted(found)
        factors = np.log([found[size] for size in sizes])
        at = np.log(max(message_bytes, sizes[0]))
        return float(np.exp(np.interp(at, np.log(sizes), factors)))

    def __str__(self) -> str:
        """Describe the constants: their origin and ranges inside and between nodes."""
        cross = self.nodes[:, None] != self.nodes
        inside = ~cross & ~np.eye(self.num_devices, dtype=bool)
        lines = [
            f"{self.name}: {self.num_devices} devices on {self.num_nodes} "
            f"node{'s' * (self.num_nodes > 1)} of "
            f"{self.ports} port{'s' * (self.ports > 1)}; constants {self.origin}"
        ]
        for level, pairs in (("inside a node", inside), ("between nodes", cross)):
            if pairs.any():
                delay = _format_range(self.latency[pairs] * 1e6)
                rate = _format_range(self.bandwidth[pairs] / GBIT)
                lines.append(f"  {level}: {delay} us, {rate} Gbit/s of payload")
        if self.nccl:
            limit = self.nccl.port_limit
            lines.append("  collectives: as NCCL runs them")
            if cross.any() and limit < self.bandwidth[cross].min():
                lines[-1] += f", whose sockets fill {limit / GBIT:.0f} Gbit/s of a port"
        if self.exchanges:
            lines.append(f"  measured, by size: {', '.join(self.exchanges)}")
        return "\n".join(lines)


def _format_range(values: np.ndarray) -> str:
    low, high = (f"{value:,.4g}" for value in (values.min(), values.max()))
    return low if low == high else f"{low} to {high}"


def _require_all(
    valid: np.ndarray, rule: str, matrix: np.ndarray, hint: str = ""
) -> None:
    """Raise an error that names the first invalid entry of a matrix, if any."""
    if not valid.all():
        i, j = np.argwhere(~valid)[0].tolist()
        value = f"{float(matrix[i, j])} from device {i} to {j}"
        raise ValueError(f"{rule}; got {value}. {hint}".rstrip())
