"""Undirected graphs with Metropolis-Hastings weights: trees, stars, random graphs."""

import itertools
import math
from collections.abc import Iterable
from typing import Any

import numpy as np

from bagua_jax._internal.arguments import require_share
from bagua_jax._internal.text.tabular import natural
from bagua_jax.topologies import _drawn
from bagua_jax.topologies.base import (
    Topology,
    keeps_arguments,
    reached,
    require_few,
    require_workers,
    weighted_step,
)
from bagua_jax.topologies.matrix import from_matrix

__all__ = [
    "binary_tree",
    "erdos_renyi",
    "from_edges",
    "from_networkx",
    "path",
    "star",
]

_CHUNK_ROWS = 256  # matrix rows that are processed together
_MAX_DRAWS = 1000  # attempts to draw a connected graph
# Limit on the matrix entries (n^2 per attempt) that are drawn in all attempts together.
# Ten attempts are always allowed.
_MAX_DRAWN_ENTRIES = 2**26
# No graph is drawn if this many isolated workers are expected, because the probability
# of a connected graph is then about e^-14.
_MAX_EXPECTED_ISOLATED = 14.0


def from_edges(n: int, edges: Iterable[Any], *, name: str = "from_edges") -> Topology:
    r"""Mix over the edges of an undirected graph with Metropolis-Hastings weights.

    With :math:`d_i` the number of neighbours of worker i,

    .. math:: W_{ij} = \frac{1}{1 + \max(d_i, d_j)},
              \quad W_{ii} = 1 - \sum_{j \ne i} W_{ij}

    W is symmetric and doubly stochastic on any graph.

    Args:
        n: number of workers, at least 1.
        edges: pairs of workers in 0..n-1, in any order, or an array [edges, 2], as
            ``np.loadtxt`` reads it. Repeated edges count once, and self-loops are
            ignored. Triples also have a weight :math:`W_{ij} = W_{ji}`, which replaces
            that of Metropolis-Hastings, unless all of them are 1.
        name: name of the topology, also used in errors.

    Returns:
        A symmetric topology of period 1. A worker sends one message to each neighbour,
        in as many rounds as the largest degree, the fewest possible.

    Raises:
        ValueError: if n < 1, an edge has ends outside 0..n-1 or names instead of
            numbers, the graph is not connected, or a worker's weights sum to more than
            1.

    References:
        Xiao, Boyd, Lall, `Distributed Average Consensus with Time-Varying Metropolis
        Weights`, 2006.

    Example:
        >>> from_edges(3, [(0, 1), (1, 2)]).mixing_matrix().round(3).tolist()
        [[0.667, 0.333, 0.0], [0.333, 0.333, 0.333], [0.0, 0.333, 0.667]]
    """
    require_workers(name, n)
    linked = np.zeros((n, n), bool)
    pairs, given = _parse_edges(n, edges, name)
    i, j = pairs.T
    linked[i, j] = linked[j, i] = i != j
    if not reached(linked).all():
        raise ValueError(
            f"{name}: the graph must be connected, and these edges divide its {n} "
            "workers into separate parts. Add edges between them."
        )
    if given is not None:
        return _from_weights(n, pairs, given, name)
    degrees = linked.sum(0)
    weights: dict[tuple[int, int], float] = {}
    for start in range(0, n, _CHUNK_ROWS):  # to save memory
        i, j = np.nonzero(linked[start : start + _CHUNK_ROWS])
        i += start
        rows = np.zeros((min(_CHUNK_ROWS, n - start), n))
        rows[i - start, j] = edge_weights = 1 / (1 + np.maximum(degrees[i], degrees[j]))
        pairs = zip(i.tolist(), j.tolist(), strict=True)
        weights |= zip(pairs, edge_weights.tolist(), strict=True)
        own = (1 - rows.sum(1)).tolist()
        weights |= {(start + k, start + k): x for k, x in enumerate(own)}
    require_few(name, len(weights) - n)
    return Topology(name, n, (weighted_step(n, weights),))


