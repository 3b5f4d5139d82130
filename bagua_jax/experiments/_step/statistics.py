"""Combine the workers' model states, such as BatchNorm's, in a run with an aggregator.

With their plain mean, one faulty worker would ruin the model despite the aggregator. A
server applies the aggregator itself. Without a server, the states meet only when the
model is scored or exported. That takes their median, which needs no code of the user.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import aggregators
from bagua_jax.aggregators import Aggregator, Rows
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building
from bagua_jax.experiments.tasks import Task


def combined(aggregator: Aggregator, rows: jax.Array) -> jax.Array:
    """Combine a real array [n, ...] of the model's state; the result is a float.

    The aggregator gets the differences from the median. They are small for healthy
    workers, like the changes of a model for which its radius was chosen.
    """
    flat = rows.reshape(len(rows), -1)
    flat = flat.astype(jnp.promote_types(flat.dtype, jnp.float32))
    center = aggregators.median().combine(flat)
    offset = aggregator.combine(Rows.of(flat - center[None]))
    return (center + offset).reshape(rows.shape[1:])


def takes_median(run: Run, task: Task) -> bool:
    """Return whether a run is scored with the median of its workers' model states."""
    return task.init_state is not None and building.aggregator_of(run) is not None


def middle(states: Any) -> Any:
    """Keep the middle one or two of each element of arrays [n, ...], on the host.

    The mean of the result is the median. Values that are not finite count as extreme.
    """

    def of_leaf(x: Any) -> np.ndarray:
        rows = np.asarray(x)
        if not jnp.issubdtype(rows.dtype, jnp.number):
            return rows
        order = np.argsort(rows.real.astype(np.float64), axis=0)
        n = len(rows)
        return np.take_along_axis(rows, order[(n - 1) // 2 : n // 2 + 1], axis=0)

    return jax.tree.map(of_leaf, states)
