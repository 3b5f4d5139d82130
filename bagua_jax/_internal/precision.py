"""Cast trees to at least float32, the precision of algorithms and their states.

In the docstrings of algorithms, "float32" means "at least float32": if the parameters
are float64, so is the state.
"""

from typing import Any

import jax
import jax.numpy as jnp

__all__ = ["copy", "wide", "wide_dtype", "zeros"]


def wide_dtype(*trees: Any) -> jnp.dtype:
    """Return the narrowest dtype that holds all leaves and is at least float32.

    Example:
        >>> wide_dtype({"a": jnp.zeros(2, jnp.bfloat16)}).name
        'float32'
    """
    dtypes = [jnp.result_type(leaf) for leaf in jax.tree.leaves(trees)]
    # float32 holds every dtype of one byte, but JAX refuses to promote its floats.
    return jnp.result_type(jnp.float32, *(x for x in dtypes if x.itemsize > 1))


def wide(tree: Any) -> Any:
    """Cast every leaf to at least float32."""
    return jax.tree.map(lambda x: jnp.asarray(x).astype(wide_dtype(x)), tree)


def wide_floats(tree: Any) -> Any:
    """Cast floating arrays to at least float32, and keep all other leaves."""

    def widened(x: Any) -> Any:
        is_float = hasattr(x, "dtype") and jnp.issubdtype(x.dtype, jnp.floating)
        return wide(x) if is_float else x

    return jax.tree.map(widened, tree)


def zeros(tree: Any) -> Any:
    """Return zeros like a tree, in at least float32 and with the same varying axes."""
    return jax.tree.map(lambda x: jnp.zeros_like(x, wide_dtype(x)), tree)


def copy(tree: Any) -> Any:
    """Copy a tree to new buffers, in at least float32.

    Use it for states that start as the parameters. A program may donate both the state
    and the parameters, and must not donate the same buffer twice.
    """
    return jax.tree.map(lambda x: jnp.array(x, wide_dtype(x), copy=True), tree)
