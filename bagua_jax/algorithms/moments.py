"""Helpers for variants of Adam: bias correction, preconditioning, weight decay."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax.algorithms import precision, rates
from bagua_jax.compressors.numerics import is_finite

__all__ = ["decayed", "descend", "precondition", "unbiased", "without_spikes"]


def unbiased(moment: Any, decay: Any, step: jax.Array) -> Any:
    """Correct the bias of a moving average: ``moment / (1 - decay**step)``."""
    # Strict dtype promotion refuses a Python number with an integer array.
    count = step.astype(jnp.result_type(float))
    return optax.tree.bias_correction(moment, decay, count)


def without_spikes(grads: optax.Updates) -> optax.Updates:
    """Cast to float32 or wider, and set finite entries to 0 if their squares overflow.

    In Adam such an entry only stops itself. A compressor would spread its momentum to
    other entries, and so would workers whose variances differ.

    Example:
        >>> without_spikes(jnp.array([2, 1e25, jnp.inf])).tolist()
        [2.0, 0.0, inf]
    """

    def usable(g):
        return jnp.where(is_finite(g) & ~is_finite(g * g), 0, g)

    return jax.tree.map(usable, precision.wide(grads))


def precondition(mu: Any, nu: Any, eps: float) -> Any:
    """Return ``mu / (sqrt(nu) + eps)``, and 0 where ``nu`` is 0.

    If ``nu`` is 0, ``mu`` may be only compression error. A ``mu`` that is not finite
    comes from a gradient, and is passed on.
    """

    def quotient(m, v):
        return jnp.where((v == 0) & is_finite(m), 0, m / (jnp.sqrt(v) + eps))

    return jax.tree.map(quotient, mu, nu)


def descend(direction: Any, learning_rate: Any, count: jax.Array, like: Any) -> Any:
    """Scale ``direction`` by minus the learning rate, in the dtypes of ``like``."""
    rate = jnp.negative(rates.at(learning_rate, count))
    return optax.tree.cast_like(optax.tree.scale(rate, direction), like)


def decayed(direction: Any, params: Any, weight_decay: Any, caller: str) -> Any:
    """Add decoupled weight decay: return ``direction + weight_decay * params``.

    Raises:
        ValueError: if params are missing and ``weight_decay`` is not 0.
    """
    if not isinstance(weight_decay, jax.Array) and not weight_decay:
        return direction
    if params is None:
        raise ValueError(
            f"{caller}: weight decay needs the parameters, but params is None. Call "
            "tx.update(updates, state, params)."
        )
    return jax.tree.map(
        lambda d, x: d + weight_decay * x.astype(d.dtype), direction, params
    )
