"""Quantized gossip: the models themselves are compressed, so it does not converge."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax.algorithms import weights
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["QuantizedGossipState", "quantized_gossip"]


class QuantizedGossipState(NamedTuple):
    """State of :func:`quantized_gossip`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers


@algorithm("weight", "gossip")
def quantized_gossip(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Mix compressed models: a naive baseline that stalls at the compression error.

    .. math::
        x_i' = \sum_j W_{ij}\, C(x_j + u_j)

    x_i is the model of worker i, and u_i is the update from its optimizer. The method
    is a baseline for comparisons. For training use ``choco_sgd``,
    ``low_precision_decentralized`` or ``moniqua``, whose compression errors depend on
    differences between models, not on the models' magnitude.

    Args:
        compressor: C, stateless.
        topology: W, a name or a ``Topology``.

    Communication:
        For each bucket one collective-permute of the payload to each neighbour.

    State:
        A counter and a key, equal on all workers.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        If every step adds unbiased errors of variance v per element, the variance of
        the mean model grows by v/n per element and step. The sum of the
        squared distances from the mean model converges to :math:`v \sum_{k \ge 2}
        \lambda_k^2 / (1 - \lambda_k^2)` per element, for any step size; lambda_k are
        the eigenvalues of W. The errors of top-k, and of compressors that scale by a
        norm, are proportional to the model itself, so they do not vanish as the workers
        converge. ``identity()`` makes it ``decentralized(combine="after")``.

        A long run leaves the optimum, in any precision: where the loss is flat, nothing
        undoes the errors of the code, and they grow with the model.

    References:
        The schemes that do not converge in Koloskova et al., `Decentralized Stochastic
        Optimization and Gossip Algorithms with Compressed Communication`, 2019 (arXiv
        1902.00340). The primitive is D_LP_S of Gan et al., BAGUA, 2021.

    Example:
        >>> from bagua_jax import compressors
        >>> tx = quantized_gossip(compressors.cast("bfloat16"), axis_name="workers")
        >>> params, updates = jnp.zeros((3, 2)), jnp.array([[3.0, 1.3]] * 3)
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params)[0].tolist()
        [3.0, 1.296875]
    """
    caller = "quantized_gossip"
    graph = weights.graph_of(topology, axis_name, caller)
    check_length = compatibility.require_compressor(
        caller, compressor, compatibility.CARRIED, warns_by_length=True
    )

    def init(params):
        return QuantizedGossipState(jnp.zeros([], jnp.int32), jax.random.key(seed))

    def step(x, state, plan):
        key = jax.random.fold_in(state.key, state.count)

        def mix(v, codec, key, topology):
            check_length(v.size)
            where = {"axis_name": axis_name, "step": state.count, "key": key}
            return (primitives.d_lp_s(v, codec, topology, **where),)

        codecs = primitives.own_blocks(compressor, plan, axis_name=axis_name)
        (mixed,) = plan.map(
            mix,
            x,
            keys=key,
            extras=codecs,
            rotation=(graph(), state.count),
            batched=True,
        )
        return mixed, QuantizedGossipState(branches.increment(state.count), state.key)

    return weights.transform(caller, init, step, axis_name, bucket_bytes)