def _parse_edges(
    n: int, edges: Iterable[Any], name: str
) -> tuple[np.ndarray, np.ndarray | None]:
    """Check edges, and return [edges, 2] integers, and their weights or ``None``."""
    listed = edges if isinstance(edges, np.ndarray) else list(edges)
    if not len(listed):
        return np.zeros((0, 2), int), None
    try:
        found = np.atleast_2d(np.asarray(listed))
    except ValueError:  # rows of unequal length
        found = np.array([["?"]])
    if found.dtype.kind not in "iuf" or found.ndim != 2 or found.shape[1] not in (2, 3):
        raise ValueError(
            f"{name}: edges must be pairs of worker numbers, or triples with a weight; "
            f"the first is {listed[0]!r}. For text use [(int(a), int(b)) for a, b in "
            "edges], or bagua_jax.topologies.load(path), which assigns numbers to "
            "names."
        )
    ends = found[:, :2]
    inside = ((ends >= 0) & (ends < n) & (ends == np.floor(ends))).all(1)
    if not inside.all():
        wrong = tuple(ends[~inside][0].tolist())
        raise ValueError(
            f"{name}: edges must join workers 0..{n - 1}, got {wrong!r}. Number the "
            "workers from 0, and pass n as their number."
        )
    weights = found[:, 2].astype(float) if found.shape[1] == 3 else None
    weights = None if weights is not None and (weights == 1).all() else weights
    return ends.astype(int), weights


def _from_weights(n: int, pairs: np.ndarray, given: np.ndarray, name: str) -> Topology:
    """Mix with given weights; a worker's own weight is 1 minus their sum."""
    w = np.zeros((n, n))
    for (i, j), weight in zip(pairs.tolist(), given.tolist(), strict=True):
        if i != j and w[i, j] not in (0, weight):
            raise ValueError(
                f"{name}: an edge must have one weight, and ({i}, {j}) has {w[i, j]} "
                f"and {weight}."
            )
        w[i, j] = w[j, i] = weight if i != j else 0
    sums = w.sum(1)
    worst = int(np.argmax(sums))
    if not (given >= 0).all() or not sums[worst] <= 1 + 1e-12:
        raise ValueError(
            f"{name}: the weights of a worker's edges must be >= 0 and sum to at most "
            f"1, because its own weight is the rest; those of worker {worst} sum to "
            f"{sums[worst]:.6g}. Without weights, Metropolis-Hastings weights are used."
        )
    np.fill_diagonal(w, np.maximum(1 - sums, 0))
    return from_matrix(w, name=name)


def star(n: int) -> Topology:
    r"""Mix with the hub, worker 0, which mixes with all workers.

    The Metropolis weights are :math:`W = I - L/n`, where L is the graph's Laplacian:

    .. math:: x_i' = x_i + \tfrac1n (x_0 - x_i), \quad
              x_0' = \tfrac1n \sum_j x_j

    Args:
        n: number of workers, at least 1.

    Returns:
        A symmetric topology of period 1. Eigenvalues: 1; 1 - 1/n, n-2 times; 0.
        Contraction 1 - 1/n for n > 2. A leaf sends one message and the hub n-1, in n-1
        rounds, because the hub receives one message per round.

    Raises:
        ValueError: if n < 1.

    Example:
        >>> round(star(4).contraction, 4), star(4).messages, star(4).max_degree
        (0.75, 1.5, 3)
    """
    require_workers("star", n)
    return from_edges(n, ((0, i) for i in range(1, n)), name="star")


def path(n: int) -> Topology:
    r"""Mix with the left and the right neighbour on a line.

    .. math:: x_i' = \tfrac13 (x_{i-1} + x_i + x_{i+1}), \quad
              x_0' = \tfrac13 (2 x_0 + x_1)

    and likewise at the other end. These are the Metropolis weights. With n = 2 both
    workers get the mean.

    Args:
        n: number of workers, at least 1.

    Returns:
        A symmetric topology of period 1; in two rounds, inner workers send two messages
        and the workers at the ends send one. Eigenvalues: (1 + 2 cos(pi k / n)) / 3 for
        n > 2.

    Raises:
        ValueError: if n < 1.

    Example:
        >>> round(path(8).contraction, 4)
        0.9493
    """
    require_workers("path", n)
    return from_edges(n, itertools.pairwise(range(n)), name="path")


