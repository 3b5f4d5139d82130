"""Learning rates as numbers or schedules, and helpers to divide by them."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

__all__ = ["at", "divide", "recent"]


def at(learning_rate: optax.ScalarOrSchedule, count: jax.Array) -> Any:
    """Return the rate of step ``count``, from a number or a schedule."""
    return learning_rate(count) if callable(learning_rate) else learning_rate


def recent(
    learning_rate: optax.ScalarOrSchedule, count: jax.Array, decay: Any, window: int
) -> Any:
    r"""Return the largest recent learning rate, discounting older ones.

    The result is :math:`\max_k \rho^k \gamma_{t-k}`, where gamma is the learning rate.
    A momentum in units of gradients divides parameter changes by their learning rate.
    After a sharp fall of the rate, some of these changes date from before the fall.
    Divided by the new rate, they would be far too large. The result equals
    :math:`\gamma_t`, unless the schedule falls faster than a momentum of decay rho.

    Args:
        learning_rate: a schedule, or a number, which is returned.
        count: [] int, t.
        decay: rho in [0, 1), per step.
        window: number of steps to look back, k < window; static.
    """
    if not callable(learning_rate):
        return learning_rate
    back = jnp.arange(window)
    rates = jax.vmap(learning_rate)(jnp.maximum(count - back, 0))
    shares = jnp.asarray(decay, jnp.float32) ** back.astype(jnp.float32)
    return jnp.max(jnp.asarray(rates, jnp.float32) * shares)


def divide(move: jax.Array, rate: Any) -> jax.Array:
    """Divide a parameter change by the learning rate; return 0 if the rate is 0."""
    return jnp.where(rate == 0, 0, move / jnp.where(rate == 0, 1, rate))
