"""1-bit LAMB: LAMB, then momentum averaged in one bit, with a rate for each layer."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import (
    frozen_variance,
    gradients,
    moments,
    precision,
    rates,
    shards,
)
from bagua_jax.compressors import Compressor, compatibility, sign
from bagua_jax.compressors.numerics import largest_magnitude
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory, scatter_reduce
from bagua_jax.primitives import AxisName, Errors

__all__ = ["OneBitLambState", "one_bit_lamb"]


class OneBitLambState(NamedTuple):
    """State of :func:`one_bit_lamb`; equal on all workers, except for the errors."""

    count: jax.Array  # [] int32, steps taken
    key: jax.Array  # [] typed PRNG key
    mu: optax.Updates  # like params, float32; mean momentum
    nu: optax.Updates  # like mu; second moment of the (reconstructed) gradients
    frozen: optax.Updates  # like mu; the bias-corrected nu at the end of the warm-up
    # [3] float32 per leaf: the root mean square of mu at the end of the warm-up, the
    # moving average of the trust ratio, and the factor r that scales this ratio after
    # the warm-up.
    layers: optax.Updates
    error: Errors  # both fields are like params in float32, and worker-local


@algorithm("optimizer", by_leaf=True)
def one_bit_lamb(
    learning_rate: optax.ScalarOrSchedule,
    compressor: Compressor = sign("l2"),  # noqa: B008  (immutable)
    *,
    axis_name: AxisName,
    warmup_steps: int = 100,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    max_coeff: float = 10.0,
    min_coeff: float = 0.01,
    coeff_beta: float = 0.9,
    factor_max: float = 4.0,
    factor_min: float = 0.5,
    factor_threshold: float = 0.1,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    revise_variance: bool = True,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""LAMB first, then momentum in one bit per element, with a rate for each layer.

    Every leaf is a layer l. On all steps, with :math:`\hat v` and c as below:

    .. math::
        a_t = \frac{m_t / (1 - \beta_1^t)}{\sqrt{\hat v} + \epsilon},\quad
        d_t = a_t + \lambda x_t,\quad u_t^l = -\gamma_t\, c_t^l\, d_t^l

    For t = 1, ..., W (``warmup_steps``) this is LAMB on the exact mean gradient:

    .. math::
        m_t = \beta_1 m_{t-1} + (1 - \beta_1) g_t,\quad
        v_t = \beta_2 v_{t-1} + (1 - \beta_2) g_t^2,\quad
        \hat v = \frac{v_t}{1 - \beta_2^t},\quad
        c_t^l = \Big[\frac{\|x_t^l\|}{\|d_t^l\|}\Big]_{c_{\min}}^{c_{\max}}

    For t > W, with :math:`\hat v = \hat v_W`, with :math:`\rho^l` the root mean square
    of :math:`m_W^l`, and with :math:`\bar c^l` the moving average of the warm-up's c:

    .. math::
        m_t = \rho\,\mathrm{C\_LP\_S}_i\Big(\frac{\beta_1 m_{t-1} + (1 - \beta_1)
        g_t^i}{\rho}\Big),\quad
        \tilde g_t = \frac{m_t - \beta_1 m_{t-1}}{1 - \beta_1},\quad
        v_t = \beta_2 v_{t-1} + (1 - \beta_2) \tilde g_t^2

        r_t^l = \Big[\Big[1 + s\Big(\max\frac{\sqrt{\hat v_W} + \epsilon}
        {\sqrt{v_t / (1 - \beta_2^t)} + \epsilon} - 1\Big)\Big]_{r_{\min}}^{r_{\max}}
        \Big]_{r_{t-1} (1 - \theta)}^{r_{t-1} (1 + \theta)},\quad
        s = \min\Big(1, \frac{\|a_t^l\|}{\|d_t^l\|}\Big),\quad
        c_t^l = r_t^l\,\bar c^l

    g^i is the gradient of worker i, g is the mean gradient, m and v are Adam's moments,
    x is the model, and u is the returned update. c is LAMB's trust ratio. Square
    brackets clip a value to the given bounds. C_LP_S is the compressed mean over the
    workers, ``primitives.c_lp_s``.

    Args:
        compressor: C, stateless: a contraction such as ``sign("l1")``, or the paper's
            ``sign("l2")``, which is not a contraction on vectors with few large
            elements.
        warmup_steps: W, at least 1; static. Use several times 1/(1 - coeff_beta), over
            which the layers' ratios are averaged.
        weight_decay: lambda, inside the trust ratio as in LAMB; 0 or more.
        max_coeff: largest trust ratio, > 0.
        min_coeff: smallest trust ratio, 0 or more.
        coeff_beta: decay of the ratios' moving average, in [0, 1).
        factor_max: largest r, 1 or more.
        factor_min: smallest r, in (0, 1).
        factor_threshold: theta, the largest relative change of r in a step, in [0, 1).
        bucket_bytes: target bucket size in bytes, counted in the updates' dtype;
            static. Every part of a bucket has one scale.
        revise_variance: whether v becomes m^2 in entries where m exceeds ten times the
            root of the bias-corrected v; static. ``False`` is the published rule, by
            which a rare word can move its row by a million learning rates. A spike
            slows its entries for the rest of the run, so clip gradients that spike.
            An entry with v = 0 had no gradient in the warm-up. It sends its gradients
            without momentum, and m adds up the results. Once m exceeds five times the
            latest result, v becomes m^2 / 4 and it moves. With ``False`` it stays.

    Returns:
        ``update`` needs ``params``.

    Communication:
        In the warm-up one all-reduce of float32 for each bucket; afterwards one
        all-to-all and one all-gather of packed signs and a scale: about 2(n-1)/n bits
        per element and worker. Dividing by rho lets leaves share a scale.

    State:
        Three trees like params and three numbers per leaf, equal on all workers, and
        two trees of errors, worker-local. ``bagua_jax.resize`` keeps the mean of the
        workers' errors and the sum of the owners' errors.
        If a worker fails (``gone=`` in ``resize``), its unsent errors are lost; the
        model is not affected.

    Theory:
        In the warm-up the update of a layer has the norm of its weights times gamma,
        for any scale of the gradient. Afterwards it shrinks with the momentum: the
        method is heavy-ball momentum with a fixed preconditioner and a rate for each
        layer. The factor r adapts this rate to the size of the gradients. Error
        feedback at both ends loses nothing of the momentum.

    Differences from the paper:
        The frozen, scaled, reconstructed and clipped quantities, and all defaults,
        follow the published implementation (DeepSpeed). Ours differs from it as
        follows: the moments and the ratios' average are bias-corrected, as in LAMB,
        because a short warm-up would otherwise freeze too small a variance. A
        compressor's scale belongs to each owner's part of a bucket, not to a whole
        buffer. rho is not divided by its mean over layers, because a common factor has
        no effect if C(a x) = a C(x). If one of its two norms is zero, a trust ratio is
        1 and does not enter the average. An entry with v = 0 is not moved by the
        momentum until it has had enough gradient.

    References:
        Li et al., `1-bit LAMB: Communication Efficient Large-Scale Large-Batch Training
        with LAMB's Convergence Speed`, 2021 (arXiv 2104.06069). You et al., `Large
        Batch Optimization for Deep Learning`, 2020, for LAMB.

    Example:
        >>> tx = one_bit_lamb(0.1, axis_name="workers", warmup_steps=2)
        >>> params, grads = jnp.array([[3.0, 4.0]] * 2), jnp.array([[1.0, 0], [3.0, 0]])
        >>> step = lambda g, x: tx.update(g, tx.init(x), x)[0]
        >>> first, second = jax.vmap(step, axis_name="workers")(grads, params)
        >>> [round(float(u), 4) for u in first], bool((first == second).all())
        ([-0.5, -0.0], True)
    """
    caller = "one_bit_lamb"
    why = "The variance is frozen after it."
    checks.require_at_least(caller, "warmup_steps", warmup_steps, 1, why)
    checks.require_options(caller, b1=b1, b2=b2, eps=eps, weight_decay=weight_decay)
    checks.require_positive(caller, "max_coeff", max_coeff)
    checks.require_within(caller, "min_coeff", min_coeff, 0)
    checks.require_within(caller, "coeff_beta", coeff_beta, 0, 1)
    checks.require_within(caller, "factor_max", factor_max, 1)
    checks.require_within(caller, "factor_min", factor_min, 0, 1, open_below=True)
    checks.require_within(caller, "factor_threshold", factor_threshold, 0, 1)
    check_length = compatibility.require_compressor(
        caller, compressor, compatibility.FED_BACK, published="sign(l2)"
    )
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        def init_statistics(x):
            start = jnp.array([0, 0, 1], precision.wide_dtype(x))
            return primitives.vary_like(start, x)

        return OneBitLambState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            mu=precision.zeros(params),
            nu=precision.zeros(params),
            frozen=precision.zeros(params),
            layers=jax.tree.map(init_statistics, params),
            error=storage.errors(params, "both"),
        )

    def update(updates, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, state.error)
        if params is None:
            raise ValueError(
                f"{caller}: a layer's rate depends on its parameters, and params is "
                "None. Call tx.update(updates, state, params)."
            )
        step = branches.increment(state.count)
        warm = step <= warmup_steps

        def warm_up(mu):
            mean = primitives.exact_mean(updates, plan, axis_name=axis_name)
            mean = primitives.vary_like(moments.without_spikes(mean), mu)
            return optax.tree.update_moment(mean, mu, b1, 1)

        def compressed_step(carry):
            mu, frozen, error = carry
            old = frozen_variance.unless_dormant(mu, frozen) if revise_variance else mu
            own = optax.tree.update_moment(moments.without_spikes(updates), old, b1, 1)
            scale = jax.tree.map(lambda s: jnp.where(s[0] == 0, 1, s[0]), state.layers)
            mean, error = scatter_reduce(
                jax.tree.map(lambda m, s: m / s, own, scale),
                error,
                plan,
                compressor,
                axis_name=axis_name,
                key=jax.random.fold_in(state.key, step),
                check=check_length,
            )
            mean = optax.tree.mul(primitives.vary_like(mean, mu), scale)
            if not revise_variance:
                return mean, frozen, error
            return *frozen_variance.added_up(mu, mean, frozen, eps), error

        mu = branches.update_if(warm, warm_up, state.mu, shares=(1, 0))
        mu, frozen, error = branches.update_if(
            ~warm, compressed_step, (mu, state.frozen, state.error), shares=(0, 1)
        )
        # Reconstruct the gradient from the momentum; in the warm-up it is the mean.
        grads = jax.tree.map(lambda m, old: (m - b1 * old) / (1 - b1), mu, state.mu)
        nu = optax.tree.update_moment(grads, state.nu, b2, 2)
        fresh = moments.unbiased(nu, b2, step)
        mu_hat = moments.unbiased(mu, b1, step)
        if revise_variance:
            frozen = frozen_variance.revised(frozen, mu_hat, eps)
        frozen = jax.tree.map(lambda v, w: jnp.where(warm, v, w), fresh, frozen)

        adam = moments.precondition(mu_hat, frozen, eps)
        wide = precision.wide(params)
        direction = moments.decayed(adam, wide, weight_decay, caller)
        rate = rates.at(learning_rate, state.count)
        elements = jax.tree.map(
            lambda s, x: jnp.full_like(s[0], max(x.size, 1)), state.layers, params
        )
        squares = map(_sum_squares, (mu, wide, adam, direction))
        growth = jax.tree.map(lambda v, w: _max_rms_ratio(v, w, eps), frozen, fresh)
        layer_rate, layers = _for_all_layers(
            functools.partial(layer_rates, rate, warm),
            (elements, *squares, growth),
            state.layers,
            axis_name,
        )
        new_state = OneBitLambState(step, state.key, mu, nu, frozen, layers, error)
        return optax.tree.mul(direction, layer_rate), new_state

    def layer_rates(rate, warm, elements, m, x, a, d, growth, statistics):
        """Return the negated learning rates and new statistics of all leaves.

        For each leaf, m, x, a and d are the sums of squares of the momentum, the
        parameters, Adam's direction, and that direction with weight decay.
        """
        scale, ratio, factor = statistics.reshape(-1, 3).T
        scale = jnp.where(warm, jnp.sqrt(_saturated(m) / elements), scale)
        x_norm, a_norm, d_norm = jnp.sqrt(x), jnp.sqrt(a), jnp.sqrt(d)
        zero = (x_norm == 0) | (d_norm == 0)
        divisor = jnp.where(d_norm == 0, 1, d_norm)

        trust = jnp.where(zero, 1, jnp.clip(x_norm / divisor, min_coeff, max_coeff))
        average = coeff_beta * ratio + (1 - coeff_beta) * trust
        ratio = jnp.where(warm & ~zero, average, ratio)

        share = jnp.minimum(a_norm / divisor, 1)
        now = jnp.clip(1 + share * (growth - 1), factor_min, factor_max)
        factor = jnp.clip(
            now, factor * (1 - factor_threshold), factor * (1 + factor_threshold)
        )
        frozen_ratio = factor * ratio / (1 - coeff_beta**warmup_steps)
        layer_rate = jnp.negative(rate) * jnp.where(warm, trust, frozen_ratio)
        return layer_rate, jnp.stack([scale, ratio, factor], axis=-1).ravel()

    return gradients.transform(caller, init, update, axis_name, bucket_bytes)


