"""The ``decompress`` of dense compressors whose form lets an exchange save passes.

An exchange gives the same numbers with any other function, but takes longer.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax import lax

from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.compressors.base import Compressor, Payload
from bagua_jax.compressors.numerics import joined


@dataclasses.dataclass(frozen=True)
class InBlocks:
    """Decodes a vector as rows of equal length, each with its own numbers.

    XLA's CPU compiler vectorizes that only in a kernel whose result has these rows.

    Attributes:
        blocks: ``(payload, like) -> [k, width]``, the vector and then any padding.
    """

    blocks: Callable[[Payload, Any], jax.Array]

    def __call__(self, payload: Payload, like: Any) -> jax.Array:
        """Return the vector."""
        return self.vector(self.blocks(payload, like), like)

    @staticmethod
    def vector(blocks: jax.Array, like: Any) -> jax.Array:
        """Store decoded blocks, or a sum of such, and return them as a vector."""
        if len(blocks) > 1:
            blocks = stored(blocks, on="cpu", is_private=True)
        return joined(blocks, math.prod(like.shape))


@dataclasses.dataclass(frozen=True)
class Widen:
    """Decodes the bits of a narrow float, in an array of any shape.

    Attributes:
        dtype: the narrow float.
        compress: the function that rounds each element to it.
    """

    dtype: np.dtype
    compress: Callable[..., Any]

    def __call__(self, payload: jax.Array, like: Any) -> jax.Array:
        """Return the elements in the dtype of ``like``."""
        return lax.bitcast_convert_type(payload, self.dtype).astype(like.dtype)


def is_cast(compressor: Compressor) -> bool:
    """Recognize ``cast``, unless a function was replaced."""
    widen = compressor.decompress
    return isinstance(widen, Widen) and widen.compress is compressor.compress
