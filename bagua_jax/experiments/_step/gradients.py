"""The loss and gradient of one worker, with the task's random key and model state."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from bagua_jax import primitives
from bagua_jax._internal import precision, replication
from bagua_jax._internal.patches.untyped import untyped
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup.data.feed import Padded
from bagua_jax.experiments._step import float64
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Task
from bagua_jax.primitives import AxisName
from bagua_jax.training._per_worker import simulating

_LOSS_STREAM = 0x6C6F7373  # separates the keys of the loss from the key of `init`


class TaskState(NamedTuple):
    """The state of a task besides its parameters.

    Attributes:
        key: data of the next step's PRNG key, equal on all workers.
        model: this worker's model state, such as batch statistics; or ``None``.
    """

    key: jax.Array
    model: Any


def is_stateful(task: Task) -> bool:
    """Return whether the steps of a task need a :class:`TaskState`."""
    return task.takes_key or task.init_state is not None


def initial_state(task: Task, seed: Any) -> TaskState | None:
    """Return the state before the first step, or ``None`` if the task has none."""
    if not is_stateful(task):
        return None
    key = jax.random.key(seed)
    model = untyped(task.init_state)(key) if task.init_state else None
    return TaskState(jax.random.key_data(jax.random.fold_in(key, _LOSS_STREAM)), model)


def stateful_gradient(
    run: Run,
    task: Task,
    take: Callable[..., Callable[..., Any]],
    axis_name: AxisName | None = None,
    *,
    parts: int = 0,
) -> Callable[[Any, Any, TaskState | None, Any], tuple[jax.Array, Any, Any]]:
    """Make the function that computes a worker's loss and gradient for one step.

    Args:
        run: provides the dtype and the number of accumulated batches.
        task: the task to train. If it has a ``weight``, means are weighted by it.
        take: ``jax.value_and_grad``, or ``bagua_jax.value_and_grad`` with the axis.
        axis_name: axis of the workers over which the results will be averaged, or
            ``None`` for a single worker.
        parts: the number of micro-batches, if it is not the run's.

    Returns:
        ``(params, batch, state, worker) -> loss, gradient, state``. Loss and gradient
        are averaged over the batch, which has ``run.accumulate * run.batch_size``
        samples. Each worker, step and micro-batch has its own key; the model state
        passes through the micro-batches in order.
    """
    once, pieces = _of_micro_batch(run, task, take), parts or run.accumulate
    is_whole = pieces == 1 and (task.weight is None or axis_name is None)

    def weights_and_divisor(parts):
        """Return each micro-batch's weight, and the divisor of the weighted sum."""
        if task.weight is None:
            return None, pieces
        weights = jax.vmap(lambda part: _weights(task, part).sum())(parts)
        weights = float64.cast(run, weights.astype(jnp.float32))
        count = weights.sum()
        if axis_name is not None:  # divide by the workers' mean total weight
            _, total = primitives.sample_weight_and_total(count, axis_name, "weight")
            count = total / primitives.axis_size(axis_name)
        return weights, jnp.where(count == 0, 1, count)

    def accumulated(params, batch, model, key):
        parts = jax.tree.map(
            lambda x: x.reshape(pieces, len(x) // pieces, *x.shape[1:]),
            batch,
        )
        weights, count = weights_and_divisor(parts)
        keys = None if key is None else jax.random.split(key, pieces)

        def weighted(model, part, weight, key):
            means, new = once(params, part, model, key)
            if weight is None:
                return means, new
            # Use where(), because a micro-batch with weight 0 may give NaN.
            scale = lambda x: jnp.where(weight > 0, x * weight, 0)  # noqa: E731
            new = jax.tree.map(lambda x, y: jnp.where(weight > 0, x, y), new, model)
            return jax.tree.map(lambda x: scale(x).astype(x.dtype), means), new

        inputs = parts, weights, keys
        like, _ = jax.eval_shape(weighted, model, *jax.tree.map(lambda x: x[0], inputs))
        zeros = jax.tree.map(lambda t: jnp.zeros(t.shape, t.dtype), like)

        def add(carry, part):
            means, model = weighted(carry[1], *part)
            return (jax.tree.map(jnp.add, carry[0], means), model), None

        carry = replication.vary_like(zeros, like), model
        (total, model), _ = jax.lax.scan(add, carry, inputs)
        return jax.tree.map(lambda x: (x / count).astype(x.dtype), total), model

    def step(params, batch, state, worker):
        compute = once if is_whole else accumulated
        if state is None:
            return *compute(params, batch, None, None)[0], None
        later, now = jax.random.split(jax.random.wrap_key_data(state.key))
        own = replication.key_of(now, worker)
        means, model = compute(params, batch, state.model, own)
        return *means, TaskState(jax.random.key_data(later), model)

    return step


def gradient(
    run: Run,
    task: Task,
    take: Callable[..., Callable[..., Any]],
    axis_name: AxisName | None = None,
) -> Callable[[Any, Any], tuple[jax.Array, Any]]:
    """Make ``(params, batch) -> loss, gradient``, with the task's initial state.

    The arguments are those of :func:`stateful_gradient`.
    """
    step = stateful_gradient(run, task, take, axis_name)

    def loss_and_grad(params, batch):
        return step(params, batch, initial_state(task, run.seed), 0)[:2]

    return loss_and_grad


def _weights(task: Task, batch: Any) -> jax.Array:
    """Return the weight of a batch; or of each sample, if it is padded."""
    weight = task.weight or (lambda batch: jnp.ones((), int))
    if not isinstance(batch, Padded):
        return jnp.asarray(weight(batch))
    return batch.mask * jax.vmap(weight)(_one_by_one(batch))


def _one_by_one(batch: Padded) -> Any:
    return jax.tree.map(lambda x: x[:, None], batch.rows)


def require_paddable(task: Task) -> None:
    """Refuse a task whose loss cannot leave out the filling of a batch."""
    if task.init_state is not None:
        raise ConfigError(
            "batch_size: a full batch of unequal clients is computed sample by sample, "
            "which a model state such as BatchNorm's rules out. Use a number as "
            "batch_size, or a sharding into equal parts."
        )


def _loss_and_state(task: Task, params: Any, batch: Any, model: Any, key: Any) -> Any:
    """Call the task's loss; on a padded batch, average it over the true samples."""
    if not isinstance(batch, Padded):
        return task.loss_and_state(params, batch, model, key)
    require_paddable(task)
    weights = _weights(task, batch)
    # The loss of a sample without weight may be NaN, so another takes its place.
    places = jnp.where(weights > 0, jnp.arange(len(weights)), jnp.argmax(weights))
    rows = _one_by_one(batch)
    rows = jax.tree.map(lambda x: x[places], rows) if task.weight else rows
    keys = None if key is None else jax.random.split(key, len(weights))

    def loss_of(row, key):
        return task.loss_and_state(params, row, None, key)[0]

    each = simulating.vmap_with_kernels(loss_of, (0, 0), 0, {None: len(weights)})
    return jnp.sum(weights * precision.wide(each(rows, keys))) / weights.sum(), None


def _of_micro_batch(run: Run, task: Task, take: Callable[..., Any]) -> Callable:
    """Make ``(params, batch, model state, key) -> (loss, gradient), model state``."""

    def narrow(x):
        return x.astype(jnp.bfloat16) if x.dtype == jnp.float32 else x

    def loss(params, batch, model, key):
        if run.compute != "bfloat16":
            return _loss_and_state(task, params, float64.cast(run, batch), model, key)
        params, batch = jax.tree.map(narrow, (params, batch))
        value, new = _loss_and_state(task, params, batch, model, key)
        return value.astype(jnp.float32), new

    def once(params, batch, model, key):
        if task.init_state is None:
            return take(lambda *args: loss(*args)[0])(params, batch, None, key), None
        (value, new), grads = take(loss, has_aux=True)(params, batch, model, key)
        new = jax.tree.map(lambda x, y: jnp.asarray(x, y.dtype), new, model)
        return (value, grads), new

    return untyped(once)