def _for_all_layers(
    rule: Callable[..., tuple[jax.Array, jax.Array]],
    scalars: Sequence[Any],
    statistics: Any,
    axis_name: AxisName,
) -> tuple[Any, Any]:
    """Apply a rule to vectors that join the numbers of all leaves, for few kernels."""
    scalar_plan = buckets.plan(scalars[0], math.inf, axis_name)
    statistics_plan = buckets.plan(statistics, math.inf, axis_name)
    vectors = *map(scalar_plan.pack, scalars), statistics_plan.pack(statistics)
    results, new_statistics = zip(*map(rule, *vectors), strict=True)
    return scalar_plan.unpack(results), statistics_plan.unpack(new_statistics)


def _sum_squares(tree: Any) -> Any:
    return jax.tree.map(lambda x: jnp.sum(x * x), tree)


def _max_rms_ratio(v: jax.Array, w: jax.Array, eps: float) -> jax.Array:
    """Return the largest (sqrt(v) + eps) / (sqrt(w) + eps); 0 for an empty leaf."""
    ratio = (jnp.sqrt(_saturated(v)) + eps) / (jnp.sqrt(w) + eps)
    return largest_magnitude(ratio, axis=None)


def _saturated(squares: jax.Array) -> jax.Array:
    """Keep squares finite; an infinite one would make all later rates NaN."""
    return jnp.minimum(squares, jnp.finfo(squares.dtype).max)
