"""Keep a frozen variance of Adam from causing huge steps.

A word that is absent from the warm-up has a tiny variance. Its first real gradient, or
the compression error of its neighbours, would be divided by that variance for ever.
"""

import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike

from bagua_jax.compressors.numerics import is_finite

BOUND = 10.0
"""Largest ``|m| / sqrt(v)``. Adam with the usual decays cannot exceed 7.3."""


def bound(b2: ArrayLike, updates: ArrayLike) -> jax.Array:
    """Return the bound for a variance without bias correction, after some updates.

    After few updates such a variance is so small that healthy steps exceed ``BOUND``.
    The bound is then three times the step of a constant gradient.
    """
    count = jnp.maximum(updates, 1).astype(jnp.float32)
    return jnp.maximum(BOUND, 3 / jnp.sqrt(1 - jnp.asarray(b2, jnp.float32) ** count))


def revised(
    nu: optax.Updates, mu: optax.Updates, eps: float, limit: ArrayLike = BOUND
) -> optax.Updates:
    """Set the variance to ``mu**2`` where the momentum exceeds the limit.

    Such an entry then moves by one learning rate. Clipping the quotient instead would
    move it by ten in every later step. A variance of 0 stays, and an infinite momentum
    gives a quotient that is not finite.

    Example:
        >>> revised(jnp.array([1, 1e-6, 0]), jnp.full(3, 2.0), 1e-8).tolist()
        [1.0, 4.0, 0.0]
    """

    def revise(v, m):
        is_stale = (v > 0) & (jnp.abs(m) > limit * (jnp.sqrt(v) + eps))
        return jnp.where(is_stale, m * m, v)

    return jax.tree.map(revise, nu, mu)


def clipped(moves: optax.Updates, limit: jax.Array) -> optax.Updates:
    """Clip the finite entries to [-limit, limit]."""
    return jax.tree.map(
        lambda x: jnp.where(is_finite(x), jnp.clip(x, -limit, limit), x), moves
    )
