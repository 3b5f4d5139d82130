"""The time of messages on links, for predictions and for simulated clocks."""

import numpy as np

from bagua_jax._internal.arguments import require_within
from bagua_jax.network.base import Network


def seconds(
    network: Network,
    source: np.ndarray,
    target: np.ndarray,
    num_bytes: float | np.ndarray,
    channels: np.ndarray | int = 1,
) -> np.ndarray:
    """Return the transfer time of each message if all are sent at the same time.

    Messages share the links of their ends, as :class:`Network` defines. Latencies are
    not included.

    Args:
        network: the network.
        source: the device that sends each message.
        target: the device that receives it.
        num_bytes: bytes of all messages, or of each.
        channels: the devices of a node over which a message to another node is split.

    Example (device 0 sends two messages, so each takes twice as long):
        >>> from bagua_jax.network import Link
        >>> link = Link(latency=1e-3, bandwidth=1e6)
        >>> net = Network.from_levels(4, 1, inside=link, between=link)
        >>> seconds(net, np.array([0, 0, 3]), np.array([1, 2, 0]), 1e6).tolist()
        [2.0, 2.0, 1.0]
    """
    if np.ndim(num_bytes) == 0:
        require_within("network", "num_bytes", num_bytes, 0)
    nodes = network.nodes
    bandwidth, ports = network.bandwidth[source, target], network.ports
    cross = nodes[source] != nodes[target]
    if network.nccl:  # with more ports than GPUs, each GPU uses several
        cards = max(1.0, ports * network.num_nodes / network.num_devices)
        outer = cards * np.minimum(bandwidth, network.nccl.port_limit)
        bandwidth, ports = np.where(cross, outer, bandwidth), ports / cards
    alone = num_bytes / bandwidth
    split = alone / np.where(cross, channels, 1)
    load = np.zeros_like(alone)
    for end in (source, target):
        # A device has separate links inside its node and to other nodes.
        lane = end + network.num_devices * cross
        node = _sum_by_resource(nodes[end], alone * cross) / ports
        load = np.maximum.reduce([load, _sum_by_resource(lane, split), node * cross])
    return load


def _sum_by_resource(resource: np.ndarray, times: np.ndarray) -> np.ndarray:
    """Sum times by resource; return the total for each message's resource."""
    return np.bincount(resource.ravel(), times.ravel())[resource]
