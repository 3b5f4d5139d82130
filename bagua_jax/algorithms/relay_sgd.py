"""RelaySGD: means of all models, relayed along a tree, some steps late."""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax.algorithms import shards, weights
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["RelaySGDState", "relay_sgd"]

# For each named topology, the most neighbours that a worker can have.
_MAX_DEGREES = {"path": 2, "binary_tree": 3}


class RelaySGDState(NamedTuple):
    """State of :func:`relay_sgd`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # For each neighbour, the mean model of all workers on that neighbour's side of the
    # tree, minus this worker's model; 0 at first. Each is like params in float32, and
    # worker-local.
    offsets: tuple[optax.Params, ...]

    is_relative = True  # to the model; `local_training` resets it for a pruned weight

    def resized(self, like, params, workers):
        """Replace all messages by the new model, as at the start."""
        count = resizing.mean(self.count, workers)
        return RelaySGDState(count, optax.tree.zeros_like(like.offsets))


@algorithm("weight", "gossip")
def relay_sgd(
    *,
    axis_name: AxisName,
    topology: str | Topology = "binary_tree",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Relay models along a tree, so that every worker averages all models (RelaySGD).

    Every worker sends to each neighbour the mean model of its own side of their edge:
    its model, and the last messages of its other neighbours. With :math:`s_{i \to j}`
    the number of workers on i's side of the edge to j, and :math:`m_{i \to j} = x_0` at
    first:

    .. math::
        x_i^{1/2} &= x_i + u_i

        m_{i \to j} &\leftarrow \frac{1}{s_{i \to j}} \Big( x_i^{1/2} +
        \sum_{k \in N_i,\, k \ne j} s_{k \to i}\, m_{k \to i}^{\text{old}} \Big)

        x_i &\leftarrow \frac1n \Big( x_i^{1/2} + \sum_{j \in N_i} s_{j \to i}\,
        m_{j \to i} \Big)

    x_i is the model of worker i, and u_i is the update from its optimizer. N_i is the
    set of its neighbours, and m is a message.

    Args:
        topology: ``"binary_tree"`` or ``"path"``, or a ``Topology`` whose links are a
            tree: connected, both ways, n-1 edges, the same on all steps. Its weights do
            not matter.

    Communication:
        Each worker sends a different message to each neighbour: for each bucket and
        permutation of the tree one collective-permute of float32. On average a worker
        sends 2(n-1)/n messages per bucket.

    State:
        As many worker-local trees like params as the largest number of neighbours of
        any worker: the last messages minus the worker's model. ``bagua_jax.resize``
        sets them to zero.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        A worker's model is the mean of all models, each delayed by the length of its
        path: with :math:`d_{ij}` the number of edges between two workers,

        .. math:: x_i^{t+1} = \frac1n \sum_j x_j^{1/2}\big(t - \max(d_{ij} - 1, 0)\big)

        where models before the start are x_0. All workers have the same weight.
        Therefore, with a constant step size and exact gradients, all converge to the
        optimum of the mean, however different they are. On quadratics and any tree it
        is stable if every worker alone is stable, :math:`\gamma h_i < 2` for learning
        rate gamma and curvature h_i, because it averages points that have contracted.
        With two workers, or at the centre of a star, the method is parallel SGD.

    Differences from the paper:
        Messages hold means instead of sums. In the paper, counts are sent with the
        messages, and x_0 replaces workers whose messages have not arrived yet. Here no
        message is lost, so that the counts are known, and x_0 is in the first messages:
        equal up to rounding.

    References:
        Vogels et al., `RelaySum for Decentralized Deep Learning on Heterogeneous Data`,
        2021 (arXiv 2110.04175).

    Example:
        On a path of three workers the two ends hear of each other one step late.

        >>> tx = relay_sgd(axis_name="workers", topology="path")
        >>> def two_steps(u):
        ...     x, state = jnp.zeros_like(u), tx.init(jnp.zeros_like(u))
        ...     for u in (u, jnp.zeros_like(u)):
        ...         updates, state = tx.update(u, state, x)
        ...         x = x + updates
        ...     return x
        >>> x = jax.vmap(two_steps, axis_name="workers")(jnp.array([9.0, 0.0, 0.0]))
        >>> x.round(5).tolist()
        [2.0, 2.0, 4.0]
    """
    caller = "relay_sgd"
    graph = weights.graph_of(topology, axis_name, caller, _require_tree)
    if isinstance(topology, str) and topology not in _MAX_DEGREES:
        raise ValueError(
            f"{caller}: if given by name, the topology must be one of "
            f"{', '.join(map(repr, _MAX_DEGREES))}, got {topology!r}. Pass any other "
            "tree as a Topology, such as topologies.star(8)."
        )
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        if isinstance(topology, Topology):
            slots = len(topology.steps[0].sends)
        else:
            slots = _MAX_DEGREES[topology]  # the number of workers may be unknown here
        offsets = tuple(storage.zeros(params) for _ in range(slots))
        return RelaySGDState(jnp.zeros([], jnp.int32), offsets)

    def step(updates, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, *state.offsets)
        tree = graph()
        mixing, peers = tree.steps[0], primitives.peer_axis(axis_name)
        links = [mixing._replace(sends=(send,)) for send in mixing.sends]
        index = primitives.axis_index(peers, caller)
        *messages, average = jnp.asarray(_relay_weights(tree))[index]

        def relay(x, before, *offsets):
            known = [x, *(before + offset for offset in offsets)]
            heard = []
            for shares, link in zip(messages, links, strict=True):
                message = _weighted_sum(shares, known)
                heard += primitives.neighbours(message, link, axis_name=peers)
            x = _weighted_sum(average, [x, *heard])
            return x, *(message - x for message in heard)

        used, unused = state.offsets[: len(links)], state.offsets[len(links) :]
        x, *offsets = weights.exchange(
            relay,
            weights.adapt(params, updates, axis_name),
            weights.worker_copy(params, axis_name),
            *used,
            plan=plan,
            axis_name=axis_name,
            caller=caller,
        )
        return x, RelaySGDState(branches.increment(state.count), (*offsets, *unused))

    return weights.transform_updates(caller, init, step, axis_name, bucket_bytes)


