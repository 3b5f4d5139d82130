"""DES-LOC: local Adam; parameters and moments are averaged at separate periods."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import moments, precision, rates, weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["DESLOCState", "des_loc"]


class DESLOCState(NamedTuple):
    """State of :func:`des_loc`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    mu: optax.Updates  # first moment m; like params, float32, worker-local
    nu: optax.Updates  # second moment v; like params, float32, worker-local


@algorithm("local optimizer", "local steps")
def des_loc(
    learning_rate: optax.ScalarOrSchedule,
    *,
    axis_name: AxisName,
    local_steps: int,
    mu_steps: int | None = None,
    nu_steps: int | None = None,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Run Adam on each worker; average parameters and moments at their own periods.

    .. math::
        m_i \leftarrow \beta_1 m_i + (1 - \beta_1) g_i,\quad
        v_i \leftarrow \beta_2 v_i + (1 - \beta_2) g_i^2,\quad
        x_i \leftarrow x_i - \gamma \Big(\frac{\hat m_i}{\sqrt{\hat v_i} + \epsilon}
        + \lambda x_i\Big)

    g_i is the gradient of worker i, x_i is its model, and m_i and v_i are its moments
    (a hat marks bias correction). After this update, x is averaged over the workers
    every K_x steps, m every K_u and v every K_v. Each worker's Adam normalizes a
    noisier gradient, so the model moves up to sqrt(n) times more slowly than with Adam
    after an all-reduce: tune the learning rate again.

    Args:
        local_steps: K_x, at least 1; static.
        mu_steps: K_u, at least 1; ``None`` for three times K_x; static.
        nu_steps: K_v, at least 1; ``None`` for six times K_x; static.
        warmup_steps: number of initial steps after each of which x, m and v are
            averaged, at least 0; static. The periods count from the end of the warm-up.

    Communication:
        For each bucket one all-reduce of float32 every K_x steps, one every K_u and one
        every K_v: 1/K_x + 1/K_u + 1/K_v times the bytes of an exact mean.

    State:
        Two trees like params, worker-local; ``bagua_jax.resize`` keeps their means.
        If a worker fails (``gone=`` in ``resize``), its steps since the last exchange
        are lost.

    Theory:
        With equal periods it is Local Adam. The mean of the first moments moves like
        that of one worker with the mean gradient, for any period. The mean of the
        second moments does not, because squares are not linear.

    References:
        Iacob et al., `DES-LOC: Desynced Low Communication Adaptive Optimizers for
        Training Foundation Models`, 2025 (arXiv 2505.22549).

    Example:
        >>> tx = des_loc(0.5, axis_name="workers", local_steps=1)
        >>> step = lambda g, x: x + tx.update(g, tx.init(x), x)[0]
        >>> moved = jax.vmap(step, axis_name="workers")(
        ...     jnp.array([3.0, -1.0]), jnp.array([0.0, 4.0]))
        >>> moved.round(4).tolist()
        [2.0, 2.0]
    """
    caller = "des_loc"
    mu_steps = 3 * local_steps if mu_steps is None else mu_steps
    nu_steps = 6 * local_steps if nu_steps is None else nu_steps
    checks.require_options(
        caller,
        local_steps=local_steps,
        warmup_steps=warmup_steps,
        b1=b1,
        b2=b2,
        eps=eps,
        weight_decay=weight_decay,
    )
    checks.require_at_least(caller, "mu_steps", mu_steps, 1, "It is in steps.")
    checks.require_at_least(caller, "nu_steps", nu_steps, 1, "It is in steps.")

    def init(params):
        zeros = (precision.zeros(params), precision.zeros(params))
        return DESLOCState(
            jnp.zeros([], jnp.int32), *primitives.worker_local(zeros, axis_name)
        )

    def step(updates, state, params, plan):
        count = branches.increment(state.count)
        grads = moments.without_spikes(updates)
        mu = optax.tree.update_moment(grads, state.mu, b1, 1)
        nu = optax.tree.update_moment_per_elem_norm(grads, state.nu, b2, 2)
        direction = moments.precondition(
            moments.unbiased(mu, b1, count), moments.unbiased(nu, b2, count), eps
        )
        direction = moments.decayed(direction, params, weight_decay, caller)
        rate = rates.at(learning_rate, state.count)
        move = optax.tree.scale(jnp.negative(rate), direction)
        x = weights.adapt(params, move, axis_name)

        def average_every(period, tree):
            return weights.average_every_h_steps(
                tree, plan, axis_name, state.count, period, warmup_steps
            )

        return average_every(local_steps, x), DESLOCState(
            count, average_every(mu_steps, mu), average_every(nu_steps, nu)
        )

    return weights.transform_updates(caller, init, step, axis_name, bucket_bytes)
