"""Find out whether an algorithm does more to a leaf than average it.

No type tells: ``diloco`` with a rate of 1 and no momentum is a plain average, and a
compressed average keeps a copy of the model, too. So the algorithm runs on leaves of
one element. All workers make one equal move, and then rest. An average stays there.
"""

import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal import state_fields
from bagua_jax._internal.extra_args import accepting
from bagua_jax.training._local.arrays import placing
from bagua_jax.training.workers import Workers

_STEPS = 2048
# The second start is after any warm-up, and at the end of a round of any usual length.
_STARTS = 0, 60_000_000 - 1
_MOVE = 0.375  # no round number, which the steps of an outer Adam might add up to
_TOLERANCE = 0.07  # relative; for compressors


def find(
    algorithm: optax.GradientTransformation, params: Any, workers: Workers
) -> list[bool] | None:
    """Return for each parameter whether it gets an outer step. Nothing is sent.

    Args:
        algorithm: a weight-side transform.
        params: one worker's parameters, as ``jax.ShapeDtypeStruct``.
        workers: the workers, which are simulated here.

    Returns:
        ``None`` if the algorithm needs the real shapes, or has side effects.
    """

    def run(start):
        zeros = jax.tree.map(lambda t: jnp.zeros((1,) * t.ndim), params)
        return _after_one_move(accepting(algorithm), zeros, start)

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
            runs = jax.device_get([compiled(np.int32(start)) for start in _STARTS])
    except Exception:
        return None
    ends = np.array([[np.mean(x) / _MOVE for x in leaves] for leaves in runs])
    is_sent = ends != 0  # a sparse message may not have had the element yet
    return (is_sent & (abs(ends - 1) > _TOLERANCE)).any(0).tolist()


def _after_one_move(algorithm: Any, params: Any, start: jax.Array) -> list[jax.Array]:
    def step(carry, move):
        params, state = carry
        moves = jax.tree.map(lambda x: jnp.full_like(x, move), params)
        updates, state = algorithm.update(moves, state, params)
        return (optax.apply_updates(params, updates), state), None

    first = params, _advanced(algorithm.init(params), start)
    (params, _), _ = jax.lax.scan(step, first, jnp.zeros(_STEPS).at[0].set(_MOVE))
    return jax.tree.leaves(params)


def _advanced(state: Any, steps: jax.Array) -> Any:
    """Advance the counters of algorithms, but not those of optax's schedules."""
    counter = state_fields.DEFAULT_ROLES.counter

    def counts(node):
        is_optax = type(node).__module__.startswith("optax")
        return state_fields.is_named_tuple(node) and not is_optax

    def advanced(node):
        return state_fields.changed(node, counter, lambda count: count + steps)

    return jax.tree.map(advanced, state, is_leaf=counts)
