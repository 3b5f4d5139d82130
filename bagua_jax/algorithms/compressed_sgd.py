"""Compressed SGD as in the papers: each worker compresses its gradient once."""

from collections.abc import Mapping
from typing import Any

import optax

from bagua_jax import buckets
from bagua_jax._internal.warning import warn
from bagua_jax.algorithms.compressed_mean import averaged_gradients
from bagua_jax.averaging import averaging
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["compressed_sgd", "ef_sgd"]


@algorithm("gradient", sampling=Sampling())
def compressed_sgd(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    unsafe: bool = False,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Average compressed gradients, without a memory (QSGD, TernGrad, DCGD).

    .. math:: u_t = \tfrac1n \sum_i C(g_t^i)

    g^i is the gradient of worker i, and u is the returned update. Each worker draws its
    own random numbers, also with the default mask of ``randk``. This is
    ``compressed_mean`` with ``plan="all_gather", error_feedback="none"``.

    Args:
        compressor: C; unbiased, or with a small error.
        unsafe: accept any biased compressor, such as ``topk``. Training may then stall.

    Communication:
        For each bucket one all-gather of the payload. The uplink is one payload.

    State:
        A counter and a key, equal on all workers, and the compressor's own state.
        If a worker fails (``gone=`` in ``resize``), nothing is lost.

    Theory:
        With an unbiased compressor of relative variance omega, the variance of u is at
        most omega / n times the mean squared norm of the gradients. If workers have
        different data, it does not vanish at the optimum; in ``diana`` it does.

    Differences from the papers:
        C acts on each bucket, which is the whole model up to ``bucket_bytes``. Codes
        have a fixed length, whereas QSGD also has an entropy code.

    References:
        Alistarh et al., `QSGD`, 2017 (arXiv 1610.02132). Khirirat et al., `Distributed
        Learning with Compressed Gradients`, 2018 (arXiv 1806.06573).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax.compressors import qsgd
        >>> tx = compressed_sgd(qsgd(4, "max"), axis_name="workers")
        >>> grads = jnp.array([[4.0, 1.0], [2.0, -2.0]])  # these need no rounding
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads)[0].tolist()
        [3.0, -0.5]
    """
    caller = "compressed_sgd"
    exchange = averaging(
        caller,
        compressor,
        axis_name,
        plan="all_gather",
        error_feedback="none",
        unsafe=unsafe,
        bucket_bytes=bucket_bytes,
    )
    return averaged_gradients(
        caller, exchange, compressor, axis_name, bucket_bytes, seed
    )


def _check_optimizer(options: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
    has_schedule = isinstance(optimizer["learning_rate"], str | dict)
    if optimizer["momentum"]:
        warn(
            "the optimizer's momentum follows the error feedback, which can ruin "
            "training; the code of Karimireddy et al. applies it before. For their "
            "order, give the compressor to fedavg with local_steps: 1. To keep this "
            "one, give it to compressed_mean with plan: all_gather."
        )
    elif optimizer["name"] == "sgd" and has_schedule:
        warn(
            "its errors do not include the learning rate, so with a schedule it "
            "differs from the papers' EF-SGD. For that form, give the compressor to "
            "fedavg with local_steps: 1. To keep this one, give it to compressed_mean "
            "with plan: all_gather."
        )


@algorithm("gradient", sampling=Sampling(), takes_updates=True, check=_check_optimizer)
def ef_sgd(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    unsafe: bool = False,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Average compressed gradients; each worker sends its error later (EF-SGD).

    .. math::
        c^i = C(g_t^i + e_t^i),\quad e_{t+1}^i = g_t^i + e_t^i - c^i,\quad
        u_t = \tfrac1n \sum_i c^i

    g^i is the gradient of worker i, e^i is its error, and u is the returned update.
    Other names are EF14 and MEM-SGD, and EF-signSGD with ``sign("l1")``. This is
    ``compressed_mean`` with ``plan="all_gather", error_feedback="worker"``.

    Args:
        compressor: C, a contraction such as ``topk`` or ``randk(scaled=False)``.
        unsafe: accept a compressor with which the error can grow without limit.

    Communication:
        For each bucket one all-gather of the payload. The uplink is one payload.

    State:
        The error, a tree like params, and the compressor's own state; worker-local.
        ``bagua_jax.resize`` keeps the mean error. To store it in less space, use
        ``compressed_mean``, which has the argument ``memory``.
        If a worker fails (``gone=`` in ``resize``), its error is lost; the model is not
        affected.

    Differences from the papers:
        The papers compress the step of SGD, so their error includes the learning rate.
        That is the same method only at a constant rate. The code of Karimireddy et al.
        also applies momentum before the error feedback. Momentum after it can ruin
        training with ``sign``, so a config warns. For their form, write
        ``optax.chain(optax.sgd(schedule, momentum), ef_sgd(...))``; in a config, give a
        biased compressor to ``fedavg`` with ``local_steps: 1``. C acts on each bucket;
        the code of Karimireddy et al. compresses each leaf, as ``bucket_bytes=1`` does.

    References:
        Stich et al., `Sparsified SGD with Memory`, 2018 (arXiv 1809.07599). Karimireddy
        et al., `Error Feedback Fixes SignSGD`, 2019 (arXiv 1901.09847).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax.compressors import topk
        >>> tx = ef_sgd(topk(0.5), axis_name="workers")
        >>> grads = jnp.array([[4.0, 1.0], [1.0, -2.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))
        >>> mean, state = jax.vmap(step, axis_name="workers")(grads)
        >>> mean[0].tolist(), state.error.worker.tolist()
        ([2.0, -1.0], [[0.0, 1.0], [1.0, 0.0]])
    """
    caller = "ef_sgd"
    exchange = averaging(
        caller,
        compressor,
        axis_name,
        plan="all_gather",
        error_feedback="worker",
        unsafe=unsafe,
        bucket_bytes=bucket_bytes,
    )
    return averaged_gradients(
        caller, exchange, compressor, axis_name, bucket_bytes, seed
    )
