"""Data dependences that change no value, and make XLA finish a message in time.

XLA removes ``lax.optimization_barrier`` before it schedules, but keeps a ``select``.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax


def token_of(tree: Any) -> jax.Array:
    """Compute a float32 number that depends on all leaves."""
    token = jnp.zeros([], jnp.int32)
    for leaf in jax.tree.leaves(tree):
        token = token | _bits(leaf[(0,) * leaf.ndim]) if leaf.size else token
    return lax.bitcast_convert_type(token, jnp.float32)


def after(token: jax.Array, tree: Any) -> Any:
    """Return a tree whose floats are only available after the token."""
    is_float = lambda x: jnp.issubdtype(x.dtype, jnp.floating)  # noqa: E731
    # Integer and key leaves have no gradient.
    return jax.tree.map(lambda x: held(token, x) if is_float(x) else x, tree)


def held(token: jax.Array, x: jax.Array) -> jax.Array:
    """Return an array of numbers that is only available after the token.

    The condition is always false, because an odd number is never zero. XLA does not
    know this when it schedules, unless the token is a constant.
    """
    return jnp.where((_bits(token) | 1) == 0, jnp.zeros_like(x), x)


def _bits(x: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(x.real.astype(jnp.float32), jnp.int32)
