"""The precision of a run."""

import contextlib
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.patches.numpy_constants import set_x64
from bagua_jax.experiments._config import Conditions


@contextlib.contextmanager
def wide(is_on: bool) -> Iterator[None]:
    """Turn JAX's 64-bit types on or off in all threads."""
    before = jax.enable_x64.get_global()
    set_x64(is_on)
    try:
        yield
    finally:
        set_x64(before)


def if_asked(config: Conditions) -> contextlib.AbstractContextManager[None]:
    """Turn on JAX's 64-bit types, if ``compute`` is float64."""
    return wide(is_wide(config))


def is_wide(config: Conditions) -> bool:
    """Return whether a run has 64-bit types, by its config or by JAX's option."""
    return jax.enable_x64.value or config.compute == "float64"


def cast(run: Conditions, tree: Any) -> Any:
    """Cast the floating arrays of a tree to float64, if ``compute`` is float64."""

    def widen(x):
        is_float = hasattr(x, "dtype") and jnp.issubdtype(x.dtype, jnp.floating)
        return x.astype(np.float64) if is_float and x.dtype != np.float64 else x

    return jax.tree.map(widen, tree) if run.compute == "float64" else tree


def shapes(tree: Any) -> Any:
    """Return the shapes of data, with the dtypes that JAX gives them."""

    def shape(x: Any) -> jax.ShapeDtypeStruct:
        size = np.shape(x)
        if not hasattr(x, "dtype"):  # a number, or a loader that must not read all rows
            x = np.asarray(x[np.arange(1)] if size else x)
        dtype = jax.dtypes.canonicalize_dtype(x.dtype, allow_extended_dtype=True)
        return jax.ShapeDtypeStruct(size, dtype)

    return jax.tree.map(shape, tree)
