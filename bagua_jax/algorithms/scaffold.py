"""SCAFFOLD: local steps with control variates, also for sampled workers."""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import buckets, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import rates, weights
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["ScaffoldState", "scaffold"]


class ScaffoldState(NamedTuple):
    """State of :func:`scaffold`; trees like params in float32, typed varying."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    anchor: optax.Params  # x, the server's model; equal on all workers
    control: optax.Updates  # c_i, the mean update of its last round; worker-local
    mean_control: optax.Updates  # c, the mean of all c_i; equal on all workers

    def resized(self, like, params, workers):
        """Set all controls to the mean of those that are left."""
        kept = self.count, self.anchor, self.control, self.control
        return ScaffoldState(*resizing.mean(kept, workers))


@algorithm(
    "weight",
    "local steps",
    sampling=Sampling(server=("anchor",), means={"mean_control": "control"}),
    takes=("schedule",),
    scaled_by_rate=("control", "mean_control"),
)
def scaffold(
    *,
    axis_name: AxisName,
    local_steps: int,
    warmup_steps: int = 0,
    outer_learning_rate: float = 1.0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    schedule: optax.Schedule | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Correct the drift of local steps with control variates (SCAFFOLD).

    Each step sets :math:`y_i \leftarrow y_i + u_i + s_t (c - c_i)`. After every H-th
    step:

    .. math::
        c_i \leftarrow c_i - c + \frac{y_i - x}{\sum_t s_t};\qquad
        c \leftarrow \tfrac1n \sum_j c_j;\qquad
        y_i, x \leftarrow x + \eta\, (\bar y - x)

    y_i is the model of worker i, and u_i is the update from its optimizer. x is the
    server's model. The *control* c_i is the worker's mean update in its last round.
    s_t is ``schedule``, or 1. With ``participation`` in a config, the mean model is
    that of the cohort, and c stays the mean of all n controls.

    Args:
        outer_learning_rate: eta > 0, the paper's global step size.
        schedule: the learning rate of the preceding optimizer, if it changes. A config
            passes it by itself.

    Returns:
        All workers must start from equal params.

    Communication:
        Every H steps one all-reduce of the models and the controls for each bucket,
        twice the bytes of ``local_sgd``.

    State:
        Three trees like params: x and c, equal on all workers, and the worker-local
        c_i. ``bagua_jax.resize`` sets all controls to their mean.
        If a worker fails (``gone=`` in ``resize``), its control and its steps since the
        last exchange are lost.

    Theory:
        At the fixed point :math:`c_i = u_i` and :math:`c = 0`: after plain SGD, with
        exact gradients and a small constant rate, it converges to the optimum of the
        mean, also if workers are sampled. If all take part and eta is 1, ``scaffnew``
        has the same models for half the bytes.

    Differences from the paper:
        After plain SGD this is Algorithm 1 with option II, from controls of 0. Controls
        are in units of updates: the paper's times minus the constant learning rate, or
        with ``schedule`` times -1. The paper defines no other optimizer. Here the
        correction follows the optimizer, so with Adam, or with a momentum that is reset
        in each round, the method can stop away from the optimum.

    References:
        Karimireddy et al., `SCAFFOLD: Stochastic Controlled Averaging for Federated
        Learning`, 2020 (arXiv 1910.06378).

    Example:
        >>> tx = scaffold(axis_name="workers", local_steps=1, outer_learning_rate=0.5)
        >>> params, updates = jnp.array([[0.0], [0.0]]), jnp.array([[4.0], [0.0]])
        >>> step = lambda u, x: tx.update(u, tx.init(x), x)
        >>> moves, state = jax.vmap(step, axis_name="workers")(updates, params)
        >>> moves.ravel().tolist(), state.control.ravel().tolist()
        ([1.0, 1.0], [4.0, 0.0])
    """
    caller = "scaffold"
    checks.require_options(
        caller, local_steps=local_steps, outer_learning_rate=outer_learning_rate
    )

    def init(params):
        x = weights.worker_copy(params, axis_name)
        zeros = optax.tree.zeros_like(x), optax.tree.zeros_like(x)
        return ScaffoldState(jnp.zeros([], jnp.int32), x, *zeros)

    def rate(count):
        return 1 if schedule is None else schedule(count)

    def outer_step(x, move):
        stepped = jax.tree.map(lambda x, move: x + outer_learning_rate * move, x, move)
        return weights.with_statistics(stepped, optax.tree.add(x, move))

    def end_round(client, y, x, c_i, c):
        def control(c_i, c, y, x):
            if schedule is None:
                return c_i - c + (y - x) / client.steps
            counts = client.count - jnp.arange(client.period)
            total = (jnp.mean(jax.vmap(rate)(counts)) * client.steps).astype(x.dtype)
            return jnp.where(total == 0, c_i, c_i - c + rates.divide(y - x, total))

        c_i = jax.tree.map(control, c_i, c, y, x)
        move, c = client.mean((optax.tree.sub(y, x), c_i))
        x = outer_step(x, move)
        return x, x, c_i, c

    def step(y, state, plan, client):
        count, x, c_i, c = state
        s = rate(client.count)
        corrected = jax.tree.map(
            lambda y, c_i, c: y + (s * (c - c_i)).astype(y.dtype), y, c_i, c
        )
        y = weights.with_statistics(corrected, y)
        end = functools.partial(end_round, client)
        y, *rest = client.at_end(end, y, x, c_i, c)
        return y, ScaffoldState(count, *rest)

    return weights.transform(
        caller,
        init,
        step,
        axis_name,
        bucket_bytes,
        warmup_steps,
        local_steps=local_steps,
        counter="count",
        model_copy=weights.SharedCopy("anchor"),
    )
