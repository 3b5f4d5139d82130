"""Gradient allreduce: synchronous data-parallel training, the baseline."""

import optax

from bagua_jax import buckets, primitives
from bagua_jax.algorithms import gradients
from bagua_jax.entries import Facts, Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["gradient_allreduce"]


@algorithm("gradient", sampling=Sampling())
def gradient_allreduce(
    *, axis_name: AxisName, bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES
) -> optax.GradientTransformationExtraArgs:
    r"""Replace each worker's gradient by the exact mean over the workers.

    .. math:: u_t = \tfrac1n \sum_i g_t^i

    g^i is the gradient of worker i, n is the number of workers, and u is the returned
    update. For half precision, like PyTorch's ``fp16_compress_hook`` and Horovod's
    ``Compression.fp16``, put this transform between two casts (see the example):
    messages have half the size, and their sums are rounded to float16.
    Small values are kept as by ``pmean``; a step whose sum overflows sends twice.
    ``compressed_mean`` sends as many bytes and adds in float32. On CPU, XLA adds
    float16 slowly, so these casts help only on slow networks. It also sends bfloat16 as
    float32, so a cast to bfloat16 saves no bytes. On CPU, ``compressed_mean`` with
    ``plan="ring"`` is faster.

    Args:
        bucket_bytes: target message size in bytes; static. It is used in a hierarchy
            and between processes on CPU. Otherwise XLA combines the messages of the
            leaves itself.

    Communication:
        One all-reduce, or one for each bucket: 2(n-1)/n of the gradient's bytes per
        worker. In a hierarchy a reduce-scatter inside the node, an all-reduce of shards
        between nodes, and an all-gather inside.

    State:
        None.
        If a worker fails (``gone=`` in ``resize``), nothing is lost.

    References:
        Gan et al., BAGUA, 2021 (arXiv 2107.01499), algorithm ``gradient_allreduce``.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> tx = optax.chain(gradient_allreduce(axis_name="workers"), optax.sgd(0.5))
        >>> grads = jnp.array([[1.0], [2.0], [6.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads).ravel().tolist()
        [-1.5, -1.5, -1.5]
        >>> def cast(dtype):
        ...     return optax.stateless_with_tree_map(lambda g, _: g.astype(dtype))
        >>> half = gradient_allreduce(axis_name="workers")
        >>> tx = optax.chain(cast("float16"), half, cast("float32"), optax.sgd(0.5))
        >>> jax.vmap(step, axis_name="workers")(grads).ravel().tolist()
        [-1.5, -1.5, -1.5]
    """

    def init(params):
        return optax.EmptyState()

    def step(grads, state, params, plan):
        return primitives.exact_mean(grads, plan, axis_name=axis_name), state

    caller = "gradient_allreduce"
    facts = Facts(is_linear=True, hides_nothing=True, share=1.0)
    return gradients.transform(caller, init, step, axis_name, bucket_bytes, facts=facts)
