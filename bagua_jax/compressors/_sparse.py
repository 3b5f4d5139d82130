"""Payloads that list entries of a vector, used without decoding the whole vector."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax

from bagua_jax._internal.arguments import require
from bagua_jax._internal.workarounds.fusion import stored, zeros_after
from bagua_jax.compressors.base import Compressor, Payload


@dataclasses.dataclass(frozen=True)
class Scatter:
    """The ``decompress`` of a compressor that sends some entries, and zero for others.

    Attributes:
        entries: ``(payload, like) -> (places, values)``, both [k]. Places are distinct;
            those beyond the end of the vector are padding, whatever their values.
    """

    entries: Callable[[Payload, Any], tuple[jax.Array, jax.Array]]

    def __call__(self, payload: Payload, like: Any) -> jax.Array:
        """Return the whole vector."""
        places, values = self.entries(payload, like)
        zeros = zeros_after((math.prod(like.shape),), values.dtype, values, on="cpu")
        full = zeros.at[places].set(values, mode="drop", unique_indices=True)
        return full.astype(like.dtype)

    def add(self, total: jax.Array, payload: Payload) -> jax.Array:
        """Add the vector to a sum: the ``add`` of the compressor."""
        return add_entries(total, *self.entries(payload, total))


def require_indexable(caller: str, count: int) -> None:
    """Refuse a vector whose places do not fit in int32; ``count`` includes padding."""
    require(
        count < 2**31,
        f"{caller}: a vector must have fewer than 2^31 elements, because positions are "
        "32-bit integers",
        count,
        "If a leaf holds scanned layers, wrap the algorithm in bagua_jax.stacked. "
        "Otherwise split the leaf into several arrays, and keep bucket_bytes below "
        "2^31.",
    )


def add_entries(total: jax.Array, places: jax.Array, values: jax.Array) -> jax.Array:
    """Add values at distinct places of a vector; drop those beyond its end."""
    values = values.astype(total.dtype)
    return total.at[places].add(values, mode="drop", unique_indices=True)


def residual(compressor: Compressor, x: jax.Array, payload: Payload) -> jax.Array:
    """Return x minus its decoded payload; x is [d], float32 or wider."""
    if not isinstance(compressor.decompress, Scatter):
        return x - compressor.decompress(payload, x)
    places, values = compressor.decompress.entries(payload, x)
    # Values are rounded before they are subtracted, as receivers see them.
    return add_entries(x, places, -stored(values, on="cpu"))
