"""Choose a compression ratio for each link: slow links send less."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from bagua_jax._internal.arguments import require, require_within
from bagua_jax.network.base import Network
from bagua_jax.topologies import Topology, from_matrix

__all__ = ["LinksAlike", "by_speed", "topk_per_edge"]

# Links form one group if the numbers of entries that they send differ by less than this
# factor.
ALIKE = 4.0


def topk_per_edge(
    network: Network,
    edges: Sequence[tuple[int, int]],
    num_elements: int,
    ratio: float,
    *,
    value_bytes: int = 4,
    index_bytes: int = 4,
) -> dict[tuple[int, int], int]:
    r"""Choose how many entries each edge of a gossip sends.

    .. math::
        k_e = \Big\lfloor \frac{d}{\rho\, r_e} \Big\rfloor, \qquad
        r_e = r\, \frac{R_e}{\max_f R_f}, \qquad
        \rho = \frac{\text{value and index bytes}}{\text{value bytes}}

    Edge e sends k_e entries, and r_e is its compression ratio. R_e is the predicted
    time of a dense message on that edge, if nothing else is sent. An edge stays dense,
    k = d, if r_e <= 1 or if its sparse message would not be smaller. The slowest edge
    sends 1/r of the dense bytes. Faster edges send more, and without latencies take no
    longer than the slowest one. So a step takes as long as with the ratio r on all
    edges, but discards less.

    A permutation is one collective, and all its messages have the same shape. Put edges
    with different k into separate permutations, or use the smallest k.

    Args:
        network: the network.
        edges: (source, target) devices.
        num_elements: d, entries of a dense message; at least 1.
        ratio: r, compression ratio in bytes on the slowest edge; at least 1.
        value_bytes: bytes of a value; at least 1.
        index_bytes: bytes of its index; 0 if both ends know the indices.

    Returns:
        k of each edge, an integer in [1, d].

    Raises:
        ValueError: if a number is outside its range, or an edge is not in the network.

    Differences from the paper: the idea is FusionLLM's AdaTopK. We recall its formula
    from memory and have not confirmed it: 3 r R_e / max R, for 32-bit values with
    64-bit indices (rho = 3), and dense if that is at most 1. Between 1 and rho its
    sparse messages would be larger than dense ones; such edges stay dense here.

    Example (one edge ten times slower than the other):
        >>> net = Network.from_matrices([[0] * 3] * 3, [[1, 10, 1]] * 3)
        >>> topk_per_edge(net, [(0, 1), (0, 2)], num_elements=1000, ratio=100)
        {(0, 1): 50, (0, 2): 5}

    References: Tang et al., `FusionLLM`, arXiv 2410.12707, 2024.
    """
    caller = "topk_per_edge"
    require_within(caller, "num_elements", num_elements, 1)
    require_within(caller, "ratio", ratio, 1)
    require_within(caller, "value_bytes", value_bytes, 1)
    require_within(caller, "index_bytes", index_bytes, 0)
    devices = range(network.num_devices)
    valid = all(u in devices and v in devices and u != v for u, v in edges)
    rule = f"{caller}: edges must connect two different ones of {len(devices)} devices"
    require(valid, rule, list(edges))

    entry, dense = value_bytes + index_bytes, value_bytes * num_elements
    seconds = network.seconds(dense)
    slowest = max((seconds[edge] for edge in edges), default=0.0)
    chosen = {}
    for edge in edges:
        shrink = ratio * seconds[edge] / slowest if slowest > 0 else 1.0
        sparse = max(1, math.floor(dense / (entry * shrink)))
        smaller = shrink > 1 and sparse * entry < dense
        chosen[edge] = sparse if smaller else num_elements
    return chosen


class LinksAlike(NamedTuple):
    """A group of gossip links that all send the same share of a message's entries.

    Attributes:
        topology: only these links; workers without such a link keep their model.
        share: the share of the entries that is sent, in (0, 1]; 1 means dense messages.
    """

    topology: Topology
    share: float


def by_speed(
    network: Network,
    topology: Topology,
    num_elements: int,
    ratio: float,
    *,
    placement: Sequence[int] | None = None,
) -> list[LinksAlike]:
    r"""Split a gossip by the speed of its links, so that only slow links compress.

    .. math:: W = I + \sum_c (W_c - I)

    where W is the mixing matrix and :math:`W_c` has only the links of group c. A group
    sends the smallest share that :func:`topk_per_edge` chooses for any of its links.
    Chain one gossip per group; each may compress in a different way, and none changes
    the mean of the workers::

        tx = optax.chain(optax.sgd(0.1), *(
            choco_sgd(topk(share), topology=links, axis_name="workers", ...)
            for links, share in network.by_speed(net, topologies.ring(8), d, 100)))

    Args:
        network: a network with one device per worker.
        topology: symmetric, with period 1.
        num_elements: d, entries of a dense message.
        ratio: r, compression ratio in bytes on the slowest link; at least 1.
        placement: device of each worker, such as that of :func:`embed`; ``None``:
            worker i is on device i.

    Returns:
        The groups of links, sorted by increasing share.

    Raises:
        ValueError: if the topology is not symmetric or does not fit the network; or as
            ``topk_per_edge``.

    Example (two sites of two workers each, on a ring):
        >>> from bagua_jax import topologies
        >>> from bagua_jax.network import Link
        >>> lan, wan = Link(1e-4, 1e9), Link(1e-2, 1e7)
        >>> sites = Network.from_levels(2, 2, inside=lan, between=wan)
        >>> for links in by_speed(sites, topologies.ring(4), 1_000_000, ratio=100):
        ...     print(links.share, links.topology.mixing_matrix()[0].round(2).tolist())
        0.005 [0.67, 0.0, 0.0, 0.33]
        1.0 [0.67, 0.33, 0.0, 0.0]
    """
    caller = "by_speed"
    w = topology.mixing_matrix()
    rule = f"{caller}: the topology must be symmetric and of period 1"
    require(topology.period == 1 and np.allclose(w, w.T), rule, topology.name)
    rule = f"{caller}: a network of {network.num_devices} devices needs as many workers"
    require(topology.n == network.num_devices, rule, topology.n)
    device = range(topology.n) if placement is None else placement
    links = [(int(i), int(j)) for i, j in np.argwhere(np.triu(w, 1))]
    both = [(device[i], device[j]) for i, j in links]
    both += [(b, a) for a, b in both]
    kept = topk_per_edge(network, both, num_elements, ratio)
    shares = [min(kept[both[k]], kept[both[k + len(links)]]) for k in range(len(links))]
    found: list[LinksAlike] = []
    left = sorted(zip(shares, links, strict=True))
    while left:
        least = left[0][0]
        # The upper limit keeps dense links out of groups that compress.
        most = min(ALIKE * least, num_elements)
        group = [link for k, link in left if k == least or k < most]
        left = left[len(group) :]
        part = np.eye(topology.n)
        for i, j in group:
            part[[i, j], [j, i]] = w[i, j]
            part[[i, j], [i, j]] -= w[i, j]
        share = least / num_elements
        name = f"{topology.name}, {share:.3g} sent"
        found.append(LinksAlike(from_matrix(part, name=name), share))
    return found
