"""1-bit Adam: Adam, then a preconditioned momentum averaged in one bit per element."""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from optax.tree import update_moment

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import frozen_variance, gradients, moments, precision, shards
from bagua_jax.compressors import Compressor, compatibility, sign
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory, scatter_reduce
from bagua_jax.primitives import AxisName, Errors

__all__ = ["OneBitAdamState", "one_bit_adam"]


class OneBitAdamState(NamedTuple):
    """State of :func:`one_bit_adam`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    mu: optax.Updates  # like params, float32; mean momentum
    nu: optax.Updates  # like params, float32; second moment, frozen after the warm-up
    error: Errors  # both fields are like params in float32, and worker-local


@algorithm("optimizer")
def one_bit_adam(
    learning_rate: optax.ScalarOrSchedule,
    compressor: Compressor = sign("l2"),  # noqa: B008  (immutable)
    *,
    axis_name: AxisName,
    warmup_steps: int = 100,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float | None = None,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    revise_variance: bool = True,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Adam first, then a frozen variance and momentum in one bit per element.

    For t = 1, ..., W (``warmup_steps``), Adam on the exact mean gradient:

    .. math::
        m_t = \beta_1 m_{t-1} + (1 - \beta_1) g_t,\quad
        v_t = \beta_2 v_{t-1} + (1 - \beta_2) g_t^2,\quad
        \hat v = \frac{v_t}{1 - \beta_2^t}

    and for t > W, with :math:`C(x) = \frac{\|x\|_2}{\sqrt d}\,\mathrm{sign}(x)` and
    error feedback at the worker (d) and at the owner of each part (e):

    .. math::
        p^i = \beta_1 m_{t-1} + (1 - \beta_1) g_t^i + d^i_{t-1},\quad
        c^i = C(p^i),\quad d^i_t = p^i - c^i

        q = \tfrac1n \sum_i c^i + e_{t-1},\quad m_t = C(q),\quad e_t = q - m_t

    On all steps, with :math:`\hat v` frozen after step W:

    .. math::
        u_t = -\gamma_t \frac{m_t / (1 - \beta_1^t)}{\sqrt{\hat v} + \epsilon}

    g^i is the gradient of worker i, g is the mean gradient, m and v are Adam's moments,
    and u is the returned update. The owner of a part is the worker that averages it. In
    C, d is the length of x.

    Args:
        compressor: C, stateless: a contraction such as ``sign("l1")``, or the paper's
            ``sign("l2")``, which is not a contraction on vectors with few large
            elements.
        warmup_steps: W, at least 1; static. 15 to 25 % of the run in the paper.
        weight_decay: lambda, 0 or more; ``None`` is 0. As in DeepSpeed and AdamW, every
            update gets the term -gamma lambda x, which is not sent. It needs ``params``
            unless it is 0.
        bucket_bytes: target bucket size in bytes, counted in the updates' dtype;
            static. Every part of a bucket has one scale.
        revise_variance: whether v becomes m^2 in entries where m exceeds ten times the
            root of the bias-corrected v; static. ``False`` is the published rule, by
            which a rare word can move its row by a million learning rates. A spike
            slows its entries for the rest of the run, so clip gradients that spike.
            An entry with v = 0 had no gradient in the warm-up. It sends its gradients
            without momentum, and m adds up the results. Once m exceeds five times the
            latest result, v becomes m^2 / 4 and it moves. With ``False`` it stays.

    Communication:
        In the warm-up one all-reduce of float32 for each bucket; afterwards one
        all-to-all and one all-gather of packed signs and a scale: about 2(n-1)/n bits
        per element and worker.

    State:
        Two trees like params, equal on all workers, and two worker-local trees of
        errors. ``bagua_jax.resize`` keeps the mean of the workers' errors and the sum
        of the owners' errors.
        If a worker fails (``gone=`` in ``resize``), its unsent errors are lost; the
        model is not affected.

    Theory:
        With C the identity it is heavy-ball momentum with a fixed preconditioner. Error
        feedback at both ends loses nothing of the momentum: q summed over time is the
        sum of the exact means, minus the errors. C keeps the norm of x and does not
        minimize the error: on vectors with few large elements its error is larger than
        the vector.

    Differences from the paper:
        An entry with v = 0 is not moved until it has had enough gradient, because its
        compression error would be divided by eps. DeepSpeed has one scale for a whole
        buffer, while we have one for each owner's part of a bucket.
        We correct the bias of the moments in both phases, and DeepSpeed in neither.
        A frozen variance that is far too small is revised (``revise_variance``).

    References:
        Tang et al., `1-bit Adam: Communication Efficient Large-Scale Training with
        Adam's Convergence Speed`, 2021 (arXiv 2102.02888).

    Example:
        >>> tx = one_bit_adam(0.1, axis_name="workers", warmup_steps=2)
        >>> grads = jnp.array([[1.0], [3.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> first, second = jax.vmap(step, axis_name="workers")(grads)
        >>> round(float(first[0]), 4), round(float(second[0]), 4)
        (-0.1, -0.1)
    """
    caller = "one_bit_adam"
    why = "The variance is frozen after it."
    checks.require_at_least(caller, "warmup_steps", warmup_steps, 1, why)
    decay = 0.0 if weight_decay is None else weight_decay
    checks.require_options(caller, b1=b1, b2=b2, eps=eps, weight_decay=decay)
    check_length = compatibility.require_compressor(
        caller, compressor, compatibility.FED_BACK, published="sign(l2)"
    )
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)
    c_lp_s = partial(
        scatter_reduce, compressor=compressor, axis_name=axis_name, check=check_length
    )

    def init(params):
        return OneBitAdamState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            mu=precision.zeros(params),
            nu=precision.zeros(params),
            error=storage.errors(params, "both"),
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
            bias = 1 - b2**warmup_steps
            mu, nu = frozen_variance.added_up(mu, mean, nu, eps, bias=bias)
            mu_hat = moments.unbiased(mu, b1, t)
            return mu, frozen_variance.revised(nu, mu_hat, eps, bias=bias), error

        is_warm = t <= warmup_steps
        mu, nu = branches.update_if(is_warm, warm_up, (mu, nu), shares=(1, 0))
        mu, nu, error = branches.update_if(
            ~is_warm, compress, (mu, nu, error), shares=(0, 1)
        )
        mu_hat = moments.unbiased(mu, b1, t)
        nu_hat = moments.unbiased(nu, b2, jnp.minimum(t, warmup_steps))
        direction = moments.precondition(mu_hat, nu_hat, eps)
        direction = moments.decayed(direction, params, decay, caller)
        updates = moments.descend(direction, learning_rate, count, grads)
        return updates, OneBitAdamState(t, key, mu, nu, error)

    return gradients.transform(caller, init, step, axis_name, bucket_bytes)
