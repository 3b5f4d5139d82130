"""Keep a frozen variance of Adam from causing huge steps, or none at all.

A word that is absent from the warm-up has a tiny variance. Its first real gradient, or
the compression error of its neighbours, would be divided by that variance for ever.

An entry whose variance is 0 is *dormant*: it does not move until it has had a gradient.
A message cannot say that, because a code such as the sign has no zero. But error
feedback keeps the sum of the messages near the sum of the gradients. So dormant entries
send their gradients without momentum, and the results are added up. An entry wakes if
that sum is far larger than one message, which compression errors alone do not reach.
"""

import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike

from bagua_jax.compressors.numerics import is_finite

__all__ = ["BOUND", "added_up", "bound", "clipped", "revised", "unless_dormant"]

BOUND = 10.0
"""Largest ``|m| / sqrt(v)``. Adam with the usual decays cannot exceed 7.3."""

_WAKING = 5.0
"""Messages that a dormant entry's sum must exceed. Errors add up to about two."""


def bound(b2: ArrayLike, updates: ArrayLike) -> jax.Array:
    """Return the bound for a variance without bias correction, after some updates.

    After few updates such a variance is so small that healthy steps exceed ``BOUND``.
    The bound is then three times the step of a constant gradient.
    """
    count = jnp.maximum(updates, 1).astype(jnp.float32)
    return jnp.maximum(BOUND, 3 / jnp.sqrt(1 - jnp.asarray(b2, jnp.float32) ** count))


def revised(
    nu: optax.Updates,
    mu: optax.Updates,
    eps: float,
    limit: ArrayLike = BOUND,
    *,
    bias: ArrayLike = 1.0,
) -> optax.Updates:
    """Set the variance to ``mu**2`` where the momentum exceeds the limit.

    Such an entry then moves by one learning rate. Clipping the quotient instead would
    move it by ten in every later step. A variance of 0 stays, and an infinite momentum
    gives a quotient that is not finite. ``nu`` holds the variance times ``bias``.

    Example:
        >>> revised(jnp.array([1, 1e-6, 0]), jnp.full(3, 2.0), 1e-8).tolist()
        [1.0, 4.0, 0.0]
    """

    def revise(v, m):
        is_stale = (v > 0) & (jnp.abs(m) > limit * (jnp.sqrt(v / bias) + eps))
        return jnp.where(is_stale, bias * m * m, v)

    return jax.tree.map(revise, nu, mu)


def unless_dormant(mu: optax.Updates, nu: optax.Updates) -> optax.Updates:
    """Return the momentum that enters the next message."""
    return jax.tree.map(lambda m, v: jnp.where(v == 0, 0, m), mu, nu)


def added_up(
    sums: optax.Updates,
    mean: optax.Updates,
    nu: optax.Updates,
    eps: float,
    *,
    bias: ArrayLike = 1.0,
) -> tuple[optax.Updates, optax.Updates]:
    """Add a message to the sums of dormant entries, and wake those that stand out.

    Args:
        sums: of the earlier messages; only dormant entries are read.
        mean: the new message.
        nu: the variance.
        eps: added to the size of a message.
        bias: ``nu`` holds the variance times this number.

    Returns:
        The new sums, with ``mean`` in the other entries, and the new variance. An
        entry that wakes moves by two learning rates; in Adam it would move by three.

    Example:
        >>> sums, mean = jnp.array([5.0, 1, 19]), jnp.array([1.0, -1, 1])
        >>> [x.tolist() for x in added_up(sums, mean, jnp.array([4.0, 0, 0]), 1e-8)]
        [[1.0, 0.0, 20.0], [4.0, 0.0, 100.0]]
    """

    def wake(total, latest, v):
        stands_out = jnp.abs(total) > _WAKING * (jnp.abs(latest) + eps)
        return jnp.where((v == 0) & stands_out, bias * (total / 2) ** 2, v)

    sums = jax.tree.map(lambda s, m, v: jnp.where(v == 0, s + m, m), sums, mean, nu)
    return sums, jax.tree.map(wake, sums, mean, nu)


def clipped(moves: optax.Updates, limit: jax.Array) -> optax.Updates:
    """Clip the finite entries to [-limit, limit]."""
    return jax.tree.map(
        lambda x: jnp.where(is_finite(x), jnp.clip(x, -limit, limit), x), moves
    )
