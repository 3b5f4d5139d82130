"""Train in double precision, and name the parts of a run that stay narrower."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax import Workers
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs import casts
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.data.precision import cast as cast
from bagua_jax.experiments._setup.data.precision import if_asked as if_asked
from bagua_jax.experiments.tasks import Task


def narrow_parts(run: Run, task: Task, batch: Any) -> list[str]:
    """Return a sentence for each part of a float64 run that computes in fewer bits.

    Args:
        run: the run.
        task: the task to train.
        batch: batch of one step, with leaves [workers, batch size, ...].
    """
    if run.compute != "float64":
        return []
    key, workers, layers = jax.random.key(0), Workers.simulate(run.shape), task.stacks()
    params, model, batch = jax.eval_shape(
        lambda batch: cast(
            run, (*task.params_and_state(key), jax.tree.map(lambda x: x[0], batch))
        ),
        batch,
    )

    def one_step(tx):
        def step(params, grads):
            extra = extra_args(lambda params: grads)
            return tx.update(grads, tx.init(params), params, **extra)

        for name, size in zip(workers.axes[::-1], workers.shape[::-1], strict=True):
            step = _on_copies(step, name, size)
        return casts.of_float64(step, params, params)

    name = run.algorithm.name
    if compressor := run.algorithm.arguments.get("compressor"):
        name += f" with {compressor}"
    # Widening a constant of the task loses nothing, so only narrowing counts there.
    found = {
        "the task's loss": {
            to
            for _, to in casts.of_float64(
                task.loss_and_state, params, batch, model, key
            )
        }
    }
    parts = {name: catalog.relaxation(run, workers.axis_name, None, layers)}
    if catalog.uses_optimizer(run.algorithm):
        parts[run.optimizer.name] = catalog.optimizer(run, layers)
    for part, tx in parts.items():
        found[part] = {x for pair in one_step(accepting(tx)) for x in pair}
    return [
        f"compute is float64, but {part} computes some values in "
        f"{' and '.join(sorted(narrow))}."
        for part, dtypes in found.items()
        if (narrow := dtypes - {"float64"})
    ]


def _on_copies(fn: Callable[..., Any], name: str, size: int) -> Callable[..., Any]:
    """Map a function over an axis whose workers all get the same arguments."""

    def mapped(*args):
        rows = jax.tree.map(lambda x: jnp.broadcast_to(x, (size, *x.shape)), args)
        return jax.vmap(fn, axis_name=name)(*rows)

    return mapped
