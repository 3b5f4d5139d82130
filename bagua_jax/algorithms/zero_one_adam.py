"""0/1 Adam: local Adam steps, whose sum is sometimes averaged in one bit."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import (
    frozen_variance,
    moments,
    precision,
    rates,
    shards,
    weights,
)
from bagua_jax.compressors import Compressor, compatibility, sign
from bagua_jax.entries import Facts, algorithm
from bagua_jax.error_feedback import Memory, scatter_reduce
from bagua_jax.primitives import AxisName, Errors

__all__ = ["ZeroOneAdamState", "zero_one_adam"]


class ZeroOneAdamState(NamedTuple):
    """State of :func:`zero_one_adam`; trees like params in float32."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    mu: optax.Updates  # momentum; worker-local, equal after a synchronization
    nu: optax.Updates  # second moment; equal on all workers
    # u, the sum of learning rate times momentum since the last synchronization;
    # worker-local.
    moved: optax.Updates
    # s, the sum of the learning rates since the last synchronization; [] float32, equal
    # on all workers.
    rates: jax.Array
    anchor: optax.Params  # last synchronized model; equal on all workers, typed varying
    error: Errors  # both fields are worker-local
    # In entries whose variance is 0, the sum of all u-bar over the highest s so far;
    # equal on all workers. None without ``revise_variance``.
    dormant: optax.Updates | None


