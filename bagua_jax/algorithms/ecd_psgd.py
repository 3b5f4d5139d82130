"""ECD-PSGD: gossip on estimates that are updated by compressed extrapolations."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax.algorithms import shards, weights
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["EcdPsgdState", "ecd_psgd"]


class EcdPsgdState(NamedTuple):
    """State of :func:`ecd_psgd`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # The weighted sum of the estimates y_j of the neighbours' models, sum_j W_ij y_j,
    # minus this worker's model; 0 at first. Like params in float32, worker-local.
    offset: optax.Params
    key: jax.Array  # [] typed PRNG key; equal on all workers
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    is_relative = True  # to the model; `local_training` resets it for a pruned weight

    def resized(self, like, params, workers):
        """Give every worker the mean offset; after a loss, zero.

        The survivors' mean estimate is not their mean model. Every later step would add
        that difference again.
        """
        if any(leaf.gone for leaf in jax.tree.leaves(self.offset)):
            offset = optax.tree.zeros_like(like.offset)
        else:
            offset = shards.mean(self.offset, like.offset, workers)
        count, key = resizing.mean((self.count, self.key), workers)
        return EcdPsgdState(count, offset, key, optax.tree.zeros_like(like.stamp))


@algorithm("weight", "gossip")
def ecd_psgd(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Mix model estimates that are updated with compressed extrapolations (ECD).

    With y_j the estimate that all workers have of worker j's model, at first the common
    x_0, in step t = 1, 2, ...:

    .. math::
        x_i^{t+1} &= \sum_j W_{ij}\, y_j^t + u_i

        z_i &= \big(1 - \tfrac t2\big)\, x_i^t + \tfrac t2\, x_i^{t+1}

        y_i^{t+1} &= \big(1 - \tfrac 2t\big)\, y_i^t + \tfrac 2t\, C(z_i)

    x_i is the model of worker i, and u_i is the update from its optimizer.
    Extrapolating the model to z_i lets an estimate weight the new message by only 2/t,
    which averages out the compression noise. Only the mixture of the estimates is
    needed. It follows the same recursion, so that no worker stores an estimate of a
    neighbour.

    Args:
        compressor: C, unbiased and stateless. Its noise should be bounded, because z
            grows with t for as long as the models move.
        topology: W, doubly stochastic and the same on all steps; a name or a
            ``Topology``.

    Returns:
        All workers must start from equal params.

    Communication:
        For each bucket one collective-permute of the payload to each neighbour.

    State:
        One tree like params, worker-local, for any number of neighbours: the mixture
        of the estimates minus the model. ``bagua_jax.resize`` keeps their mean.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        If each message adds noise of variance v, the error of an estimate has the
        variance 4v after one step, and after t >= 2 steps

        .. math:: \frac{2v}{3}\, \frac{2t - 1}{t (t - 1)} \approx \frac{4v}{3t}

        The first steps do no harm: estimates are exact before step 1, whose weights are
        -1 and 2, and step 2, with the weights 0 and 1, forgets the noise of step 1.
        Noise that is proportional to z, such as that of random sparsification, grows
        with t and does not average out. With ``identity()`` it is
        ``decentralized(combine="before")``.

        A long run at a constant rate leaves the optimum, in any precision: gradient
        noise makes z grow with t, and a quantizer's noise grows with its range.

    Differences from the paper:
        The state has the mixture of the estimates, not one estimate per neighbour:
        equal up to rounding, because W does not change.

    References:
        Tang et al., `Communication Compression for Decentralized Training`, 2018 (arXiv
        1803.06443), the extrapolation scheme; its difference scheme is
        ``low_precision_decentralized``. The variance is derived from the recursion.

    Example:
        Mixing comes before the update: neighbours notice an update one step later.

        >>> from bagua_jax import compressors
        >>> tx = ecd_psgd(compressors.identity(), axis_name="workers")
        >>> def two_steps(u):
        ...     x, state = jnp.zeros_like(u), tx.init(jnp.zeros_like(u))
        ...     for u in (u, jnp.zeros_like(u)):
        ...         updates, state = tx.update(u, state, x)
        ...         x = x + updates
        ...     return x
        >>> x = jax.vmap(two_steps, axis_name="workers")(jnp.array([3.0, 0.0, 0.0]))
        >>> x.round(5).tolist()
        [1.0, 1.0, 1.0]
    """
    caller = "ecd_psgd"
    check_length = compatibility.require_compressor(
        caller, compressor, compatibility.WEIGHED, warns_by_length=True
    )
    static = weights.static("the mixture of estimates needs constant weights")
    graph = weights.graph_of(topology, axis_name, caller, static)
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        return EcdPsgdState(
            count=jnp.zeros([], jnp.int32),
            offset=storage.zeros(params),
            key=jax.random.key(seed),
            stamp=None,
        )

    def step(updates, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, state.offset)
        mixing = graph().steps[0]
        count = branches.increment(state.count)

        def gossip(u, x, offset, codec, key):
            check_length(x.size)
            t = count.astype(x.dtype)
            move = offset + u
            z = x + t / 2 * move
            _, mixed = weights.send(z, codec, mixing, axis_name, key)
            return x + move, 2 / t * (mixed - x - offset) - u

        x, offset = weights.exchange(
            gossip,
            weights.worker_copy(updates, axis_name),
            weights.worker_copy(params, axis_name),
            state.offset,
            plan=plan,
            batched=True,
            extras=primitives.own_blocks(compressor, plan, axis_name=axis_name),
            axis_name=axis_name,
            caller=caller,
            padding=compressor.facts.padding,
            keys=jax.random.fold_in(state.key, state.count),
        )
        return x, EcdPsgdState(count, offset, state.key, None)

    def recover(state, restart):
        offset = restart.of_shard().with_mean(state.offset)
        return state._replace(offset=offset)

    return weights.transform_updates(
        caller, init, step, axis_name, bucket_bytes, recover=recover
    )
