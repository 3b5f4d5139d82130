"""Find a good placement of workers on the devices of a heterogeneous network."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from bagua_jax._internal.arguments import require
from bagua_jax.network.base import Network

if TYPE_CHECKING:
    from bagua_jax.topologies import Topology

__all__ = ["Placement", "embed"]

EXACT = 8  # up to this many devices every placement is tried
SHUFFLES = 4  # random starting points of the local search, above EXACT devices


class Placement(NamedTuple):
    """A placement of workers on devices."""

    device_of: tuple[int, ...]  # the device of each worker
    slowest: float  # seconds of the slowest edge
    total: float  # sum of the seconds of all edges
    exact: bool  # True for the global optimum, False for a local one


def embed(
    network: Network,
    topology: Topology | Sequence[tuple[int, int]],
    num_bytes: float,
    *,
    objective: Literal["slowest", "total"] = "slowest",
) -> Placement:
    r"""Place workers on devices so that the edges between them are fast.

    Minimizes the time of the slowest edge, or the sum over all edges; ties are broken
    by the other objective. An edge between workers u and v takes
    :math:`\alpha_{ij} + b/\beta_{ij}` on their devices i and j, as if no other edge
    were used. Here alpha is the latency, beta the bandwidth, and b is ``num_bytes``.

    Up to 8 devices every placement is tried. For more, a local search is used:
    two workers are swapped, or a range of them is reversed (2-opt on a ring). The
    search starts from the given order, a chain of nearest neighbours and four random
    orders. It is deterministic.

    Args:
        network: a network with one device per worker.
        topology: a topology, of which the edges of a whole period are used; or (source,
            target) pairs of workers, such as ``[(i, (i + 1) % n), ...]`` for the ring
            of an all-reduce.
        num_bytes: bytes of one message.
        objective: ``"slowest"`` or ``"total"``.

    Raises:
        ValueError: if there are not as many workers as devices, or the objective is
            unknown.

    Example (five regions: a ring in the preset's order, and the best one):
        >>> from bagua_jax import topologies
        >>> from bagua_jax.network import gossip, preset
        >>> net, ring = preset("geo", num_nodes=5), topologies.ring(5)
        >>> best = embed(net, ring, num_bytes=10e6).device_of
        >>> before, after = (gossip(net, 10e6, ring, p) for p in (None, best))
        >>> best, f"{before.seconds:.2f} s, {after.seconds:.2f} s"
        ((0, 3, 1, 2, 4), '0.85 s, 0.54 s')
    """
    rule = "embed: objective must be 'slowest' or 'total'"
    require(objective in ("slowest", "total"), rule, objective)
    n = network.num_devices
    edges, workers = _unique_edges(topology, n)
    rule = f"embed: a network of {n} devices needs {n} workers, and edges between them"
    named = set(edges.ravel().tolist())
    require(workers == n and named <= set(range(n)), rule, (workers, sorted(named)))
    seconds = network.seconds(num_bytes)

    def score(orders: np.ndarray) -> np.ndarray:
        """Map orders [m, n] to (max, sum) of edge times [m, 2], objective first."""
        costs = seconds[orders[:, edges[:, 0]], orders[:, edges[:, 1]]]
        both = [costs.max(axis=1, initial=0.0), costs.sum(axis=1)]
        return np.stack(both if objective == "slowest" else both[::-1], axis=1)

    if n <= EXACT:
        every = np.array([*itertools.permutations(range(n))])
        order = every[_argmin_row(score(every))]
    else:
        rng = np.random.default_rng(0)
        shuffles = [rng.permutation(n) for _ in range(SHUFFLES)]
        starts = [np.arange(n), _nearest_neighbour_order(seconds), *shuffles]
        ends = np.array([_local_search(score, start) for start in starts])
        order = ends[_argmin_row(score(ends))]
    costs = seconds[order[edges[:, 0]], order[edges[:, 1]]]
    return Placement(
        device_of=tuple(order.tolist()),
        slowest=float(costs.max(initial=0.0)),
        total=float(costs.sum()),
        exact=n <= EXACT,
    )


def _unique_edges(topology: Any, n: int) -> tuple[np.ndarray, int]:
    """Return the distinct edges [m, 2] without self-loops, and the worker count."""
    if hasattr(topology, "steps"):
        sends = [send for step in topology.steps for send in step.sends]
        pairs, workers = [pair for send in sends for pair in send.pairs], topology.n
    else:
        pairs, workers = topology, n
    edges = sorted({(int(u), int(v)) for u, v in pairs if u != v})
    return np.array(edges, int).reshape(-1, 2), workers


def _argmin_row(scores: np.ndarray) -> int:
    """Return the index of the lexicographically smallest row."""
    return int(np.lexsort(scores.T[::-1])[0])


def _local_search(
    score: Callable[[np.ndarray], np.ndarray], order: np.ndarray
) -> np.ndarray:
    """Apply the best swap or reversal for each worker, until none lowers the score."""
    moves = [_candidate_orders(len(order), i) for i in range(len(order) - 1)]
    (current,), idle = score(order[None]), 0
    for move in itertools.cycle(moves):
        tried = order[move]
        scores = score(tried)
        best = _argmin_row(scores)
        (a, b), (c, d) = scores[best], current * (1 - 1e-12)  # ignore rounding errors
        if a < c or (a <= current[0] and b < d):
            order, current, idle = tried[best], scores[best], 0
        else:
            idle += 1
        if idle == len(moves):
            break
    return order


def _candidate_orders(n: int, i: int) -> np.ndarray:
    """Return the orders that result from a swap or a range reversal at worker i."""
    identity = np.arange(n)
    swaps, reversals = np.tile(identity, (2, n - 1 - i, 1))
    for row, j in enumerate(range(i + 1, n)):
        swaps[row, [i, j]] = j, i
        reversals[row, i : j + 1] = identity[i : j + 1][::-1]
    return np.concatenate([swaps, reversals])


def _nearest_neighbour_order(seconds: np.ndarray) -> np.ndarray:
    """Return the order from device 0 that always picks the nearest unused device."""
    order, left = [0], set(range(1, len(seconds)))
    while left:
        order.append(min(left, key=lambda j: (seconds[order[-1], j], j)))
        left.remove(order[-1])
    return np.array(order)
