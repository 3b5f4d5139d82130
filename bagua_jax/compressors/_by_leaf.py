"""Compressors that use the shapes of the leaves in a bucket."""

import dataclasses
from collections.abc import Callable
from typing import Any

from bagua_jax.compressors.base import Compressor

Shapes = tuple[tuple[int, ...], ...]


@dataclasses.dataclass(frozen=True)
class ByLeaf:
    """The ``compress`` of a compressor that has a better form for known leaves.

    Attributes:
        compress: that of a vector whose leaves are unknown.
        for_leaves: makes the compressor of a vector that joins leaves of these shapes.
    """

    compress: Callable[..., Any]
    for_leaves: Callable[[Shapes], Compressor]

    def __call__(self, key: Any, x: Any, state: Any) -> Any:
        """Compress a vector."""
        return self.compress(key, x, state)
