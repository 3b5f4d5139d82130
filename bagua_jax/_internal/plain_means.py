"""Mark the algorithms that only estimate the mean gradient, and say what they send.

``exchange=`` may leave a gradient to XLA's exact sum if that is cheaper. This would
change the result of other algorithms, such as those with momentum or a delay.

A second mark spares its guard against NaN a pass. A wrapper may lose either mark, which
costs only bytes or time.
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


def is_exact(transform: Any) -> bool:
    """Return whether a transform is marked as the exact mean."""
    return declared(transform) == PlainMean(1.0)


def declare_nothing_hidden(transform: T) -> T:
    """Mark a transform whose result is only finite if all workers' gradients are."""
    transform.update._hides_nothing = True  # type: ignore[attr-defined]
    return transform


def hides_nothing(transform: Any) -> bool:
    """Return whether a transform has that mark. A guard then reads only its result."""
    return getattr(getattr(transform, "update", None), "_hides_nothing", False)
