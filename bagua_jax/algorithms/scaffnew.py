"""Scaffnew: local steps, corrected for the pull of each worker's own data."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets
from bagua_jax._internal import checks
from bagua_jax.algorithms import weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["ProxSkipState", "ScaffnewState", "scaffnew"]


class ScaffnewState(NamedTuple):
    """State of :func:`scaffnew`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # c_i; like params, float32, worker-local. Its sum over the workers is zero.
    correction: optax.Updates


class ProxSkipState(NamedTuple):
    """State of :func:`scaffnew` with a ``probability`` below 1."""

    count: jax.Array  # as in ScaffnewState
    correction: optax.Updates  # as in ScaffnewState
    key: jax.Array  # [] typed PRNG key of the coin; equal on all workers


@algorithm(
    "weight", "local steps", round_steps=lambda o: o["local_steps"] / o["probability"]
)
def scaffnew(
    *,
    axis_name: AxisName,
    local_steps: int,
    probability: float = 1.0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Average models every H steps, and learn to correct their drift (Scaffnew).

    .. math::
        x_i \leftarrow x_i + u_i + c_i;\qquad
        \text{after every H-th step:}\quad
        \bar x = \tfrac1n \sum_j x_j,\quad
        c_i \leftarrow c_i + \tfrac{p}{H} (\bar x - x_i),\quad x_i \leftarrow \bar x

    x_i is the model of worker i, and u_i is the update from its optimizer. c_i is its
    learned correction.

    Args:
        probability: p in (0, 1]; static. An average takes place only with this
            probability, by one coin for all workers. With H = 1 this is ProxSkip.
        seed: random seed of the coin.

    Returns:
        All workers must start from equal params.

    Communication:
        Every H steps, with probability p, one all-reduce of the parameters for each
        bucket. ``wire.count`` gives expected bytes, and an experiment the drawn ones.

    State:
        One tree like params, worker-local; ``bagua_jax.resize`` sets it to 0, which is
        its mean.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The corrections add up to zero, so the mean of the workers' models changes only
        by the mean of their updates. At the fixed point :math:`c_i = -u_i`: with exact
        gradients and a constant rate it converges to the optimum of the mean, while
        ``local_sgd`` has a bias if curvatures differ. It relates to ``local_sgd`` as
        ``exact_diffusion`` does to ``decentralized``.

    Differences from the paper:
        The paper has H = 1 and a p below 1. A fixed period makes it ``scaffold`` with
        full participation. Corrections are in units of the parameters: when the
        learning rate falls, they are too large until the next exchanges.

    References:
        Mishchenko et al., `ProxSkip: Yes! Local Gradient Steps Provably Lead to
        Communication Acceleration! Finally!`, 2022 (arXiv 2202.09357). Karimireddy et
        al., `SCAFFOLD`, 2020 (arXiv 1910.06378).

    Example:
        >>> tx = scaffnew(axis_name="workers", local_steps=1)
        >>> params, updates = jnp.array([[0.0], [0.0]]), jnp.array([[4.0], [0.0]])
        >>> step = lambda u, x: tx.update(u, tx.init(x), x)[1].correction
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [-2.0, 2.0]
    """
    caller = "scaffnew"
    checks.require_options(caller, local_steps=local_steps)
    why = "At 0 the workers would never average."
    checks.require_static(caller, "probability", probability)
    checks.require_share(caller, "probability", probability, why)
    period = local_steps / probability  # mean steps from one average to the next

    def init(params):
        zeros = optax.tree.zeros_like(weights.worker_copy(params, axis_name))
        if probability == 1:
            return ScaffnewState(jnp.zeros([], jnp.int32), zeros)
        return ProxSkipState(jnp.zeros([], jnp.int32), zeros, jax.random.key(seed))

    def step(x, state, plan):
        def average(x, correction):
            # The corrections' mean is zero, except for the rounding error of the last
            # average. Subtracting them, as ProxSkip does, removes that error.
            sent = optax.tree.add_scale(x, -period, correction)
            mean = weights.average(sent, plan, axis_name)
            correction = jax.tree.map(
                lambda c, m, x: c + (m - x) / period, correction, mean, x
            )
            return mean, correction

        carry = optax.tree.add(x, state.correction), state.correction
        if probability == 1:
            x, c = weights.every_h_steps(average, state.count, local_steps, *carry)
        else:
            key = jax.random.fold_in(state.key, state.count)
            coin = jax.random.bernoulli(key, jnp.float32(probability))
            due = coin & ((state.count + 1) % local_steps == 0)
            shares = 1 - 1 / period, 1 / period
            x, c = branches.update_if(due, lambda v: average(*v), carry, shares=shares)
        return x, state._replace(count=branches.increment(state.count), correction=c)

    return weights.transform(caller, init, step, axis_name, bucket_bytes, warmup_steps)
