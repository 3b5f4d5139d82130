"""The optimizer of a worker that does not keep step with the others."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import precision
from bagua_jax._internal.extra_args import accepting
from bagua_jax._internal.local_steps import Briefing, Tick, true_model
from bagua_jax.primitives import worker_local

# States of optax that count for a schedule, by name because it exports only the first.
_SCHEDULES = "ScaleByScheduleState", "WrappedScheduleState", "WeightDecaySchedule"


def is_schedule(state: Any) -> bool:
    """Return whether a node of an optimizer's state is the counter of a schedule."""
    return type(state).__name__ in _SCHEDULES


def on_true_model(tx: optax.GradientTransformation) -> optax.GradientTransformation:
    """Let a late client's weight decay act on the model that it really has."""

    def update(updates, state, params=None, *, briefing=None, **extra):
        params = true_model(params, briefing and briefing.facts)
        return accepting(tx).update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def at_own_pace(tx: optax.GradientTransformation) -> optax.GradientTransformation:
    """Compute an update in the tick in which a batch begins, and return it at its end.

    The state is the optimizer's, and that update. A schedule counts all ticks.
    """

    def init(params):
        return worker_local((tx.init(params), precision.zeros(params)), "workers")

    def update(updates, state: Any, params=None, *, briefing=None, **extra):
        facts = (briefing or Briefing()).facts
        tick = (facts and facts.tick) or Tick(begins=True, ends=True)
        updates, inner = accepting(tx).update(updates, state[0], params, **extra)

        def renewed(new, old):
            return new if is_schedule(new) else jnp.where(tick.begins, new, old)

        state = jax.tree.map(renewed, (inner, updates), state, is_leaf=is_schedule)
        due = jax.tree.map(lambda held: jnp.where(tick.ends, held, 0), state[1])
        return optax.tree.cast_like(due, updates), state

    return optax.GradientTransformationExtraArgs(init, update)
