"""Learning rates as numbers or schedules, and helpers to divide by them."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

__all__ = ["at", "divide", "momentum_factor"]

# `momentum_factor` looks back this far for a fall. An excess of 1e8 needs 1,833 steps
# to vanish at a decay of 0.99 per step, and 114 intervals at 0.85 per interval.
_STEPS, _INTERVALS = 2048, 128


def at(learning_rate: optax.ScalarOrSchedule, count: jax.Array) -> Any:
    """Return the rate of step ``count``, from a number or a schedule."""
    return learning_rate(count) if callable(learning_rate) else learning_rate


def divide(move: jax.Array, rate: Any) -> jax.Array:
    """Divide a parameter change by the learning rate; return 0 if the rate is 0."""
    return jnp.where(rate == 0, 0, move / jnp.where(rate == 0, 1, rate))


def momentum_factor(
    learning_rate: optax.ScalarOrSchedule,
    count: jax.Array,
    decay: Any,
    *,
    since: int | jax.Array = 1,
    interval: int = 1,
) -> Any:
    """Return the factor for a momentum in units of gradients, before it is used.

    After a sharp fall of the rate, parameter changes of the old rate are divided by the
    new one, so the momentum is too large. That is harmless while the rate stays low,
    but a restart multiplies the momentum by a high rate again. So if the rate rises
    after a sharp fall, the factor is the old rate over the new one, and the momentum's
    step does not grow. Otherwise it is exactly 1, as in every warm-up and every decay.
    A pause at a rate of 0 is no fall, because nothing is divided by that rate.

    Args:
        learning_rate: a schedule, or a number, for which the factor is 1.
        count: [] int, the step that uses the momentum.
        decay: the momentum's decay per step, in [0, 1). A faster fall is sharp.
        since: how many steps ago the old rate applied. For an array of such numbers,
            the old rate is the largest of those steps.
        interval: the most steps between two exchanges; static.
    """
    if not callable(learning_rate):
        return 1.0
    back = jnp.arange(max(_STEPS, _INTERVALS * interval))
    past = jax.vmap(learning_rate)(jnp.maximum(count - back, 0))  # the newest first
    past = jnp.asarray(past, jnp.float32)
    moving = jax.lax.cummin(jnp.where(past > 0, back, back[-1]), reverse=True)
    past = past[moving]  # a pause counts as the last rate before it
    now, before = past[0], past[since].max()
    is_restart = (now > before) & jnp.any(past[:-1] < decay * past[1:])
    return jnp.where(is_restart, before / jnp.where(is_restart, now, 1), 1)
