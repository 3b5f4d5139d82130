"""Learning rates as numbers or schedules, and helpers to divide by them."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

__all__ = ["at", "divide"]


def at(learning_rate: optax.ScalarOrSchedule, count: jax.Array) -> Any:
    """Return the rate of step ``count``, from a number or a schedule."""
    return learning_rate(count) if callable(learning_rate) else learning_rate


def divide(move: jax.Array, rate: Any) -> jax.Array:
    """Divide a parameter change by the learning rate; return 0 if the rate is 0."""
    return jnp.where(rate == 0, 0, move / jnp.where(rate == 0, 1, rate))
