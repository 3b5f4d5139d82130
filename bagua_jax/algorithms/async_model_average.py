"""Deterministic asynchronous model averaging: the mean arrives a fixed time late."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import precision, weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["AsyncModelAverageState", "async_model_average"]


class AsyncModelAverageState(NamedTuple):
    """State of :func:`async_model_average`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # mean - snapshot, not yet applied; like params in float32, worker-local. None if
    # staleness is 0.
    correction: optax.Params | None

    def resized(self, like, params, workers):
        """Reset the corrections to 0, which is their mean."""
        (count,) = resizing.mean((self.count,), workers)
        zeros = jax.tree.map(jnp.zeros_like, like.correction)
        return AsyncModelAverageState(count, zeros)


@algorithm("weight", "local steps", overlaps=True)
def async_model_average(
    *,
    axis_name: AxisName,
    local_steps: int,
    staleness: int = 0,
    warmup_steps: int = 0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Average the models every few steps, with a mean that arrives late.

    Every H steps each worker takes a snapshot y_i of its model. The mean of the
    snapshots arrives ``staleness`` steps later. It is added as a correction, so that
    the progress in between is kept:

    .. math::
        x_i \leftarrow x_i + u_i;\qquad
        x_i \leftarrow x_i + \tfrac1n \sum_j y_j - y_i \ \text{ when a mean arrives}

    x_i is the model of worker i, and u_i is the update from its optimizer. With
    ``staleness=0`` the mean is used at once, as in ``local_sgd``. A mean that arrives
    on the step of a snapshot is added before the snapshot.

    This is the arithmetic of asynchronous training inside one compiled program. Every
    worker has the same delay, so runs are reproducible and can be analysed. Like any
    XLA program, it waits for slow workers.

    Args:
        local_steps: H, the steps between snapshots, at least 1; static.
        staleness: steps from a snapshot to its use, 0 .. H; static.
        warmup_steps: number of initial steps after each of which the models are
            averaged, at least 0; static.

    Communication:
        Every H steps, and on every step of the warm-up, one all-reduce of the
        parameters for each bucket.

    State:
        With staleness, one worker-local tree like params: the correction in flight.
        ``bagua_jax.resize`` sets it to 0, which is its mean.
        If a worker fails (``gone=`` in ``resize``), its steps since the last exchange
        are lost.

    Theory:
        The corrections of all workers add up to zero. The mean of the workers' models
        changes only by the mean of their updates.

    Differences from the original:
        The staleness is fixed, whereas the original runs a thread on a timer. The
        warm-up averages models, whereas the original averages gradients. That is the
        same for optimizers that are linear in the gradient, such as SGD with momentum,
        because their states are equal until the first local phase.

    References:
        Gan et al., BAGUA, 2021 (arXiv 2107.01499), algorithm ``async``. Stich, `Local
        SGD Converges Fast and Communicates Little`, 2019, for staleness 0.

    Example:
        >>> tx = async_model_average(axis_name="workers", local_steps=1)
        >>> params, updates = jnp.array([[0.0], [4.0]]), jnp.array([[2.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [3.0, 3.0]
    """
    caller = "async_model_average"
    checks.require_options(
        caller, local_steps=local_steps, staleness=staleness, warmup_steps=warmup_steps
    )
    checks.require_one_under_way(caller, staleness, local_steps)

    def init(params):
        zeros = primitives.worker_local(precision.zeros(params), axis_name)
        return AsyncModelAverageState(
            count=jnp.zeros([], jnp.int32),
            correction=zeros if staleness else None,
        )

    def step(x, state, plan):
        count = branches.increment(state.count)
        if not staleness:
            x = weights.average_every_h_steps(
                x, plan, axis_name, state.count, local_steps, warmup_steps
            )
            return x, AsyncModelAverageState(count, None)

        step = state.count - warmup_steps
        arrives = (step - staleness + 1) % local_steps == 0
        x, correction = branches.update_every(
            arrives,
            local_steps,
            lambda carry: (optax.tree.add(*carry), carry[1]),
            (x, state.correction),
        )

        def take_snapshot(carry):
            """Keep the correction for later; in the warm-up apply it now."""
            x, correction = carry
            mean = weights.average(x, plan, axis_name)
            if not warmup_steps:
                return x, optax.tree.sub(mean, x)
            is_warm = step < 0
            late = jax.tree.map(
                lambda m, x, c: jnp.where(is_warm, c, m - x), mean, x, correction
            )
            return jax.tree.map(lambda m, x: jnp.where(is_warm, m, x), mean, x), late

        x, correction = branches.update_every(
            (step < 0) | ((step + 1) % local_steps == 0),
            local_steps,
            take_snapshot,
            (x, correction),
            has_warmup=warmup_steps > 0,
        )
        return x, AsyncModelAverageState(count, correction)

    return weights.transform(caller, init, step, axis_name, bucket_bytes)
