"""Let flax's msgpack store typed random keys, which it cannot convert to NumPy."""

import sys
from typing import Any

import jax
import jax.numpy as jnp


def register() -> None:
    """Add a handler for keys if flax is imported, unless it has one."""
    serialization: Any = sys.modules.get("flax.serialization")
    if not hasattr(serialization, "register_serialization_state"):
        return
    # The class has no public name. Making a key would start JAX, or give a tracer.
    for kind in jax.Array.__subclasses__():
        if kind.__name__ == "PRNGKeyArray" and not serialization.is_serializable(kind):
            serialization.register_serialization_state(
                kind, jax.random.key_data, _restore
            )


def _restore(like: Any, stored: Any) -> Any:
    """Make a key of its integers. Orbax and pickle return a key, which passes."""
    if getattr(stored, "dtype", None) != jnp.uint32:
        return stored
    return jax.random.wrap_key_data(stored, dtype=like.dtype)
