"""MARINA: compressed gradient differences, and sometimes the whole gradient."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import gradients, precision
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["MarinaState", "marina"]


class MarinaState(NamedTuple):
    """State of :func:`marina`; trees like params."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    estimate: optax.Updates  # estimated mean gradient, float32; equal on all workers
    # This worker's last gradient, float32; worker-local.
    previous_gradient: optax.Updates
    # The parameters at which that gradient was taken; equal on all workers.
    previous_params: optax.Params


@algorithm("gradient")
def marina(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    probability: float,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Update an estimate of the mean gradient with compressed gradient differences.

    .. math::
        u_t = \begin{cases}
            \tfrac1n \sum_i \nabla f_i(x_t) & \text{with probability } p,
                \text{ and for } t = 0 \\
            u_{t-1} + \tfrac1n \sum_i C\big(\nabla f_i(x_t) - \nabla f_i(x_{t-1})\big)
                & \text{otherwise}
        \end{cases}

    f_i is the loss of worker i, x is the model, and the estimate u is the returned
    update. The first case is called a *dense* step. All workers draw the same case,
    because they use a common key and counter.

    Both gradients of a difference must use the same samples. Pass ``update`` a function
    that returns the gradient of this step's batch at other parameters::

        take = bagua_jax.value_and_grad(loss, axis_name)
        tx.update(grads, state, params, gradient_fn=lambda x: take(x, batch)[1])

    Its argument is typed as worker-local, and its result is this worker's gradient. It
    is called only on steps with a difference. Without it the gradient of the last step
    is used, which is the same for full gradients.

    Args:
        compressor: C, unbiased and stateless.
        probability: p of a dense step, in (0, 1]; static. If p equals the share of the
            vector that C sends, dense steps and the others send about equally many
            bytes in total.
        seed: random seed of the choice of steps and the compressor's random numbers.

    Returns:
        ``update`` also takes ``gradient_fn``, which needs ``params``.

    Communication:
        On a share p of the steps one all-reduce for each bucket. On the others one
        all-gather of the payload, or an all-reduce if payloads may be added.

    State:
        Three trees like params: the estimate, this worker's last gradient, and the
        parameters at which it was taken. Checkpoint them all. ``bagua_jax.resize``
        keeps the estimate, and the mean of the last gradients.
        If a worker fails (``gone=`` in ``resize``), its last gradient is lost; the
        estimate is not affected.

    Theory:
        The noise is that of differences, which vanish as the parameters converge: with
        full gradients it converges to the optimum itself. With
        e_t = u_t - grad f(x_t), :math:`E[e_t \mid x_t] = (1 - p)\, e_{t-1}`. For a
        compressor whose error is omega times the square of every vector, drawn
        independently by each worker,

        .. math::
            E|e_t|^2 = (1-p) \Big(|e_{t-1}|^2 + \frac{\omega}{n^2} \sum_i
            |\nabla f_i(x_t) - \nabla f_i(x_{t-1})|^2\Big).

        ``probability=1`` is ``gradient_allreduce``. So is, up to rounding, the identity
        compressor without ``gradient_fn``, because the differences telescope.

    Differences from the paper:
        The gradient of the last step may replace a new gradient at the last parameters.
        A dense step uses the given gradient; in the paper's variant for finite sums it
        is the full gradient. To follow that variant, pass a large batch on dense steps.

    References:
        Gorbunov et al., `MARINA: Faster Non-Convex Distributed Learning with
        Compression`, 2021 (arXiv 2102.07845). The formulas for the mean and the mean
        square of e_t are derived from the update rule.

    Example:
        >>> from bagua_jax.compressors import identity
        >>> tx = marina(identity(), axis_name="workers", probability=0.1)
        >>> def two_steps(g):
        ...     first, state = tx.update(g, tx.init(g))
        ...     return first, tx.update(2 * g, state)[0]
        >>> first, second = jax.vmap(two_steps, axis_name="workers")(jnp.arange(4.0))
        >>> first.tolist(), second.tolist()
        ([1.5, 1.5, 1.5, 1.5], [3.0, 3.0, 3.0, 3.0])
    """
    caller = "marina"
    compatibility.require_compressor(caller, compressor, compatibility.LEARNED)
    why = "Without dense steps, errors in the gradient estimate are never corrected."
    checks.require_static(caller, "probability", probability)
    checks.require_share(caller, "probability", probability, why)
    send = gradients.Sender(caller, compressor, axis_name)

    def init(params):
        zeros = precision.zeros(params)
        return MarinaState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            estimate=precision.zeros(params),
            previous_gradient=primitives.worker_local(zeros, axis_name),
            # A copy, because callers may donate both the parameters and the state.
            previous_params=jax.tree.map(jnp.copy, params),
        )

    def step(grads, state, params, plan, gradient_fn=None):
        if gradient_fn is not None and params is None:
            raise ValueError(
                f"{caller}: gradient_fn is evaluated at the last parameters, which are "
                "not known, because params is None. Call tx.update(updates, state, "
                "params, gradient_fn=...)."
            )
        coin_key, key = jax.random.split(jax.random.fold_in(state.key, state.count))
        gradient = precision.wide(grads)

        def dense():
            mean = primitives.exact_mean(grads, plan, axis_name=axis_name)
            return primitives.vary_like(precision.wide(mean), state.estimate)

        def difference():
            change = optax.tree.sub(gradient, old_gradient(state, gradient_fn))
            mean, _ = send(change, plan, key)
            return optax.tree.add(state.estimate, mean)

        if probability == 1:
            estimate = dense()
        else:
            is_difference = (state.count > 0) & ~jax.random.bernoulli(
                coin_key, probability
            )
            estimate = branches.switch(
                is_difference.astype(jnp.int32),
                [dense, difference],
                shares=(probability, 1 - probability),
            )
        current_params = state.previous_params if params is None else params
        return estimate, MarinaState(
            count=branches.increment(state.count),
            key=state.key,
            estimate=estimate,
            previous_gradient=primitives.worker_local(gradient, axis_name),
            previous_params=primitives.vary_like(current_params, state.previous_params),
        )

    def old_gradient(state, gradient_fn):
        """Return the gradient at the last parameters; on this batch, if possible."""
        if gradient_fn is None:
            return state.previous_gradient
        old = gradient_fn(primitives.worker_local(state.previous_params, axis_name))
        name = f"{caller}'s gradient_fn"
        checks.require_gradients(old, state.previous_gradient, axis_name, name)
        return precision.wide(old)

    return gradients.transform(caller, init, step, axis_name, bucket_bytes)
