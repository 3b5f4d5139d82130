"""Mark the algorithms that only estimate the mean gradient, and say what they send.

``exchange=`` may leave a gradient to XLA's exact sum if that is cheaper. This would
change the result of other algorithms, such as those with momentum or a delay.
"""

from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp

T = TypeVar("T")


def share_of(compressor: Any, length: int = 2**16) -> float:
    """Return the bytes of a compressor's payload, relative to a vector of float32."""
    like = jax.ShapeDtypeStruct((length,), jnp.float32)
    return compressor.facts.payload_bytes(like) / (4 * length)


class PlainMean(NamedTuple):
    """What is known about a marked transform.

    Attributes:
        share: the bytes that it sends, relative to float32's.
        shared_range: arrays of fewer bytes are rounded in one range with their
            neighbours, and the error is lost.
    """

    share: float
    shared_range: int = 0


def declare(transform: T, share: float, shared_range: int = 0) -> T:
    """Mark a transform; the arguments are those of :class:`PlainMean`."""
    transform.update._plain_mean = PlainMean(share, shared_range)  # type: ignore[attr-defined]
    return transform


def declared(transform: Any) -> PlainMean | None:
    """Return the mark of a transform, or ``None``."""
    return getattr(getattr(transform, "update", None), "_plain_mean", None)
