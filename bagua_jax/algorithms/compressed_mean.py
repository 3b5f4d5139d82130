"""Average gradients with any compressor, communication pattern and error feedback."""

from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, resizing
from bagua_jax.aggregators import Aggregator
from bagua_jax.algorithms import gradients, shards
from bagua_jax.averaging import Averaging, Plan, averaging
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.entries import Facts, Sampling, algorithm
from bagua_jax.error_feedback import ErrorFeedback, Memory
from bagua_jax.primitives import AxisName, Errors

__all__ = ["CompressedMeanState", "averaged_gradients", "compressed_mean"]


class CompressedMeanState(NamedTuple):
    """State of :func:`compressed_mean`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    error: Errors  # each field is None, or like params in float32 and worker-local
    # A stateful compressor's state for each bucket; worker-local.
    codec: tuple[Any, ...]

    def resized(self, like, params, workers):
        """Keep the workers' mean error and the sum of the owners' errors.

        Compressor states that differ between workers are reset.
        """
        count, key = resizing.mean((self.count, self.key), workers)
        error = self.error.resized(like.error, params, workers)
        codec = resizing.agreed(self.codec, like.codec, workers)
        return CompressedMeanState(count, key, error, codec)


@algorithm("gradient", sampling=Sampling())
def compressed_mean(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    plan: Plan | None = None,
    error_feedback: ErrorFeedback | Literal["auto"] = "auto",
    memory: Memory | None = None,
    aggregator: Aggregator | None = None,
    unsafe: bool = False,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Replace each worker's gradient by a mean of compressed gradients.

    .. math::
        v^i = g_t^i + d_t^i,\quad c^i = C(v^i),\quad d_{t+1}^i = v^i - c^i

        \text{all\_gather, linear\_sum:}\quad & u_t = \tfrac1n \sum_i c^i

        \text{scatter\_reduce:}\quad & v = \tfrac1n \sum_i c^i + e_t,\quad u_t = C(v),
        \quad e_{t+1} = v - u_t

        \text{ring:}\quad & v^i = c^{i-1} + \tfrac1n (g_t^i + d_t^i),\quad c^i = C(v^i),
        \quad d_{t+1}^i = n (v^i - c^i),\quad u_t = c^n

    g^i is the gradient of worker i, n is the number of workers, and u is the returned
    update. The labels on the left are values of ``plan``. d is a worker's compression
    error, and e is the error of an *owner*, the worker that averages a part of the
    vector.

    For QSGD and TernGrad use ``compressed_sgd``, and for EF-SGD use ``ef_sgd``. They
    compress once at every setting, whereas the default plan here often compresses
    twice. Other special cases are:

    ================================  ============================================
    method                            arguments
    ================================  ============================================
    DoubleSqueeze on each of n parts  ``sign("l1"), plan="scatter_reduce"``
    block-quantized all-reduce        ``blockwise(4, 512)``
    random-k with a common mask       ``randk(0.01, mask="shared")``
    f16 or bf16 compression           ``cast("bfloat16")``
    the same by a ring all-reduce     ``cast("float16"), plan="ring"``
    ================================  ============================================

    Args:
        compressor: C. A stateful one needs the plan ``all_gather`` or ``linear_sum``,
            and a single axis.
        plan: how payloads are averaged. ``"linear_sum"`` adds them in an all-reduce.
            ``"scatter_reduce"`` gives each worker a part to add and compress again.
            ``"all_gather"`` sends every payload to all workers. ``"ring"`` passes each
            part around all workers, which add their own and compress again. ``None``
            selects ``linear_sum`` for payloads that may be added, ``all_gather`` for
            stateful compressors and payloads below half a bit per element, and
            ``scatter_reduce`` for others.
        error_feedback: which errors are kept and added to the next message: those of
            the ``"worker"`` (d), of the ``"owner"`` (e), ``"both"``, or ``"none"``.
            ``"auto"`` keeps none for unbiased compressors, and all of them for others.
        memory: how errors are kept: decayed, smoothed, reset, or in 1 or 2 bytes per
            element, and whether a device stores only its own part; see :class:`Memory`.
            ``None`` keeps them unchanged, as whole trees in float32.
        aggregator: replaces the mean of the workers' messages, such as
            ``aggregators.median()``, which tolerates some wrong ones. It needs the plan
            ``all_gather``: each worker then sends n - 1 payloads, even with
            ``identity()``, whereas an all-reduce sends about two. Norms are computed
            per bucket, or in a hierarchy per shard of a bucket.
        unsafe: accept a compressor whose bias is not corrected, or whose error would
            grow with error feedback. Use it for baselines that show why such
            combinations are refused. A cast to 8 bits then has no feedback by default.

    Raises:
        ValueError: if arithmetic or theory forbids the combination: adding payloads
            that cannot be added; a stateful compressor whose vector is split; feedback
            of an owner in a plan without owners; a biased compressor without error
            feedback, if it loses most of a vector or is not a contraction; error
            feedback with an unbiased compressor whose error can exceed the vector; a
            cast to 8 bits, which loses gradients below its range.

    Warns:
        UserWarning: once, at construction, for a risky combination: error feedback with
            a biased compressor that is not a contraction on every vector; a sparsifier
            that gets ``scatter_reduce`` because no plan was given.

    Communication:
        These are the messages for each bucket of N elements, by plan. linear_sum: one
        all-reduce of the payload. scatter_reduce: one all-to-all and one all-gather of
        payloads of N/n elements. all_gather: one all-gather of the payload, so each
        worker sends n-1 payloads. ring: n-1 messages to the next worker and one
        all-gather, all with payloads of N/n elements.

    State:
        The errors, trees like params, and the compressor's own state.
        ``bagua_jax.resize`` keeps the mean of the workers' errors and the sum of the
        owners' errors. A compressor's state that differs between workers is reset.
        If a worker fails (``gone=`` in ``resize``), its unsent errors are lost; the
        model is not affected.

    Theory:
        If every compression has error feedback, nothing is lost: the sum of all updates
        is the sum of all mean gradients, minus the errors. A ``memory`` that decays or
        resets the errors loses this property, but avoids stale errors.

    Differences from the papers:
        Errors are in units of gradients, without the learning rate. The papers'
        "virtual iterate" analysis is therefore exact only for a constant learning rate.

    References:
        Alistarh et al., `QSGD`, 2017; Stich et al., `Sparsified SGD with Memory`, 2018;
        Karimireddy et al., `Error Feedback Fixes SignSGD`, 2019; Tang et al.,
        `DoubleSqueeze`, 2019.

    Example:
        >>> from bagua_jax.compressors import cast
        >>> tx = compressed_mean(cast("bfloat16"), axis_name="workers")
        >>> grads = jnp.array([[1.0, 0.0], [2.0, 0.5], [6.0, 1.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads)[0].tolist()
        [3.0, 0.5]
    """
    caller = "compressed_mean"
    exchange = averaging(
        caller,
        compressor,
        axis_name,
        plan=plan,
        error_feedback=error_feedback,
        memory=memory,
        aggregator=aggregator,
        unsafe=unsafe,
        bucket_bytes=bucket_bytes,
    )
    return averaged_gradients(
        caller, exchange, compressor, axis_name, bucket_bytes, seed, aggregator
    )


def averaged_gradients(
    caller: str,
    exchange: Averaging,
    compressor: Compressor,
    axis_name: AxisName,
    bucket_bytes: int,
    seed: int,
    aggregator: Aggregator | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Make the transform that averages each step's gradients with an exchange."""

    def init(params):
        start = jnp.zeros([], jnp.int32), jax.random.key(seed)
        return CompressedMeanState(*start, *exchange.init(params))

    def step(grads, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, state.error)
        count, key, error, codec = state
        mean, error, codec = exchange.average(
            grads, error, codec, jax.random.fold_in(key, count), count
        )
        return mean, CompressedMeanState(branches.increment(count), key, error, codec)

    is_plain = aggregator is None and not compatibility.is_stateful(compressor)
    facts = gradients.facts_of_mean(compressor) if is_plain else Facts()
    return gradients.transform(caller, init, step, axis_name, bucket_bytes, facts=facts)