def binary_tree(n: int) -> Topology:
    r"""Mix with the parent :math:`\lfloor (i-1)/2 \rfloor` and the two children.

    Metropolis weights: 1/4 on edges that touch a worker with three neighbours, 1/3 or
    1/2 on other edges.

    Args:
        n: number of workers, at least 1; they fill the tree row by row from the root,
            worker 0.

    Returns:
        A symmetric topology of period 1. A worker sends at most three messages, in
        three rounds: 2(n-1)/n on average. Its eigenvalues have no closed form.

    Raises:
        ValueError: if n < 1.

    Example:
        >>> binary_tree(7).mixing_matrix()[1].round(3).tolist()
        [0.25, 0.25, 0.0, 0.25, 0.25, 0.0, 0.0]
    """
    require_workers("binary_tree", n)
    return from_edges(n, (((i - 1) // 2, i) for i in range(1, n)), name="binary_tree")


@_drawn.unless_seeded
@keeps_arguments
def erdos_renyi(n: int, p: float | None = None, seed: int = 0) -> Topology:
    r"""Mix over a random graph G(n, p), which has each edge with probability p.

    The graph is drawn on the host when the function is called, and is redrawn until it
    is connected. It has Metropolis-Hastings weights, as in :func:`from_edges`.

    Args:
        n: number of workers, at least 1.
        p: in (0, 1]; by default :math:`\min(1, 2 \ln n / n)`, twice the threshold above
            which nearly all graphs are connected.
        seed: equal seeds draw equal graphs.

    Returns:
        A symmetric topology of period 1; a worker sends as many messages as it has
        neighbours, p (n-1) on average, in as many rounds as the largest degree. Its
        eigenvalues have no closed form.

    Raises:
        ValueError: if n < 1, p is outside (0, 1], or no connected graph is found in
            up to 1,000 draws (fewer for large n).

    References:
        Erdős, Rényi, `On Random Graphs I`, 1959.

    Example:
        >>> erdos_renyi(16, 0.4, seed=1).connected
        True
    """
    require_workers("erdos_renyi", n)
    if p is None:
        p = min(1.0, 2 * math.log(n) / n) if n > 1 else 1.0
    why = "It is the probability of an edge; the default is 2 ln(n)/n."
    require_share("erdos_renyi", "p", p, why)
    rng = np.random.default_rng(seed)
    draws = max(10, min(_MAX_DRAWS, _MAX_DRAWN_ENTRIES // n**2))
    for _ in range(draws if n * (1 - p) ** (n - 1) < _MAX_EXPECTED_ISOLATED else 0):
        rows = (min(_CHUNK_ROWS, n - start) for start in range(0, n, _CHUNK_ROWS))
        linked = np.triu(np.vstack([rng.random((k, n)) < p for k in rows]), k=1)
        if reached(linked | linked.T).all():
            require_few("erdos_renyi", 2 * int(linked.sum()))
            edges = zip(*np.nonzero(linked), strict=True)
            return from_edges(n, edges, name="erdos_renyi")
    raise ValueError(
        f"erdos_renyi: found no connected graph with n={n} and p={p}. Use a "
        f"larger p: above ln(n)/n = {math.log(n) / n:.3g}, most are connected."
    )


def from_networkx(graph: Any) -> Topology:
    """Mix over the edges of a networkx graph with Metropolis-Hastings weights.

    Worker i is the i-th node in sorted order. Numbers in text, such as the names of
    GraphML, are sorted as numbers: "10" comes after "9". Weights of edges and
    self-loops are ignored, and parallel edges count once: see :func:`from_edges`.

    Args:
        graph: an undirected, connected ``networkx.Graph`` whose nodes can be sorted.

    Returns:
        A symmetric topology of period 1, as :func:`from_edges` gives it.

    Raises:
        TypeError: if it is not a graph.
        ValueError: if it is directed, empty or not connected, or its nodes cannot be
            sorted.

    Example:
        With networkx installed::

            topologies.from_networkx(networkx.petersen_graph())
    """
    if not all(hasattr(graph, name) for name in ("nodes", "edges", "is_directed")):
        raise TypeError(
            f"from_networkx: graph must be a networkx.Graph, got {graph!r:.80}. Use "
            "from_edges for pairs of workers, or from_matrix for weights."
        )
    if graph.is_directed():
        raise ValueError(
            "from_networkx: the graph must be undirected: Metropolis-Hastings weights "
            "need messages both ways. Pass graph.to_undirected(), or your weights to "
            "from_matrix(w, stochastic='column')."
        )
    if not graph.nodes:
        raise ValueError(
            "from_networkx: the graph must have at least one node, got an empty one."
        )
    try:
        is_text = all(isinstance(node, str) for node in graph.nodes)
        nodes = sorted(graph.nodes, key=natural if is_text else None)
    except TypeError as error:
        raise ValueError(
            f"from_networkx: nodes must be sortable, to number the workers: {error}. "
            "Use networkx.convert_node_labels_to_integers(graph)."
        ) from None
    number = {node: i for i, node in enumerate(nodes)}
    edges = ((number[a], number[b]) for a, b in graph.edges())
    return from_edges(len(nodes), edges, name="from_networkx")