def _weighted_sum(shares: jax.Array, models: list[jax.Array]) -> jax.Array:
    # By differences, because float32 shares do not add up to exactly 1.
    first, *others = models
    pairs = zip(shares[1:].astype(first.dtype), others, strict=True)
    return first + sum(share * (x - first) for share, x in pairs)


@functools.lru_cache(maxsize=64)
def _relay_weights(tree: Topology) -> np.ndarray:
    """Return the weights of a worker's own model and of the messages it has received.

    Returns:
        An array [n, sends + 1, 1 + sends], for n workers and the number of the tree's
        ``sends``. For each worker, there is one row for each message that it sends, and
        a last row for its new model. Column 0 weights its own model.
    """
    n, sends = tree.n, tree.steps[0].sends
    sent_to = [dict(send.pairs) for send in sends]
    received_from = [{j: i for i, j in pairs.items()} for pairs in sent_to]

    parent, order = {0: 0}, [0]  # the tree with worker 0 as its root
    for i in order:
        found = [to[i] for to in sent_to if i in to and to[i] not in parent]
        parent |= dict.fromkeys(found, i)
        order += found
    subtree_size = np.ones(n, int)  # includes the worker itself
    for i in reversed(order[1:]):
        subtree_size[parent[i]] += subtree_size[i]

    shares = np.zeros((n, len(sends) + 1, 1 + len(sends)))
    for i in range(n):
        own = np.eye(1, 1 + len(sends))[0]
        sizes = own.copy()
        for k, by in enumerate(received_from, start=1):
            if i in by:  # number of workers on that neighbour's side
                is_child = by[i] != parent[i]
                sizes[k] = subtree_size[by[i]] if is_child else n - subtree_size[i]
        shares[i, -1] = sizes / n
        for k, to in enumerate(sent_to):
            if i in to:  # a message leaves out what its receiver has sent
                others = [by.get(i) != to[i] for by in received_from]
                side_sizes = np.where([True, *others], sizes, 0)
                shares[i, k] = side_sizes / side_sizes.sum()
    return shares


def _require_tree(topology: Topology, caller: str) -> None:
    n, mixing = topology.n, topology.steps[0]
    links = [pair for send in mixing.sends for pair in send.pairs]
    both_ways = set(links) & {(j, i) for i, j in links}
    if (
        topology.period != 1
        or not len(links) == len(both_ways) == 2 * (n - 1)
        or not topology.connected
    ):
        raise ValueError(
            f"{caller}: the topology must be a tree of period 1: n={n} workers joined "
            f"both ways by {n - 1} edges, so that there is one path between any two; "
            f"{topology.name!r} is not one. Use 'path' or 'binary_tree', "
            "topologies.star, or from_edges with the edges of a tree."
        )
