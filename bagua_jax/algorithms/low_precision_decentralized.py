"""Low-precision decentralized training: compressed differences between neighbours."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing, topologies
from bagua_jax._internal import checks
from bagua_jax.algorithms import shards, weights
from bagua_jax.compressors import Compressor, compatibility, minmax_uint8
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["LowPrecisionDecentralizedState", "low_precision_decentralized"]


class LowPrecisionDecentralizedState(NamedTuple):
    """State of :func:`low_precision_decentralized`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    # This worker's model as its neighbours know it, followed by a copy of one
    # neighbour's model for each entry of the topology's `sends`. Each is like params in
    # float32, and worker-local.
    replicas: tuple[optax.Params, ...]
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    def resized(self, like, params, workers):
        """Make every replica the mean of the public models."""
        public = shards.mean(self.replicas[0], like.replicas[0], workers)
        count, key = resizing.mean((self.count, self.key), workers)
        replicas = (public,) * len(like.replicas)
        stamp = optax.tree.zeros_like(like.stamp)
        return LowPrecisionDecentralizedState(count, key, replicas, stamp)


@algorithm("weight", "gossip")
def low_precision_decentralized(
    compressor: Compressor = minmax_uint8(),  # noqa: B008  (immutable)
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    local_steps: int = 1,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Mix with neighbours by compressed differences to replicas (DCD-PSGD).

    Every worker holds its public model :math:`\hat x_i` and a replica of each
    neighbour's, all starting at the common x_0. On steps 0, H, 2H, ...:

    .. math::
        z_i &= (x_i + u_i) + \sum_j W_{ij} \hat x_j - 2 \hat x_i,\quad q_i = C(z_i)

        \hat x_j &\leftarrow \hat x_j + q_j \ \text{ for } j = i \text{ and its
        neighbours},\qquad x_i' = \hat x_i

    x_i is the model of worker i, and u_i is the update from its optimizer. On the ring
    with weights 1/3, z_i is the original's
    :math:`z = x + \tfrac13 L + \tfrac13 R - \tfrac53 w`, where L and R are the replicas
    of the two neighbours and w is the public model. Replicas are updated with the
    compressed difference that was sent, so that a worker's copy of a neighbour equals
    the neighbour's own.

    Args:
        compressor: C, stateless; one range or norm for each bucket.
        topology: W, symmetric and the same on all steps; a name or a ``Topology``.

    Returns:
        All workers must start from equal params.

    Raises:
        ValueError: if ``init`` runs where the axis is not mapped, and the topology is a
            name whose number of neighbours depends on n; if a state was made for
            another number of neighbours.

    Communication:
        Every H steps, for each bucket one collective-permute of the payload to each
        neighbour: with 8 bits per element, a quarter of the bytes of ``decentralized``.

    State:
        1 + (number of neighbours) trees like params, worker-local.
        ``bagua_jax.resize`` keeps the mean of the public models.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The mean of the workers' models changes by the mean update plus the mean
        compression error. It is stable if compression errors are small compared to the
        topology's spectral gap. With large errors it diverges for any step size.

    Differences from the original:
        It accepts any symmetric topology and any compressor. Replicas are part of the
        state and survive a restart. A hierarchy is opt-in.

    References:
        Tang et al., `Communication Compression for Decentralized Training`, 2018. Gan
        et al., BAGUA, 2021 (arXiv 2107.01499), ``low_precision_decentralized``.

    Example:
        >>> tx = low_precision_decentralized(axis_name="workers")
        >>> params, updates = jnp.zeros((3, 1)), jnp.array([[3.0], [0.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [3.0, 0.0, 0.0]
    """
    caller = "low_precision_decentralized"
    need = weights.static("replicas need constant, mutual neighbours", symmetric=True)
    graph = weights.graph_of(topology, axis_name, caller, need)
    checks.require_options(caller, local_steps=local_steps)
    check_length = compatibility.require_compressor(
        caller, compressor, warns_by_length=True
    )
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        copies = 1 + _num_neighbours(topology, axis_name, caller)
        return LowPrecisionDecentralizedState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            replicas=tuple(storage.copy(params) for _ in range(copies)),
            stamp=None,
        )

    def step(x, state, plan):
        shards.warn_of_zeros(caller, axis_name, *state.replicas)
        mixing, peers = graph().steps[0], primitives.peer_axis(axis_name)

        def gossip(x, own, *theirs, key):
            check_length(x.size)
            z = x + primitives.mix(own, theirs, mixing, axis_name=peers) - 2 * own
            own, *theirs = primitives.exchange_compressed(
                z, compressor, mixing, axis_name=peers, key=key, onto=(own, *theirs)
            )
            return own, own, *theirs

        def exchange(trees):
            return weights.exchange(
                gossip,
                *trees,
                plan=plan,
                batched=True,
                axis_name=axis_name,
                caller=caller,
                padding=compressor.facts.padding,
                keys=jax.random.fold_in(state.key, state.count),
            )

        due = state.count % local_steps == 0
        used, spare = _split_replicas(state.replicas, graph(), caller)
        x, *used = branches.update_every(due, local_steps, exchange, (x, *used))
        count = branches.increment(state.count)
        return x, state._replace(count=count, replicas=(*used, *spare))

    def recover(state, restart):
        used, spare = _split_replicas(state.replicas, graph(), caller)
        used = restart.of_shard().with_replicas(graph(), used)
        return state._replace(replicas=(*used, *spare))

    return weights.transform(
        caller,
        init,
        step,
        axis_name,
        bucket_bytes,
        model_copy=weights.SharedCopy("replicas"),
        recover=recover,
    )


def _split_replicas(replicas: tuple, graph: Topology, caller: str) -> tuple:
    """Return the replicas in use, and those that a single worker has no use for."""
    needed = 1 + len(graph.steps[0].sends)
    if len(replicas) < needed or (len(replicas) > needed and graph.n > 1):
        raise ValueError(
            f"{caller}: on {graph.n} workers, the topology {graph.name!r} needs a "
            f"state with {needed} replicas; got {len(replicas)}. The state was made "
            "for other workers or another topology. Give all workers the same model, "
            "and call `init` again."
        )
    return replicas[:needed], replicas[needed:]


def _num_neighbours(topology: str | Topology, axis_name: AxisName, caller: str) -> int:
    if isinstance(topology, Topology):
        return len(topology.steps[0].sends)
    try:
        n = primitives.num_peers(axis_name, caller)
    except NameError:
        if topology == "ring":
            return 2  # for every n above 1
        raise ValueError(
            f"{caller}: outside the axis {axis_name!r} `init` cannot know how many "
            f"neighbours {topology!r} has. Pass the topology itself, such as "
            f"topologies.{topology}(8), or call `init` where the axis is mapped."
        ) from None
    return len(topologies.resolve(topology, n, caller).steps[0].sends)
