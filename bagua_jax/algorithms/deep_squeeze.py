"""DeepSqueeze: gossip on compressed models, whose errors are added to the next ones."""

from typing import NamedTuple

import jax
import optax

from bagua_jax import buckets, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import shards, weights
from bagua_jax.compressors import Compressor
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["DeepSqueezeState", "deep_squeeze"]


class DeepSqueezeState(NamedTuple):
    """State of :func:`deep_squeeze`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    # d, the compression error; like params in float32, worker-local.
    error: optax.Params

    def resized(self, like, params, workers):
        """Give every worker the mean error."""
        error = shards.mean(self.error, like.error, workers)
        count, key = resizing.mean((self.count, self.key), workers)
        return DeepSqueezeState(count, key, error)


@algorithm("weight", "gossip")
def deep_squeeze(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    consensus_step_size: float,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Gossip on compressed models with error feedback (DeepSqueeze).

    .. math::
        v_i = x_i + u_i + d_i,\qquad c_i = C(v_i),\qquad d_i' = v_i - c_i,\qquad
        x_i' = x_i + u_i + \eta \Big( \sum_j W_{ij} c_j - c_i \Big)

    x_i is the model of worker i, and u_i is the update from its optimizer. d_i is its
    compression error.

    Args:
        compressor: C, stateless; a contraction, biased or not.
        topology: W, doubly stochastic and the same on all steps; a name or a
            ``Topology``.
        consensus_step_size: eta > 0: 1 without compression, and smaller for a coarser
            C.

    Communication:
        For each bucket one collective-permute of the payload to each neighbour.

    State:
        One tree like params, worker-local. The state holds no copy of a neighbour's
        model, so losing it only loses the compression error. ``bagua_jax.resize`` keeps
        the mean of the errors.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates, for
        any C. Models are compressed, not differences: the error of C grows with the
        model, and the workers agree only up to this error. With ``identity()`` and
        eta = 1 it is ``decentralized(combine="after")``.

    References:
        Tang et al., `DeepSqueeze: Decentralization Meets Error-Compensated
        Compression`, 2019 (arXiv 1907.07346).

    Example:
        >>> import jax.numpy as jnp
        >>> from bagua_jax import compressors
        >>> tx = deep_squeeze(compressors.identity(), axis_name="workers",
        ...                   consensus_step_size=0.5)
        >>> params, updates = jnp.zeros((3, 1)), jnp.array([[6.0], [0.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> x = jax.vmap(step, axis_name="workers")(updates, params)
        >>> x.ravel().round(5).tolist()
        [4.0, 1.0, 1.0]
    """
    caller = "deep_squeeze"
    checks.require_options(caller, consensus_step_size=consensus_step_size)

    def gossip(send, x, error):
        v = x + error
        own, change = send(v, relative=True)
        return x + consensus_step_size * change, v - own

    return weights.compressed_gossip(
        caller,
        gossip,
        DeepSqueezeState,
        compressor,
        axis_name,
        topology,
        why_static="its analysis needs constant weights",
        memories=1,
        bucket_bytes=bucket_bytes,
        seed=seed,
        memory=memory,
    )
