"""QAdam: Adam whose momentum is averaged in 8 bits after a warm-up."""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from optax.tree import update_moment

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import frozen_variance, gradients, moments, precision, shards
from bagua_jax.compressors import Compressor, blockwise, compatibility
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import ErrorFeedback, Memory, scatter_reduce
from bagua_jax.primitives import AxisName, Errors

__all__ = ["QAdamState", "qadam"]


class QAdamState(NamedTuple):
    """State of :func:`qadam`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    mu: optax.Updates  # like params, float32; mean momentum
    nu: optax.Updates  # like params, float32; second moment, then its frozen estimate
    error: Errors  # each field is None, or like params in float32 and worker-local


@algorithm("optimizer")
def qadam(
    learning_rate: optax.ScalarOrSchedule,
    compressor: Compressor = blockwise(8, 128),  # noqa: B008  (immutable)
    *,
    axis_name: AxisName,
    warmup_steps: int = 100,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    error_feedback: ErrorFeedback = "none",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    revise_variance: bool = True,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Adam with exact steps first, then a frozen variance and compressed momentum.

    For t = 1, ..., W (``warmup_steps``), Adam on the exact mean gradient:

    .. math::
        g_t = \tfrac1n \sum_i g_t^i,\quad
        m_t = \beta_1 m_{t-1} + (1 - \beta_1) g_t,\quad
        v_t = \beta_2 v_{t-1} + (1 - \beta_2) g_t^2,\quad
        \hat v_t = \frac{v_t}{1 - \beta_2^t}

    and for t > W, with the variance estimate frozen at :math:`\hat v = \hat v_W`:

    .. math::
        m_t^i = \beta_1 m_{t-1} + (1 - \beta_1) g_t^i,\quad
        m_t = \mathrm{C\_LP\_S}(m_t^1, \dots, m_t^n)

    On all steps:

    .. math::
        u_t = -\gamma_t \Big( \frac{m_t / (1 - \beta_1^t)}{\sqrt{\hat v} + \epsilon}
        + \lambda x_t \Big)

    g^i is the gradient of worker i, m and v are Adam's moments, x is the model, and u
    is the returned update. C_LP_S is the compressed mean over the workers,
    ``primitives.c_lp_s``.

    Args:
        compressor: compresses the momentum; stateless. Use a contraction with error
            feedback, or one with a small error without it. As in ``bytegrad``, each
            array then has its own blocks. BAGUA's original is ``minmax_uint8()``, with
            one range for many arrays, which rounds small momenta to zero.
        warmup_steps: W, at least 2; static.
        error_feedback: ``"none"``, ``"worker"``, ``"owner"`` or ``"both"``; static.
        revise_variance: whether v becomes m^2 in entries where m exceeds ten times the
            root of the bias-corrected v; static. ``False`` is the published rule, by
            which a rare word can move its row by a million learning rates. A spike
            slows its entries for the rest of the run, so clip gradients that spike.
            An entry with v = 0 had no gradient in the warm-up. It sends its gradients
            without momentum, and m adds up the results. Once m exceeds five times the
            latest result, v becomes m^2 / 4 and it moves. With ``False`` it stays.

    Communication:
        In the warm-up one all-reduce of float32 for each bucket; afterwards one
        all-to-all and one all-gather of payloads.

    State:
        Two trees like params, equal on all workers, and the errors, worker-local.
        ``bagua_jax.resize`` keeps the mean of the workers' errors and the sum of the
        owners' errors.
        If a worker fails (``gone=`` in ``resize``), its unsent errors are lost; the
        model is not affected.

    Differences from the original:
        Exactly W steps update both moments (the original loses the gradient of step W).
        The bias-corrected variance is frozen (the original freezes v but continues the
        correction, so that its step grows by 1/sqrt(1 - b2^W)). Entries that have had
        no gradient are not moved by the momentum (the original divides compression
        error by eps). Weight decay is decoupled and continues after the warm-up. Error
        feedback is an addition. W = 1 is refused, because the variance would be that of
        one gradient.
        A frozen variance that is far too small is revised (``revise_variance``).

    References:
        Gan et al., BAGUA, 2021 (arXiv 2107.01499), algorithm ``qadam``; Tang et al.,
        `1-bit Adam`, 2021.

    Example:
        >>> tx = qadam(0.1, axis_name="workers", warmup_steps=2)
        >>> grads = jnp.array([[1.0], [3.0]])
        >>> def step(g):
        ...     updates, state = tx.update(g, tx.init(g))
        ...     return updates
        >>> out = jax.vmap(step, axis_name="workers")(grads)
        >>> [round(float(u), 3) for u in out.ravel()]
        [-0.1, -0.1]
    """
    caller = "qadam"
    why = "The variance is frozen after it."
    checks.require_at_least(caller, "warmup_steps", warmup_steps, 2, why)
    checks.require_choice(
        caller, "error_feedback", error_feedback, ("none", "worker", "owner", "both")
    )
    checks.require_options(caller, b1=b1, b2=b2, eps=eps, weight_decay=weight_decay)
    check_length = compatibility.require_compressor(
        caller,
        compressor,
        compatibility.CARRIED if error_feedback == "none" else compatibility.FED_BACK,
        cure="Use more levels or smaller blocks, or a contraction with "
        "error_feedback='both'.",
        warns_by_length=True,
    )
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)
    c_lp_s = partial(
        scatter_reduce, compressor=compressor, axis_name=axis_name, check=check_length
    )

    def init(params):
        return QAdamState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            mu=precision.zeros(params),
            nu=precision.zeros(params),
            error=storage.errors(params, error_feedback),
        )

    def step(grads, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, state.error)
        count, key, mu, nu, error = state
        t = branches.increment(count)

        def warm_up(carry):
            mu, nu = carry
            mean = primitives.exact_mean(grads, plan, axis_name=axis_name)
            mean = moments.without_spikes(mean)
            return update_moment(mean, mu, b1, 1), update_moment(mean, nu, b2, 2)

        def compress(carry):
            mu, nu, error = carry
            old = frozen_variance.unless_dormant(mu, nu) if revise_variance else mu
            own = update_moment(moments.without_spikes(grads), old, b1, 1)
            mean, error = c_lp_s(own, error, plan, key=jax.random.fold_in(key, t))
            mean = primitives.vary_like(mean, mu)
            if not revise_variance:
                return mean, nu, error
            mu, nu = frozen_variance.added_up(mu, mean, nu, eps)
            return (
                mu,
                frozen_variance.revised(nu, moments.unbiased(mu, b1, t), eps),
                error,
            )

        is_warm = t <= warmup_steps
        mu, nu = branches.update_if(is_warm, warm_up, (mu, nu), shares=(1, 0))
        mu, nu, error = branches.update_if(
            ~is_warm, compress, (mu, nu, error), shares=(0, 1)
        )
        mu_hat = moments.unbiased(mu, b1, t)
        # After the warm-up, `freeze` has corrected nu.
        nu_hat = moments.unbiased(nu, b2, jnp.where(is_warm, jnp.float32(t), jnp.inf))
        direction = moments.precondition(mu_hat, nu_hat, eps)
        direction = moments.decayed(direction, params, weight_decay, caller)
        updates = moments.descend(direction, learning_rate, count, grads)
        return updates, QAdamState(t, key, mu, nu, error)

    def freeze(state):
        """Store the bias-corrected variance after step W, even if that step was bad."""
        corrected = partial(moments.unbiased, decay=b2, step=state.count)
        is_due = state.count == warmup_steps
        nu = branches.update_if(is_due, corrected, state.nu, shares=(1, 0))
        return state._replace(nu=nu)

    return gradients.transform(
        caller, init, step, axis_name, bucket_bytes, finish=freeze
    )
