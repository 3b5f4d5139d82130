"""Compress a vector so that its sender decodes what the others receive."""

from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal.workarounds import rounding
from bagua_jax.compressors.base import Compressor, Payload, form_of


def as_sent(
    compressor: Compressor, key: jax.Array | None, x: jax.Array, state: Any = ()
) -> tuple[Payload, Any]:
    """Return ``compressor.compress(key, x, state)``, and keep its casts on GPUs.

    This covers floats that are narrower than x, and 16-bit integers, which may hold the
    bits of such floats. Bytes are left to the compiler, because they are usually codes.
    """

    def kept(leaf: Any) -> Any:
        if not isinstance(leaf, jax.Array) or leaf.dtype == x.dtype:
            return leaf
        is_float = jnp.issubdtype(leaf.dtype, jnp.floating)
        is_narrower = is_float and leaf.dtype.itemsize < x.dtype.itemsize
        may_be_cast = is_narrower or leaf.dtype.itemsize == 2
        return rounding.keep_bits(leaf) if may_be_cast else leaf

    payload, state = compressor.compress(key, x, state)
    if form_of(compressor).is_cast:  # it keeps its own cast
        return payload, state
    return jax.tree.map(kept, payload), state
