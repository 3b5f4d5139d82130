"""Carry a bound on the workers' mean model over to the outer model that a run scores.

That is right if each exchange makes the two equal, and nothing else moves the outer
model. Its bound is then the mean model's at the last exchange.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal.extra_args import extra_args
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step import needs
from bagua_jax.experiments.runs import _theory
from bagua_jax.experiments.runs._as_trained import Result
from bagua_jax.experiments.tasks import Task
from bagua_jax.theory._by_name import AXIS

_ROUNDING = 1e-4  # of float32, relative to the size of the model


def steps_of_models(
    done: Result, run: Run, task: Task, batches: Feed
) -> Callable[[np.ndarray], np.ndarray]:
    """Return ``steps -> steps`` at which the scored models were the workers' mean.

    The transform is linear, so one run with random gradients shows these steps.

    Raises:
        ValueError: if the outer model is not such a mean.
    """
    select = _theory.outer_model_of(done)
    if select is None:
        return np.asarray
    tx = _theory.builder(run, task, batches.sizes)(None)
    shapes = needs.model_shapes(run, task)

    def mean(leaves: Any) -> jax.Array:
        rows = [x.reshape(run.workers, -1) for x in jax.tree.leaves(leaves)]
        return jnp.hstack(rows).mean(0)

    def worker(params: Any, state: Any, key: jax.Array) -> Any:
        grads = optax.tree.random_like(key, params)
        extra = extra_args(lambda _: grads, lambda _: grads)
        updates, state = tx.update(grads, state, params, **extra)
        return optax.apply_updates(params, updates), state

    def step(before: Any, keys: jax.Array) -> Any:
        params, state = jax.vmap(worker, axis_name=AXIS)(before[0], before[1], keys)
        outer = mean(select(state))
        has_moved = (outer != mean(select(before[1]))).any()
        is_mean = abs(outer - mean(params)).max() <= _ROUNDING * abs(outer).max()
        return (params, state), (has_moved, is_mean)

    zeros = jax.tree.map(lambda x: jnp.zeros((run.workers, *x.shape), x.dtype), shapes)
    first = zeros, jax.vmap(tx.init, axis_name=AXIS)(zeros)
    keys = jax.random.split(jax.random.key(0), (run.steps, run.workers))
    has_moved, is_mean = map(np.asarray, jax.lax.scan(step, first, keys)[1])
    if not is_mean[has_moved].all():
        raise ValueError(
            "its results are of its outer model, and the proof is about the workers' "
            "mean, which differs from it even after an exchange"
        )
    exchanges = np.r_[0, 1 + np.flatnonzero(has_moved)]
    return lambda steps: exchanges[np.searchsorted(exchanges, steps, "right") - 1]
