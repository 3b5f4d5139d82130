"""Functions of earlier versions whose replacements take other arguments.

Only programs written for these versions use them, through the table of old names
:data:`bagua_jax._internal.renamed.NAMES`.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import primitives
from bagua_jax._internal.renamed import replaced_by
from bagua_jax.algorithms import weights
from bagua_jax.buckets import DEFAULT_BUCKET_BYTES, Layout
from bagua_jax.compressors import Compressor
from bagua_jax.primitives import AxisName, Errors
from bagua_jax.topologies import Topology


@replaced_by("bagua_jax.averaging.averaging")
def compressed_average(
    x: Any,
    errors: Errors,
    plan: Layout,
    compressor: Compressor | None,
    key: jax.Array,
    axis_name: AxisName,
) -> tuple[Any, Errors]:
    """Average a tree over the workers: by compressed ScatterReduce, or exactly.

    Args:
        x: this worker's tree.
        errors: the residuals of earlier messages, as trees like x or ``None``.
        plan: the bucket layout of x.
        compressor: stateless; ``None`` averages exactly.
        key: equal on all workers.
        axis_name: the workers' axis.

    Returns:
        The mean and the errors, typed as varying.
    """
    if compressor is None:
        return weights.average(x, plan, axis_name), errors

    def exchange(move, worker, owner, key):
        own = Errors(worker, owner)
        mean, left = primitives.c_lp_s(
            move, compressor, own, axis_name=axis_name, key=key
        )
        return mean, *left

    mean, *left = plan.map(exchange, x, *errors, keys=key)
    return primitives.worker_local((mean, Errors(*left)), axis_name)


@replaced_by("bagua_jax.algorithms.weights.outer_optimizer")
def outer_step(
    anchor: Any, velocity: Any, gradient: Any, rate: float, momentum: float
) -> tuple[Any, Any]:
    """Take a Nesterov momentum step; return the new ``anchor`` and ``velocity``."""
    velocity = jax.tree.map(lambda v, d: momentum * v + d, velocity, gradient)
    anchor = jax.tree.map(
        lambda a, d, v: a - rate * (d + momentum * v), anchor, gradient, velocity
    )
    return anchor, velocity


@replaced_by("bagua_jax.algorithms.weights.static")
def require_static(
    topology: Topology, caller: str, why: str, *, symmetric: bool = False
) -> None:
    """Reject a topology that changes over time or does not preserve the mean.

    If ``symmetric`` is true, also reject one that is not symmetric.
    """
    weights.static(why, symmetric=symmetric)(topology, caller)


@replaced_by("bagua_jax.algorithms.weights.transform_updates")
def transform_late(
    caller: str,
    init: Any,
    step: Any,
    axis_name: AxisName,
    bucket_bytes: int = DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    """Like ``weights.transform``, for a step that gets its model by calling ``x()``."""

    def update(updates, state, params, plan):
        x = functools.partial(weights.adapt, params, updates, axis_name)
        return step(x, state, plan)

    return weights.transform_updates(caller, init, update, axis_name, bucket_bytes)


def recent(
    learning_rate: optax.ScalarOrSchedule, count: jax.Array, decay: Any, window: int
) -> Any:
    """Return the largest ``decay**k * learning_rate(count - k)`` for k < window."""
    if not callable(learning_rate):
        return learning_rate
    back = jnp.arange(window)
    rates = jax.vmap(learning_rate)(jnp.maximum(count - back, 0))
    shares = jnp.asarray(decay, jnp.float32) ** back.astype(jnp.float32)
    return jnp.max(jnp.asarray(rates, jnp.float32) * shares)
