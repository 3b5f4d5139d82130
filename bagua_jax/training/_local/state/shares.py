"""Convert between a counter of rows and the workers' shares of it; see ``counters``."""

from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax.training._local.arrays import trees


def total(x: jax.Array, n: int, is_stacked: bool) -> jax.Array:
    """Add up the shares of n workers; they are [n, ...], or equal and stored once."""
    return x.sum(0, x.dtype) if is_stacked else n * x


def divided(x: Any, n: int, is_stacked: bool) -> jax.Array:
    """Undo :func:`total`. An integer that is stored once is rounded down."""
    x = jnp.asarray(x)
    rows = jnp.broadcast_to(x, (n,) * is_stacked + x.shape)
    if trees.is_float(x):
        return rows / n
    if not is_stacked:
        return x // n
    index = jax.lax.broadcasted_iota(x.dtype, rows.shape, 0)
    return rows // n + (index < rows % n)
