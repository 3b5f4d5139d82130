"""Find out what an algorithm does, by running it on leaves of one element.

No type tells: ``diloco`` with a rate of 1 and no momentum is a plain average, and a
compressed average keeps a copy of the model, too. The workers are simulated, so nothing
is sent.
"""

import warnings
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal import state_fields
from bagua_jax._internal.extra_args import accepting
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training.workers import Workers

_STEPS = 2048
# The second start is after any warm-up, and at the end of a round of any usual length.
_STARTS = 0, 60_000_000 - 1
_MOVE = 0.375  # no round number, which the steps of an outer Adam might add up to
_TOLERANCE = 0.07  # relative; for compressors


def outer_steps(
    algorithm: optax.GradientTransformation, params: Any, workers: Workers
) -> list[bool] | None:
    """Return for each parameter whether the algorithm does more than average it.

    All workers make one equal move, and then rest. An average stays there.

    Args:
        algorithm: a weight-side transform.
        params: one worker's parameters, as ``jax.ShapeDtypeStruct``.
        workers: the workers.

    Returns:
        ``None`` if the algorithm needs the real shapes, or has side effects.
    """
    runs = _runs(algorithm, params, workers, lambda: 0.0, _MOVE)
    if runs is None:
        return None
    ends = np.array([[np.mean(x) / _MOVE for x in leaves] for leaves in runs])
    is_sent = ends != 0  # a sparse message may not have had the element yet
    return (is_sent & (abs(ends - 1) > _TOLERANCE)).any(0).tolist()


def models_meet(
    algorithm: optax.GradientTransformation, params: Any, workers: Workers
) -> bool:
    """Return whether models that start apart are shown to approach, as in gossip."""

    def zero_or_one():
        return jax.lax.axis_index(workers.axes[0]) % 2

    runs = _runs(algorithm, params, workers, zero_or_one, 0.0)
    return runs is not None and all(np.ptp(x) < 1 - _TOLERANCE for x in runs[-1])


def _runs(
    algorithm: Any, params: Any, workers: Workers, first: Callable[[], Any], move: float
) -> list[list[np.ndarray]] | None:
    """Return for each start the leaves, long after one move from ``first()``."""
    algorithm = accepting(algorithm)

    def step(carry, move):
        params, state = carry
        moves = jax.tree.map(lambda x: jnp.full_like(x, move), params)
        updates, state = algorithm.update(moves, state, params)
        return (optax.apply_updates(params, updates), state), None

    def run(start):
        model = jax.tree.map(lambda t: jnp.full((1,) * t.ndim, first(), float), params)
        state = algorithm.init(model)
        if not any(trees.is_float(jnp.asarray(x)) for x in jax.tree.leaves(state)):
            return jax.tree.leaves(model)  # it remembers no model and no momentum
        moves = jnp.zeros(_STEPS).at[0].set(move)
        (model, _), _ = jax.lax.scan(step, (model, _advanced(state, start)), moves)
        return jax.tree.leaves(model)

    for axis, size in reversed([*zip(workers.axes, workers.shape, strict=True)]):
        run = jax.vmap(run, in_axes=None, axis_name=axis, axis_size=size)
    try:
        with (
            placing.context(None),
            jax.disable_jit(False),
            warnings.catch_warnings(action="ignore"),
        ):
            traced = jax.jit(run).trace(np.int32(0))
            if traced.jaxpr.effects:
                return None
            compiled = traced.lower().compile()
            return jax.device_get([compiled(np.int32(start)) for start in _STARTS])
    except Exception:
        return None


def _advanced(state: Any, steps: jax.Array) -> Any:
    """Advance the counters of algorithms, but not those of optax's schedules."""
    counter = state_fields.DEFAULT_ROLES.counter

    def counts(node):
        is_optax = type(node).__module__.startswith("optax")
        return state_fields.is_named_tuple(node) and not is_optax

    def advanced(node):
        return state_fields.changed(node, counter, lambda count: count + steps)

    return jax.tree.map(advanced, state, is_leaf=counts)
