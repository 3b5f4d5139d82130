"""CHOCO-SGD: gossip on public copies that are updated by compressed differences."""

from typing import NamedTuple

import jax
import optax

from bagua_jax import buckets, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import precision, shards, weights
from bagua_jax.compressors import Compressor
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["ChocoSGDState", "choco_sgd"]


class ChocoSGDState(NamedTuple):
    """State of :func:`choco_sgd`; trees like params in float32, worker-local."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    public: optax.Params  # x_hat, the neighbours' view of this model; 0 at first
    aggregate: optax.Params  # s, the mixed public copies of the neighbours; 0 at first
    residual: optax.Params  # the rounding error of aggregate
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    def resized(self, like, params, workers):
        """Set all public copies, and therefore their mixture, to the mean copy."""
        public = shards.mean(self.public, like.public, workers)
        count, key = resizing.mean((self.count, self.key), workers)
        zeros = optax.tree.zeros_like((like.residual, like.stamp))
        return ChocoSGDState(count, key, public, public, *zeros)


@algorithm("weight", "gossip")
def choco_sgd(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    consensus_step_size: float,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Gossip with compressed differences and a small consensus step (CHOCO-SGD).

    .. math::
        x_i &\leftarrow x_i + u_i,\quad q_i = C(x_i - \hat x_i)

        \hat x_i &\leftarrow \hat x_i + q_i,\quad
        s_i \leftarrow s_i + \sum_j W_{ij} q_j

        x_i &\leftarrow x_i + \gamma (s_i - \hat x_i)

    x_i is the model of worker i, and u_i is the update from its optimizer. The *public
    copy* :math:`\hat x_i` is the neighbours' view of x_i. Public copies start at 0, so
    that the first messages carry the model itself. As
    :math:`s_i = \sum_j W_{ij} \hat x_j`, no worker needs a copy of a neighbour.

    Args:
        compressor: C, stateless; a contraction, biased or not.
        topology: W, doubly stochastic and the same on all steps; a name or a
            ``Topology``.
        consensus_step_size: gamma > 0: 1 without compression, and smaller for a coarser
            C. Tuned values are 0.5 for signs and 0.04 for the top 1%.

    Communication:
        For each bucket one collective-permute of the payload to each neighbour.

    State:
        Three trees like params, worker-local, for any number of neighbours. The third,
        ``residual``, is the rounding error of ``aggregate``. ``bagua_jax.resize`` keeps
        the mean of the public copies.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates, for
        any C. It converges for every contraction if gamma is small enough; the paper's
        gamma is safe and pessimistic. With ``identity()`` and gamma = 1 it is
        ``decentralized(combine="after")``.

    Differences from the paper:
        Differences are compressed before the consensus step, as in the paper's
        pseudo-code. The authors' published code mixes first, with the copies of the
        step before.

    References:
        Koloskova et al., `Decentralized Stochastic Optimization and Gossip Algorithms
        with Compressed Communication`, 2019 (arXiv 1902.00340).

    Example:
        >>> import jax.numpy as jnp
        >>> from bagua_jax import compressors
        >>> tx = choco_sgd(compressors.identity(), axis_name="workers",
        ...                consensus_step_size=0.5)
        >>> params, updates = jnp.zeros((3, 1)), jnp.array([[6.0], [0.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> x = jax.vmap(step, axis_name="workers")(updates, params)
        >>> x.ravel().round(5).tolist()
        [4.0, 1.0, 1.0]
    """
    caller = "choco_sgd"
    checks.require_options(caller, consensus_step_size=consensus_step_size)

    def gossip(send, x, public, aggregate, residual):
        message, change = send(x - public, relative=True)
        disagreement = precision.join(aggregate, public, residual) + change
        aggregate, public, residual = precision.split(public + message, disagreement)
        return x + consensus_step_size * disagreement, public, aggregate, residual

    def recover(state, restart):
        graph = weights.graph_of(topology, axis_name, caller)()

        def fit(public, aggregate, residual):
            shift, share = restart.of_shard().public_shift(graph)
            theirs = precision.join(aggregate, public, residual)
            public = public + shift.astype(theirs.dtype) * theirs
            own = share.astype(theirs.dtype) * theirs
            aggregate, public, residual = precision.split(public, own)
            return public, aggregate, residual

        def fit_all(trees):
            outer, inner = jax.tree.structure(trees[0]), jax.tree.structure((0, 0, 0))
            return jax.tree.transpose(outer, inner, jax.tree.map(fit, *trees))

        public, aggregate, residual = restart.if_copy(fit_all, state[2:5])
        return state._replace(public=public, aggregate=aggregate, residual=residual)

    return weights.compressed_gossip(
        caller,
        gossip,
        lambda *fields: ChocoSGDState(*fields, stamp=None),
        compressor,
        axis_name,
        topology,
        why_static="the aggregate of public copies needs constant weights",
        memories=3,
        memories_of=lambda s: (s.public, s.aggregate, s.residual),
        bucket_bytes=bucket_bytes,
        seed=seed,
        memory=memory,
        recover=recover,
    )
