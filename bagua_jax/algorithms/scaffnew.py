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

__all__ = ["ScaffnewState", "scaffnew"]


class ScaffnewState(NamedTuple):
    """State of :func:`scaffnew`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # c_i; like params, float32, worker-local. Its sum over the workers is zero.
    correction: optax.Updates


@algorithm("weight", "local steps")
def scaffnew(
    *,
    axis_name: AxisName,
    local_steps: int,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Average models every H steps, and learn to correct their drift (Scaffnew).

    .. math::
        x_i \leftarrow x_i + u_i + c_i;\qquad
        \text{after every H-th step:}\quad
        \bar x = \tfrac1n \sum_j x_j,\quad
        c_i \leftarrow c_i + \tfrac1H (\bar x - x_i),\quad x_i \leftarrow \bar x

    x_i is the model of worker i, and u_i is the update from its optimizer. c_i is its
    learned correction.

    Returns:
        All workers must start from equal params.

    Communication:
        Every H steps one all-reduce of the parameters for each bucket.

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
        The paper averages with probability 1/H, with one random draw for all workers. A
        fixed period makes it SCAFFOLD with full participation. Corrections are in units
        of the parameters: when the learning rate falls, they are too large until the
        next exchanges.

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

    def init(params):
        zeros = optax.tree.zeros_like(weights.worker_copy(params, axis_name))
        return ScaffnewState(jnp.zeros([], jnp.int32), zeros)

    def step(x, state, plan):
        def average(x, correction):
            mean = weights.average(x, plan, axis_name)
            correction = jax.tree.map(
                lambda c, m, x: c + (m - x) / local_steps, correction, mean, x
            )
            return mean, correction

        x = optax.tree.add(x, state.correction)
        x, correction = weights.every_h_steps(
            average, state.count, local_steps, x, state.correction
        )
        return x, ScaffnewState(branches.increment(state.count), correction)

    return weights.transform(caller, init, step, axis_name, bucket_bytes, warmup_steps)
