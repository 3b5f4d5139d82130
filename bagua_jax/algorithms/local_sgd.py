"""Local SGD: workers take steps alone, and average their models every few steps."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import buckets
from bagua_jax._internal import checks
from bagua_jax.algorithms import weights
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["LocalSGDState", "local_sgd"]


class LocalSGDState(NamedTuple):
    """State of :func:`local_sgd`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers


@algorithm("weight", "local steps", sampling=Sampling())
def local_sgd(
    *,
    axis_name: AxisName,
    local_steps: int,
    warmup_steps: int = 0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Average the models every H steps (local SGD; post-local with a warm-up).

    .. math::
        x_i \leftarrow x_i + u_i;\qquad
        x_i \leftarrow \tfrac1n \sum_j x_j \ \text{ after every H-th step}

    x_i is the model of worker i, and u_i is the update from its optimizer.

    Args:
        warmup_steps: number of initial steps after each of which the models are
            averaged, at least 0; static. Post-local SGD ends the warm-up at the first
            drop of the learning rate.

    Communication:
        Every H steps, and on every step of the warm-up, one all-reduce of the
        parameters for each bucket.

    State:
        A counter, equal on all workers.
        If a worker fails (``gone=`` in ``resize``), its steps since the last exchange
        are lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates. If
        worker i minimizes a quadratic of curvature h_i and optimum b_i with learning
        rate gamma, the fixed point is :math:`\sum q_i b_i / \sum q_i` with
        :math:`q_i = 1 - (1 - \gamma h_i)^H`: there is no bias if all h_i are equal.

    Differences from the papers:
        The first phase of post-local SGD averages models instead of gradients. That is
        the same for optimizers that are linear in the gradient while their states are
        equal, that is until the first local phase. ``async_model_average`` with
        ``staleness=0`` is the same algorithm under BAGUA's name.

    References:
        Stich, `Local SGD Converges Fast and Communicates Little`, 2019. Lin et al.,
        `Don't Use Large Mini-Batches, Use Local SGD`, 2020, for ``warmup_steps``.

    Example:
        >>> tx = local_sgd(axis_name="workers", local_steps=1)
        >>> params, updates = jnp.array([[0.0], [4.0]]), jnp.array([[2.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [3.0, 3.0]
    """
    caller = "local_sgd"
    checks.require_options(caller, local_steps=local_steps, warmup_steps=warmup_steps)

    def init(params):
        return LocalSGDState(count=jnp.zeros([], jnp.int32))

    def step(x, state, plan, client):
        if warmup_steps:
            x = weights.average_every_h_steps(
                x, plan, axis_name, client.count, local_steps, warmup_steps
            )
            return x, state
        return client.at_end(client.mean, x), state

    return weights.transform(
        caller,
        init,
        step,
        axis_name,
        bucket_bytes,
        local_steps=local_steps,
        counter="count",
    )
