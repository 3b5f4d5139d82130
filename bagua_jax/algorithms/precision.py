"""Keep an algorithm's arithmetic and state in float32 or wider, and its sums exact.

Gradients and parameters may have 16 bits, which lose the small terms of a memory.
"""

import jax

from bagua_jax._internal.precision import copy, wide, wide_dtype, zeros
from bagua_jax._internal.workarounds.fusion import stored

__all__ = ["copy", "join", "split", "wide", "wide_dtype", "zeros"]


def split(b: jax.Array, correction: jax.Array) -> tuple[jax.Array, ...]:
    """Store a small correction to its own precision, as the difference of two vectors.

    The corrections of CHOCO-SGD and of gradient tracking must add up to zero over the
    workers, because every step adds them to the model again. A difference ``a - b`` is
    rounded at the size of a and b. The *residual* holds what that difference lacks.

    Returns:
        ``a = b + correction``, ``b`` and the residual.

    Example:
        >>> b, correction = jax.numpy.float32(1), jax.numpy.float32(2**-40)
        >>> bool(join(*split(b, correction)) == correction)
        True
    """
    # XLA could compute them once for each result, and round each copy differently.
    b, correction = stored((b, correction), on="all")
    a = b + correction
    return a, b, correction - (a - b)


def join(a: jax.Array, b: jax.Array, residual: jax.Array) -> jax.Array:
    """Return the correction that :func:`split` has stored."""
    return (a - b) + residual
