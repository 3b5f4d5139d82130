"""The keyword ``weight`` of a mean: a worker's number, with mean 1 over the workers."""

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike


def is_one(weight: ArrayLike) -> bool:
    """Return whether a weight is known while tracing to change nothing."""
    return isinstance(weight, int | float) and weight == 1


def times_weight(x: jax.Array, weight: ArrayLike) -> jax.Array:
    """Multiply a term by its weight, or rows [n, ...] by theirs; the dtype stays."""
    if is_one(weight):
        return x
    return (x * jnp.expand_dims(weight, range(jnp.ndim(weight), x.ndim))).astype(
        x.dtype
    )


def of_worker(weights: ArrayLike, index: ArrayLike) -> ArrayLike:
    """Return one of the weights [n]; the number 1 stands for all of them."""
    return weights if is_one(weights) else jnp.asarray(weights)[index]