# Its anchor only serves the compression; the paper analyses the mean model.
@algorithm("local optimizer", "local steps", has_outer_model=False)
def zero_one_adam(
    learning_rate: optax.ScalarOrSchedule,
    compressor: Compressor = sign("l2"),  # noqa: B008  (immutable)
    *,
    axis_name: AxisName,
    var_freeze_step: int = 100,
    var_update_scaler: int = 16,
    local_step_scaler: int = 100,
    local_step_clipper: int = 16,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float | None = None,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    revise_variance: bool = True,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Adam with few variance updates, and few synchronizations in one bit per element.

    Worker i has the gradient g_i, the momentum m_i, the model x_i, and the sum u_i of
    gamma m_i since the last synchronization. The variance v is shared. On every step
    t = 0, 1, ..., with s the sum of gamma since the last synchronization:

    .. math::
        m_i \leftarrow \beta_1 m_i + (1 - \beta_1) g_i,\quad
        x_i \leftarrow x_i - \gamma_t \frac{m_i}{\sqrt v + \epsilon},\quad
        u_i \leftarrow u_i + \gamma_t m_i

    On the synchronization steps :math:`T_u`, with C_LP_S the compressed mean
    (``primitives.c_lp_s``) and :math:`\hat x` the model after the last synchronization:

    .. math::
        \bar u = \mathrm{C\_LP\_S}(u_1, \dots, u_n),\quad
        x_i, \hat x \leftarrow \hat x - \frac{\bar u}{\sqrt v + \epsilon},\quad
        m_i \leftarrow \frac{\bar u}{s},\quad u_i, s \leftarrow 0

    and then, on the variance update steps :math:`T_v`, :math:`v \leftarrow \beta_2
    v + (1 - \beta_2) (\tfrac1n \sum_i g_i)^2`.

    At first every step is in :math:`T_v`. The gap between these steps doubles after
    every kappa updates, and from step F on the variance is frozen. Until then
    :math:`T_u` is every step. Afterwards it is every H-th, where H starts at 1 and
    doubles every ``local_step_scaler`` steps, up to ``local_step_clipper``.

    Weight decay is DeepSpeed's: each step also subtracts :math:`\gamma_t \lambda x_i`
    from the model. From step F on, that term is exchanged too, because u_i gains
    :math:`\gamma_t \lambda x_i (\sqrt v + \epsilon)`. An entry with v = 0 decays
    without a message.

    Args:
        learning_rate: gamma; a number, or a schedule of the steps already taken. Pass
            the schedule itself: if a number is changed between steps, as by
            ``optax.inject_hyperparams``, its earlier values are unknown.
        compressor: C, stateless: a contraction such as ``sign("l1")``, or the paper's
            ``sign("l2")``, which is not a contraction on vectors with few large
            elements.
        var_freeze_step: F, at least 1; static. Usually the end of the learning rate's
            warm-up.
        var_update_scaler: kappa, at least 1; static.
        local_step_scaler: the steps until H doubles, at least 1; static. In the paper
            about the steps in which the learning rate halves.
        local_step_clipper: largest H, at least 1; static. 1 synchronizes every step.
        b2: beta_2, the decay of the second moment, in [0, 1). There are few updates,
            about kappa log2(1 + F/kappa), and v is not bias-corrected: with fewer than
            a few times 1/(1 - b2) updates, steps are too long.
        weight_decay: lambda, 0 or more; ``None`` is 0. From step F on it also enters
            the momentum, through u, as in DeepSpeed. With b1 = 0.9, it then acts up to
            10 times as strongly as AdamW's at H = 1, and 1.8 times at H = 16.
        bucket_bytes: target bucket size in bytes, counted in the updates' dtype;
            static. Every part of a bucket has one scale.
        revise_variance: whether v becomes m^2 in entries where the size of m / sqrt(v)
            exceeds both 10 and 3 / sqrt(1 - b2^k), after k updates of v; static.
            ``False`` is the published rule, by which a rare word can move its row by a
            million learning rates. A spike slows its entries for the rest of the run,
            so clip gradients that spike. An entry with v = 0 sends no old momentum, and
            its results are added up. Once their sum S exceeds five times the latest, m
            becomes S and v becomes S^2 / 4; with ``False`` it never moves.
            Between synchronizations, steps are clipped at the same bound. Under a
            schedule, it bounds the steps relative to the highest rate so far. If an
            injected number falls by far more than 100 times at once, unsent errors look
            like a spike in every entry; pass the schedule itself.

    Returns:
        All workers must start from equal params. The model is computed from the state,
        so pass ``weight_decay`` here; ``update`` refuses it later in a chain.

    Communication:
        On a step of T_u one all-to-all and one all-gather of packed signs and a scale
        for each bucket, in the long run every ``local_step_clipper`` steps. On a step
        of T_v, of which there are none after F, one all-reduce of float32 for each
        bucket.

    State:
        Seven trees like params, of which the variance, the sums S and the anchor (the
        last synchronized model) are equal on all workers. Evaluate either the anchor,
        or the model right after a synchronization. ``bagua_jax.resize`` keeps the mean
        of the workers' errors and the sum of the owners' errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps and errors are
        lost.

    Theory:
        With both updates on every step and C the identity it is Adam without bias
        correction, whose variance is one step late. Error feedback at both ends loses
        nothing: u-bar summed over time is the sum of the mean u, minus the errors.

    Differences from the paper:
        eps is added to the root. An entry only decays while v = 0: at the first step,
        or until it has had enough gradient. If the learning rate was 0 since the
        last synchronization (s = 0), momentum and errors do not change. Under a
        schedule that stays above 0 and never rises, the equations hold as published. If
        the rate falls faster than by beta_1 in H steps, errors of the old rate are
        divided by the new s, which makes m too large for a restart. So if the rate
        rises after such a fall, m is multiplied by the old rate over the new one.
        Params are equal to the anchor up to the rounding of params + update, which does
        not accumulate. DeepSpeed's program updates the variance one step later (at 18,
        20, ... instead of 17, 19, ...), freezes it one step later, and compresses
        gradients before that.

    References:
        Lu et al., `Maximizing Communication Efficiency for Large-scale Training via 0/1
        Adam`, 2022 (arXiv 2202.06009). Names of arguments as in DeepSpeed.

    Example:
        >>> tx = zero_one_adam(0.1, axis_name="workers", b1=0.0, b2=0.0)
        >>> grads = jnp.array([[1.0], [3.0]])
        >>> def second_step(g, x):
        ...     state = tx.update(g, tx.init(x), x)[1]
        ...     return tx.update(g, state, x)[0]
        >>> out = jax.vmap(second_step, axis_name="workers")(grads, 0 * grads)
        >>> [round(float(u), 3) for u in out.ravel()]
        [-0.1, -0.1]
    """
    caller = "zero_one_adam"
    for name, value, why in (
        ("var_freeze_step", var_freeze_step, "The variance is frozen there."),
        ("var_update_scaler", var_update_scaler, "It counts variance updates."),
        ("local_step_scaler", local_step_scaler, "It is in steps."),
        ("local_step_clipper", local_step_clipper, "1 synchronizes every step."),
    ):
        checks.require_at_least(caller, name, value, 1, why)
    decay = 0.0 if weight_decay is None else weight_decay
    checks.require_options(caller, b1=b1, b2=b2, eps=eps, weight_decay=decay)
    check_length = compatibility.require_compressor(
        caller, compressor, compatibility.FED_BACK, published="sign(l2)"
    )

    policy = var_freeze_step, local_step_scaler, local_step_clipper
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def restart_factor(count):
        # The momentum dates from the last whole interval, and from the steps since.
        back = 1 + jnp.arange(2 * local_step_clipper)
        since = jnp.where(jnp.cumsum(_is_sync(count - back, *policy)) < 2, back, 1)
        fading = b1 ** (1 / _sync_interval(count, *policy))
        return rates.momentum_factor(
            learning_rate, count, fading, since=since, interval=local_step_clipper
        )

    def peak_total(count, total):
        # Unsent errors keep the size of earlier rates. After a fall of the rate they
        # would look like a huge momentum, so the bound refers to the highest rate.
        if not callable(learning_rate):
            return jnp.abs(total)
        shares = jnp.linspace(0, 1, 64, dtype=jnp.float32) ** 2
        earlier = (shares * count.astype(jnp.float32)).astype(count.dtype)
        peak = jax.vmap(lambda t: jnp.abs(rates.at(learning_rate, t)))(earlier).max()
        steps = _sync_interval(count, *policy).astype(total.dtype)
        return jnp.maximum(jnp.abs(total), steps * peak.astype(total.dtype))

    def decayed(moved, state, params, share):
        # Before step F, and in entries with v = 0, each worker's model is the anchor.
        def is_sent(v):
            return (state.count >= var_freeze_step) & (v > 0)

        def of_sum(u, x, v):
            return u + jnp.where(is_sent(v), share * x * (jnp.sqrt(v) + eps), 0)

        def of_anchor(x, v):
            return x - jnp.where(is_sent(v), 0, share * x)

        return (
            jax.tree.map(of_sum, moved, precision.wide(params), state.nu),
            jax.tree.map(of_anchor, state.anchor, state.nu),
        )

    def init(params):
        anchor = weights.worker_copy(params, axis_name)
        return ZeroOneAdamState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            mu=optax.tree.zeros_like(anchor),
            nu=precision.zeros(params),
            moved=optax.tree.zeros_like(anchor),
            rates=jnp.zeros([], jnp.float32),
            anchor=anchor,
            error=storage.errors(params, "both"),
            dormant=precision.zeros(params) if revise_variance else None,
        )

    def step(updates, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, state.error)
        primitives.require_local(updates, axis_name, caller)
        plan = buckets.plan(updates, bucket_bytes, axis_name)
        rate = rates.at(learning_rate, state.count)
        unfrozen_steps = jnp.minimum(state.count, var_freeze_step)
        seen = _variance_updates(unfrozen_steps, var_update_scaler)
        limit = frozen_variance.bound(b2, seen)

        mu = optax.tree.scale(restart_factor(state.count), state.mu)
        mu = optax.tree.update_moment(moments.without_spikes(updates), mu, b1, 1)
        moved = optax.tree.add(state.moved, optax.tree.scale(rate, mu))
        total = (state.rates + rate).astype(state.rates.dtype)
        anchor = state.anchor
        if isinstance(decay, jax.Array) or decay:
            results = decayed(moved, state, params, rate * decay)
            moved, anchor = optax.tree.cast_like(results, (moved, anchor))

        def synchronize(carry):
            mu, nu, moved, total, anchor, unsent, dormant = carry
            is_idle = total == 0  # the learning rate was 0
            mean, error = scatter_reduce(
                moved,
                optax.tree.scale(jnp.where(is_idle, 0.0, 1.0), unsent),
                plan,
                compressor,
                axis_name=axis_name,
                key=jax.random.fold_in(state.key, state.count),
                check=check_length,
            )
            total = jnp.where(is_idle, 1, total)
            mean_momentum = jax.tree.map(lambda u: u / total, mean)
            if revise_variance:
                per_step = optax.tree.scale(1 / peak_total(state.count, total), mean)
                sums, woken = frozen_variance.added_up(dormant, per_step, nu, eps)
                # At the first step every variance is 0, because it is one step late.
                is_counted = (state.count > 0) & ~is_idle
                mean_momentum = jax.tree.map(
                    lambda m, v, new: jnp.where(is_counted & (v == 0), new, m),
                    mean_momentum,
                    nu,
                    frozen_variance.unless_dormant(sums, woken),
                )
                dormant, nu = optax.tree.where(is_counted, (sums, woken), (dormant, nu))
                nu = frozen_variance.revised(nu, per_step, eps, limit)
            anchor = optax.tree.sub(anchor, moments.precondition(mean, nu, eps))
            mu, error = jax.tree.map(
                lambda old, new: jnp.where(is_idle, old, new),
                (mu, unsent),
                (mean_momentum, error),
            )
            moved, total = optax.tree.zeros_like((moved, total))
            return mu, nu, moved, total, anchor, error, dormant

        mu, nu, moved, total, anchor, error, dormant = branches.update_every(
            _is_sync(state.count, *policy),
            local_step_clipper,
            synchronize,
            (mu, state.nu, moved, total, anchor, state.error, state.dormant),
        )
        # The variance has not changed since the anchor was set, so the sum of the steps
        # can be preconditioned at once.
        move = moments.precondition(moved, nu, eps)
        if revise_variance:
            move = frozen_variance.clipped(move, limit * peak_total(state.count, total))
        x = optax.tree.sub(anchor, move)

        def update_variance(nu):
            mean = primitives.exact_mean(updates, plan, axis_name=axis_name)
            return optax.tree.update_moment(moments.without_spikes(mean), nu, b2, 2)

        due = _is_variance_update(state.count, var_update_scaler)
        due &= state.count < var_freeze_step
        nu = branches.update_if(due, update_variance, nu, shares=(1, 0))
        count = branches.increment(state.count)
        return x, ZeroOneAdamState(
            count, state.key, mu, nu, moved, total, anchor, error, dormant
        )

    cure = "Pass its own weight_decay, and a schedule as its learning rate."
    return weights.transform_updates(
        caller,
        init,
        step,
        axis_name,
        bucket_bytes,
        model_copy=weights.SharedCopy("anchor"),
        facts=Facts(if_undone=cure),
    )


def _is_sync(count: jax.Array, start: int, scaler: int, most: int) -> jax.Array:
    """Return whether the workers synchronize at step ``count`` (T_u in the paper)."""
    return (count + 1) % _sync_interval(count, start, scaler, most) == 0


def _sync_interval(count: jax.Array, start: int, scaler: int, most: int) -> jax.Array:
    """Return H at step ``count``: the workers synchronize every H steps.

    H is 1 until step ``start``, and then doubles every ``scaler`` steps, up to
    ``most``.
    """
    doublings = jnp.clip((count - start) // scaler, 0, (most - 1).bit_length())
    return jnp.minimum(2**doublings, most)


def _variance_updates(count: jax.Array, kappa: int) -> jax.Array:
    """Return the number of steps of T_v before step ``count``."""
    doublings = 31 - lax.clz(count // kappa + 1)
    gap = 2**doublings
    return kappa * doublings + (count - kappa * (gap - 1) + gap - 1) // gap


def _is_variance_update(count: jax.Array, kappa: int) -> jax.Array:
    """Whether the variance is updated at step ``count`` (T_v in the paper).

    The interval doubles after every kappa updates: it is 2^q steps
    from step kappa (2^q - 1) to kappa (2^(q + 1) - 1).
    """
    doublings = 31 - lax.clz(count // kappa + 1)
    return (count - kappa * (2**doublings - 1)) % 2**doublings == 0
