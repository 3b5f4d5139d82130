"""Preset networks, with assumed constants."""

from collections.abc import Callable, Mapping

import numpy as np

from bagua_jax._internal.arguments import require
from bagua_jax.network.base import GBIT, Link, Network

__all__ = ["NVLINKS", "PRESETS", "preset"]

TCP = 1448 / 1538  # payload in an Ethernet frame: MTU 1500, TCP with time stamps
RDMA = 4096 / 4178  # payload in an Ethernet frame: RoCE v2, MTU 4096

# Each bandwidth is the number of links times the rate of one link. The numbers are from
# the data sheets and from NCCL's source (src/graph/topo.h).
NVLINKS: Mapping[str, Link] = {
    "a100": Link(latency=3e-6, bandwidth=12 * 25e9, goodput=20.0 / 25),
    "h100": Link(latency=3e-6, bandwidth=18 * 25e9, goodput=20.6 / 25),
    "h200": Link(latency=3e-6, bandwidth=18 * 25e9, goodput=20.6 / 25),
    "b200": Link(latency=3e-6, bandwidth=18 * 50e9, goodput=40.1 / 50),
}
"""NVLink between the GPUs of a node, by GPU."""
NVLINK = NVLINKS["h100"]


def nvlink(gpu: str) -> Link:
    """Return the link between the GPUs of a node."""
    rule = f"network: gpu must be one of {', '.join(map(repr, NVLINKS))}"
    require(gpu in NVLINKS, rule, gpu, "For other GPUs use a file with `inside`.")
    return NVLINKS[gpu]


# Five regions: North America (east and west), Europe, East Asia, South America. Entries
# above the diagonal are the Gbit/s of one connection; entries below it are one-way
# latencies in milliseconds. The numbers are assumed, not measured.
REGION = Link(latency=0.2e-3, bandwidth=10 * GBIT, goodput=TCP)
REGIONS = np.array([
    [0.0, 2.0, 1.5, 0.6, 0.8],
    [32., 0.0, 0.8, 1.0, 0.5],
    [40., 70., 0.0, 0.5, 0.5],
    [85., 55., 120, 0.0, 0.3],
    [60., 90., 100, 140, 0.0],
])  # fmt: skip


def _uniform_preset(name: str, between: Link) -> Callable[..., Network]:
    def build(
        num_nodes: int, per_node: int, ports: int, inside: Link = NVLINK
    ) -> Network:
        return Network.from_levels(
            num_nodes, per_node, inside=inside, between=between, ports=ports, name=name
        )

    return build


def _geo(num_nodes: int, per_node: int, ports: int, inside: Link = NVLINK) -> Network:
    near = Network.from_levels(
        num_nodes, per_node, inside=inside, between=REGION, ports=ports
    )
    at = near.nodes * len(REGIONS) // num_nodes  # region of each device, in blocks
    far, pair = at[:, None] != at, np.ix_(at, at)
    gbits, ms = np.triu(REGIONS), np.tril(REGIONS)
    return Network(
        np.where(far, (ms + ms.T)[pair] * 1e-3, near.latency),
        np.where(far, (gbits + gbits.T)[pair] * GBIT * TCP, near.bandwidth),
        near.nodes,
        ports,
        name="geo",
    )


PRESETS: Mapping[str, Callable[..., Network]] = {
    **{
        f"{gbits}gbit": _uniform_preset(f"{gbits}gbit", Link(20e-6, gbits * GBIT, TCP))
        for gbits in (10, 25, 100, 400)
    },
    **{
        f"ib{gbits}": _uniform_preset(f"ib{gbits}", Link(4e-6, gbits * GBIT, RDMA))
        for gbits in (100, 200, 400)
    },
    "wan": _uniform_preset("wan", Link(30e-3, GBIT, TCP)),
    "geo": _geo,
}
"""Networks by name, for :func:`preset`."""


def preset(
    name: str, num_nodes: int, per_node: int = 1, *, ports: int = 1, gpu: str = "h100"
) -> Network:
    """Return a network by name. Its constants are assumed, not measured.

    - ``10gbit``, ``25gbit``, ``100gbit``, ``400gbit``: Ethernet between nodes, 20 us,
      goodput 1448/1538 (TCP, MTU 1500).
    - ``ib100``, ``ib200``, ``ib400``: InfiniBand or RoCE between nodes, 4 us, goodput
      4096/4178 (RoCE v2, MTU 4096). NCCL assumes 2.7 us per hop for small messages, 4
      us for larger ones and 14 us for the largest.
    - ``wan``: 1 Gbit/s and 30 ms between nodes, goodput as for Ethernet.
    - ``geo``: five regions, each with a block of consecutive nodes; 10 Gbit/s and 0.2
      ms inside a region, 0.3 to 2 Gbit/s and 32 to 140 ms between regions, goodput as
      for Ethernet.

    The devices of a node are connected by NVLink, with the bandwidth that NCCL assumes:
    240 GB/s each way for A100, 371 for H100 and H200, 722 for B200; 3 us.

    Args:
        name: one of ``PRESETS``.
        num_nodes: at least 1.
        per_node: devices per node; at least 1.
        ports: network cards per node, each with the bandwidth above.
        gpu: the GPU, one of ``NVLINKS``.

    Raises:
        ValueError: if the name is unknown, or a count is below 1.

    Example:
        >>> print(preset("10gbit", num_nodes=16, per_node=8))
        10gbit: 128 devices on 16 nodes of 1 port; constants stated, not measured
          inside a node: 3 us, 2,966 Gbit/s of payload
          between nodes: 20 us, 9.415 Gbit/s of payload
    """
    rule = f"preset: name must be one of {', '.join(map(repr, PRESETS))}"
    cure = "Network.from_levels and Network.from_matrices make other networks."
    require(name in PRESETS, rule, name, cure)
    return PRESETS[name](num_nodes, per_node, ports, nvlink(gpu))
