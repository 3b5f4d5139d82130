"""Deep gradient compression: top-k messages with a corrected momentum."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import gradients, precision, shards
from bagua_jax.compressors import topk
from bagua_jax.compressors.numerics import is_finite
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName
from bagua_jax.primitives._excess import warn_of_excess

__all__ = ["DGCState", "dgc"]


class DGCState(NamedTuple):
    """State of :func:`dgc`."""

    velocity: optax.Updates  # like params, float32, worker-local; momentum u
    error: optax.Updates  # like params, float32, worker-local; v, not sent yet

    def resized(self, like, params, workers):
        """Give every worker the mean of both trees."""
        return DGCState(
            shards.mean(self.velocity, like.velocity, workers),
            shards.mean(self.error, like.error, workers),
        )


@algorithm("gradient", own_momentum="momentum")
def dgc(
    *,
    axis_name: AxisName,
    ratio: float = 0.001,
    momentum: float = 0.9,
    clip: float | None = None,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Average the largest entries of accumulated, momentum-corrected gradients.

    Put it before plain SGD, because it already includes the momentum.

    .. math::
        u^i = m\, u^i + g_t^i,\quad v^i = v^i + u^i,\quad
        M^i = \text{the } k \text{ largest of } |v^i|

        \text{update: } \tfrac1n \sum_i M^i v^i;\qquad
        u^i = (1 - M^i)\, u^i,\quad v^i = (1 - M^i)\, v^i

    g^i is the gradient of worker i, u^i is its momentum, v^i holds its unsent values,
    and M^i is a mask of zeros and ones. The method combines two ideas. *Momentum
    correction*: v accumulates u, not g, so that an entry has its momentum when it is
    sent. *Factor masking*: an entry that was sent loses its momentum, which would
    continue in the direction of old gradients.

    Args:
        ratio: k divided by the number of elements of a bucket, in (0, 1]; at least one
            element is sent. Static.
        momentum: m, in [0, 1). Outside of a chain with the optimizer, pass it: 0 if
            that optimizer has a momentum.
        clip: largest norm of the whole gradient, > 0. Every worker clips its own
            gradient at clip/sqrt(n) before accumulating it. ``None`` for no clipping.
        bucket_bytes: target bucket size in bytes; static. With 1, the largest entries
            are selected in each leaf separately.

    Communication:
        For each bucket one all-gather of k values (float32) and k indices.

    State:
        Two trees like params, worker-local. Checkpoint both: v has unsent gradients.
        ``bagua_jax.resize`` keeps their means.
        If a worker fails (``gone=`` in ``resize``), its momentum and unsent gradients
        are lost.

    Theory:
        Nothing is lost: the sum of all messages plus v is the sum of all u. With m = 0
        it is error feedback with top-k. With ``ratio=1``, u is zero after every step,
        and the method is plain SGD for any m.

    Differences from the paper:
        k is fixed, not found by a threshold on a sample. The k largest elements are
        those of a bucket, not of a layer, and small layers are also compressed. The
        ratio has no warm-up: use several runs with different ratios instead. There is
        no Nesterov momentum.

    References:
        Lin et al., `Deep Gradient Compression: Reducing the Communication Bandwidth for
        Distributed Training`, 2018 (arXiv 1712.01887).

    Example:
        >>> tx = dgc(axis_name="workers", ratio=0.5, momentum=0.9)
        >>> grads = jnp.array([[1.0, 2.0], [3.0, 1.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads)[0].tolist()
        [1.5, 1.0]
    """
    caller = "dgc"
    checks.require_options(caller, momentum=momentum)
    checks.require_static(caller, "ratio", ratio)
    checks.require_share(caller, "ratio", ratio, "0.001 sends 1 element in 1000.")
    if clip is not None:
        checks.require_positive(caller, "clip", clip)
    compressor = topk(ratio)
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        return DGCState(storage.zeros(params), storage.zeros(params))

    def clip_gradients(grads):
        what, cure = "the norm that clip bounds", "Leave clip out."
        checks.require_one_type(grads, axis_name, caller, what, cure)
        limit = clip / primitives.axis_size(axis_name, caller) ** 0.5
        norm = optax.tree.norm(precision.wide(grads))
        scale = jnp.where(norm > limit, limit / norm, 1.0)
        # Use NaN if the norm overflows; otherwise finite gradients would silently be
        # scaled to zero.
        scale = jnp.where(is_finite(norm), scale, jnp.nan)
        return jax.tree.map(lambda g: (g * scale).astype(g.dtype), grads)

    def step(grads, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, *state)

        def exchange(g, velocity, error):
            shard = primitives.node_shard(g, axis_name, caller, "zero")
            u = momentum * shard.take(velocity) + shard.value
            v = shard.take(error) + u
            mean, sent = primitives.mean_and_own(
                v, compressor, axis_name=primitives.peer_axis(axis_name)
            )
            velocity = shard.put(jnp.where(sent == 0, u, 0), velocity)
            error = shard.put(v - sent, error)
            return shard.gather(mean).astype(g.dtype), velocity, error

        is_bulky = warn_of_excess(caller, compressor, plan, axis_name)
        grads = grads if clip is None else clip_gradients(grads)
        mean, *memories = shards.map_buckets(
            plan,
            exchange,
            grads,
            state.velocity,
            state.error,
            padding="zero",
            is_bulky=is_bulky,
            batched=True,
        )
        return mean, DGCState(*memories)

    return gradients.transform(caller, init, step, axis_name, bucket_bytes)
