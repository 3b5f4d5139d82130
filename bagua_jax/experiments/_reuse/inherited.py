"""Tell an optimizer's moments from its learning rate, for a run that follows another.

Some optimizers store their rate or the step of their schedule. Copied with the moments,
these would override the config of the new run.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.tree_util import keystr

from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.patches import cpu_backend
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building, catalog, optimizers
from bagua_jax.experiments.tasks import Task

_INJECTED = (optax.InjectHyperparamsState, optax.InjectStatefulHyperparamsState)
_OF_THE_RATE = (optax.ScaleByScheduleState, optax.contrib.ReduceLROnPlateauState)


def moments(
    source: Run, run: Run, task: Task, params: optax.Params
) -> dict[str, jax.ShapeDtypeStruct]:
    """Return the leaves of an optimizer's state that ``start_from`` copies, by path.

    Args:
        source: the earlier run, with an optimizer of the same name.
        run: the new run.
        task: its task.
        params: shapes of the parameters.

    Warns:
        UserWarning: if there are none, because they share the schedule's counter.
    """
    state = jax.eval_shape(catalog.optimizer(run, task.stacks()).init, params)
    leaves = _numbers(_without_settings(state))
    read_at = functools.partial(_steps_read, run, task, params)
    counters = leaves.keys() - _counters_of_averages(state)
    if callable(_rate(run)) and read_at(counters) != read_at(set()):
        warn(
            f"start_from: {run.optimizer.name} has one counter for its moments and its "
            "schedule, so both start anew. --resume-from continues both."
        )
        return {}
    is_same_rate = source.optimizer.learning_rate == run.optimizer.learning_rate
    for path in _set_by_the_rate(run, task, params) & leaves.keys():
        if not (is_same_rate and leaves[path].shape):  # else learned, as by rprop
            del leaves[path]
    return leaves


def hyperparameters(run: Run, task: Task, params: optax.Params) -> dict[str, Any]:
    """Return the values of ``optax.inject_hyperparams`` in a new state, by path."""

    def injected():
        state = catalog.optimizer(run, task.stacks()).init(_zeros(params))
        parts = jax.tree.leaves_with_path(state, lambda x: isinstance(x, _INJECTED))
        return {
            f"{keystr(path)}.hyperparams{name}": value
            for path, part in parts
            if isinstance(part, _INJECTED)
            for name, value in _numbers(part.hyperparams).items()
        }

    return jax.jit(injected)()


def _without_settings(state: optax.OptState) -> optax.OptState:
    def strip(part):
        if isinstance(part, _INJECTED):
            empty = part._make([None] * len(part))
            return empty._replace(inner_state=_without_settings(part.inner_state))
        return None if isinstance(part, _OF_THE_RATE) else part

    kinds = _INJECTED + _OF_THE_RATE
    return jax.tree.map(strip, state, is_leaf=lambda x: isinstance(x, kinds))


def _counters_of_averages(state: optax.OptState) -> set[str]:
    """Find the counters at which the schedule only weighs a schedule-free average."""
    kind = optax.contrib.ScheduleFreeState
    parts = jax.tree.leaves_with_path(state, lambda x: isinstance(x, kind))
    return {f"{keystr(path)}.step_count" for path, x in parts if isinstance(x, kind)}


def _numbers(tree: Any) -> dict[str, Any]:
    leaves = ((keystr(path), x) for path, x in jax.tree.leaves_with_path(tree))
    return {k: x for k, x in leaves if jnp.issubdtype(jax.typeof(x).dtype, jnp.number)}


def _zeros(params: optax.Params) -> optax.Params:
    return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), params)


def _rate(run: Run) -> optax.ScalarOrSchedule:
    written = building.evaluate(run)[0].optimizer.learning_rate
    return optimizers.rate(written, run.steps, "learning_rate")


def _optimizer(
    run: Run, task: Task, rate: optax.ScalarOrSchedule
) -> optax.GradientTransformation:
    chosen = building.evaluate(run)[0].optimizer
    chosen = dataclasses.replace(chosen, learning_rate=rate)
    return optimizers.build(chosen, run.steps, "optimizer", task.stacks())


def _set_by_the_rate(run: Run, task: Task, params: optax.Params) -> set[str]:
    """Find the leaves whose initial values depend on the learning rate."""
    rate = _rate(run)
    half = (lambda count: rate(count) / 2) if callable(rate) else rate / 2
    pair = [_optimizer(run, task, x) for x in (rate, half)]

    def are_equal():
        a, b = (_numbers(tx.init(_zeros(params))) for tx in pair)
        return {k: jnp.array_equal(a[k], b[k], equal_nan=True) for k in a if k in b}

    return {path for path, is_equal in jax.jit(are_equal)().items() if not is_equal}


def _steps_read(
    run: Run, task: Task, params: optax.Params, advanced: set[str]
) -> set[float]:
    """Return the steps at which an update reads the schedule, if leaves have grown."""
    cpu_backend.require()  # for the callback
    counts = set()

    def schedule(count):
        jax.debug.callback(lambda x: counts.update(np.ravel(x).tolist()), count)
        return jnp.asarray(0.1)

    tx = accepting(_optimizer(run, task, schedule))

    def update():  # its result is dropped, so only the counters are computed
        zeros = _zeros(params)
        state = jax.tree.map_with_path(
            lambda path, x: x + 1 if keystr(path) in advanced else x, tx.init(zeros)
        )
        tx.update(zeros, state, zeros, **extra_args(lambda params: zeros))
        return 0

    jax.block_until_ready(jax.jit(update)())
    jax.effects_barrier()
    return counts
