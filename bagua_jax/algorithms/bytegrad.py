"""ByteGrad: gradients averaged in 8 bits."""

from typing import NamedTuple

import optax

from bagua_jax import buckets
from bagua_jax._internal import checks
from bagua_jax._internal.arguments import require_integer
from bagua_jax.algorithms import gradients, shards
from bagua_jax.compressors import blockwise, minmax_uint8
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.error_feedback import ErrorFeedback, Memory, scatter_reduce
from bagua_jax.primitives import AxisName, Errors

__all__ = ["ByteGradState", "bytegrad"]


class ByteGradState(NamedTuple):
    """State of :func:`bytegrad`."""

    error: Errors  # each field is None, or like params in float32 and worker-local


@algorithm("gradient", sampling=Sampling())
def bytegrad(
    *,
    axis_name: AxisName,
    error_feedback: ErrorFeedback = "none",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    block: int | None = 128,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Replace each worker's gradient by the mean, exchanged in 8 bits.

    For each bucket, with C the rounding to 8 bits and the bucket split into n parts,
    each with an owner:

    .. math::
        \text{worker } i:\quad & v^i = g_t^i + d_t^i,\quad c^i = C(v^i),\quad
        d_{t+1}^i = v^i - c^i

        \text{owner}:\quad & v = \tfrac1n \sum_i c^i + e_t,\quad u_t = C(v),\quad
        e_{t+1} = v - u_t

    g^i is the gradient of worker i, n is the number of workers, and u is the returned
    update. The owner of a part is the worker that averages it. d and e are the
    compression errors of the senders and of the owner.

    Without error feedback, each array is split into its own n parts and blocks, so that
    no other array can round it to zero. With error feedback, blocks are cut from the
    bucket, and ``"both"`` later sends what a neighbour rounded away.

    Args:
        error_feedback: which errors are kept and added to the next message: those of
            the ``"worker"`` (d), of the ``"owner"`` (e), ``"both"``, or ``"none"`` as
            in the original; static.
        block: the number of consecutive elements that share a range, at least 2;
            static. C is ``blockwise(8, block)``, so zeros stay zeros. ``None`` is
            BAGUA's original: C is :func:`~bagua_jax.compressors.minmax_uint8`, and the
            arrays of a part share one range. Gradients far below its largest ones then
            become zeros, such as those of the query and key of a new transformer.

    Communication:
        For each bucket of N elements, one all-to-all and one all-gather, each of N/n
        8-bit values and their range. That is about 2(n-1)/n bytes per element and
        worker, a quarter of float32 all-reduce. A block's range has 8 bytes, which
        adds 6 % by default. Arrays with their own blocks send at least one
        range per part, or their exact values if these have no more bytes.

    State:
        With error feedback one or two trees like params. Checkpoint them, or their
        unsent gradients are lost. ``bagua_jax.resize`` keeps the mean of the workers'
        errors and the sum of the owners' errors.
        If a worker fails (``gone=`` in ``resize``), its unsent errors are lost; the
        model is not affected.

    Theory:
        With ``error_feedback="both"`` nothing is lost: the sum of all updates is the
        sum of all mean gradients, minus the errors at the end.

    Differences from the original:
        ``block=None`` is the original; error feedback and blocks are additions. Padding
        does not affect the range, and the codec also handles inputs on which the
        original codec fails (see ``minmax_uint8``). Hierarchical averaging is opt-in,
        and uses no leader workers.

    References:
        Gan et al., BAGUA, 2021 (arXiv 2107.01499), C_LP_S and algorithm ``bytegrad``.
        Tang et al., `DoubleSqueeze`, 2019, for feedback at both ends.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> tx = bytegrad(axis_name="workers")
        >>> grads = jnp.array([[1.0, 0.0], [2.0, 0.0], [6.0, 0.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads).round(6).tolist()
        [[3.0, 0.0], [3.0, 0.0], [3.0, 0.0]]
    """
    caller = "bytegrad"
    choices = ("none", "worker", "owner", "both")
    checks.require_choice(caller, "error_feedback", error_feedback, choices)
    if block is None:
        compressor = minmax_uint8()
    else:
        require_integer(caller, "block", block, 2, 2**31 - 1, "128 suits transformers.")
        compressor = blockwise(8, block)
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        return ByteGradState(storage.errors(params, error_feedback))

    def step(grads, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, state.error)
        # The paper's one statement: u, (d, e) = C_LP_S(g, C, (d, e)), for each bucket.
        u, error = scatter_reduce(
            grads, state.error, plan, compressor, axis_name=axis_name
        )
        return u, ByteGradState(error)

    facts = gradients.facts_of_mean(compressor)._replace(
        hides_nothing=True,
        stays_finite=True,
        shared_range=bucket_bytes if error_feedback == "none" and block is None else 0,
    )
    return gradients.transform(caller, init, step, axis_name, bucket_bytes, facts=facts)
