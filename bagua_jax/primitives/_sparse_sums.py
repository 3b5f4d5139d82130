"""Add the sparse messages of many workers in a few kernels, on accelerators.

A GPU adds the terms of one scatter in any order, so with floats replicas would drift
apart. A loop over the senders keeps one order, but runs three kernels for each of them.
Integers need neither: their sums are the same in every order.
"""

import jax
import jax.numpy as jnp

from bagua_jax._internal.workarounds.tracing import traced_once
from bagua_jax.compressors.numerics import magnitude_bits, power_of_two

# Integers take three more passes over the vector. A loop is kept for few senders, if
# the vector has so many elements for each that its launches are no more than those.
_MAX_LOOPED_SENDERS = 32
_MIN_LOOPED_SIZE = 2**19
# Bytes that are gathered at a time, for each element: what an exact mean sends.
_GATHERED_BYTES = 8
_MIN_GATHERED_BYTES = 2**25  # fewer bytes are not worth another message


def prefers_loop(senders: int, size: int, dtype: jnp.dtype) -> bool:
    """Return whether accelerators should add messages one after the other."""
    is_large = senders <= _MAX_LOOPED_SENDERS and size >= senders * _MIN_LOOPED_SIZE
    return is_large or senders <= 2 or dtype != jnp.float32


def count_pieces(gathered_bytes: int, size: int) -> int:
    """Count the pieces in which to gather messages about ``size`` elements.

    Memory then does not grow with the workers.
    """
    return -(-gathered_bytes // max(_GATHERED_BYTES * size, _MIN_GATHERED_BYTES))


@traced_once
def sum_entries(places: jax.Array, values: jax.Array, size: int) -> jax.Array:
    """Add up the entries of n senders, with the same bits in every order.

    Each term is rounded to 30 - floor(log2 n) bits of the largest term at its place:
    that is float32's precision for up to 127 senders, and 21 bits for 512.

    Args:
        places: [n, k] int32, distinct in each row; those from ``size`` on are dropped.
        values: [n, k] float32.
        size: length of the vector.

    Returns:
        [size] float32; NaN where a term is not finite.

    Example:
        >>> places = jnp.array([[0, 2], [2, 3]])
        >>> sum_entries(places, jnp.array([[1.0, 2.0], [0.5, jnp.inf]]), 4).tolist()
        [1.0, 0.0, 2.5, nan]
    """
    bits = 31 - len(places).bit_length()
    _, magnitudes, infinity = magnitude_bits(values)
    options = {"mode": "drop", "wrap_negative_indices": False}

    def last_bit(largest):  # the exponent of the unit in which a place counts
        return jnp.maximum((largest >> 23) - 126 - bits, -126)

    largest = late_zeros(size, magnitudes).at[places].max(magnitudes, **options)
    beside = largest.at[places].get(mode="clip", wrap_negative_indices=False)
    terms = jnp.rint(values * power_of_two(-last_bit(beside))).astype(jnp.int32)
    total = late_zeros(size, largest).at[places].add(terms, **options)
    total = total.astype(jnp.float32) * power_of_two(last_bit(largest))
    return jnp.where(largest < infinity, total, jnp.nan)


def count_entries(places: jax.Array, size: int) -> jax.Array:
    """Count the senders of each place; [size] int32, for ``places`` [n, k]."""
    return late_zeros(size, places).at[places].add(1, wrap_negative_indices=False)


def late_zeros(size: int, after: jax.Array) -> jax.Array:
    """Make zeros from an array of integers that are not negative.

    XLA would write constant zeros for all buckets first, and keep them in memory.
    """
    return jnp.full(size, jnp.minimum(after[(0,) * after.ndim], 0), jnp.int32)
