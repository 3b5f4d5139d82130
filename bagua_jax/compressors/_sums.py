"""Add up the messages of many workers: in a loop, or on accelerators at once.

A GPU adds the terms of one scatter in any order, so with floats replicas would drift
apart. A loop over the senders keeps one order, but runs three kernels for each of them.
Integers need neither: their sums are the same in every order.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal.workarounds.fusion import zeros_after
from bagua_jax._internal.workarounds.tracing import traced_once
from bagua_jax.compressors.numerics import magnitude_bits, power_of_two

# Integers take three more passes over the vector. A loop is kept for few senders, if
# the vector has so many elements for each that its launches are no more than those.
_MAX_LOOPED_SENDERS = 32
_MIN_LOOPED_SIZE = 2**19


def in_turn(add: Callable[[Any, Any], Any], senders: int, like: Any, after: Any) -> Any:
    """Run ``total = add(sender, total)`` for each sender, so all workers round alike.

    Args:
        add: its sender is [] int32.
        senders: n.
        like: a tree with the shapes and dtypes of the total, which starts from zeros.
        after: an array of the messages; the zeros are not created before it.
    """
    zeros = jax.tree.map(lambda x: zeros_after(x.shape, x.dtype, after, on="cpu"), like)
    return lax.fori_loop(0, senders, add, zeros)


def of_sender(rows: Any, sender: jax.Array) -> Any:
    """Return one row of each array in a tree, inside of :func:`in_turn`."""
    options = {"keepdims": False, "allow_negative_indices": False}
    return jax.tree.map(lambda x: lax.dynamic_index_in_dim(x, sender, **options), rows)


def in_turn_or_at_once(
    senders: int,
    like: Any,
    in_turn: Callable[[], jax.Array],
    at_once: Callable[[], jax.Array],
) -> jax.Array:
    """Choose how to add vectors like ``like``. CPUs always loop over the senders."""
    if prefers_loop(senders, like):
        return in_turn()
    return lax.platform_dependent(cpu=in_turn, default=at_once)


def prefers_loop(senders: int, like: Any) -> bool:
    """Return whether accelerators should add vectors one after the other."""
    is_large = like.size >= senders * _MIN_LOOPED_SIZE
    is_few = senders <= (_MAX_LOOPED_SENDERS if is_large else 2)
    return is_few or like.dtype != jnp.float32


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

    largest = _zeros(size, magnitudes).at[places].max(magnitudes, **options)
    beside = largest.at[places].get(mode="clip", wrap_negative_indices=False)
    terms = jnp.rint(values * power_of_two(-last_bit(beside))).astype(jnp.int32)
    total = _zeros(size, largest).at[places].add(terms, **options)
    total = total.astype(jnp.float32) * power_of_two(last_bit(largest))
    return jnp.where(largest < infinity, total, jnp.nan)


def count_entries(places: jax.Array, size: int) -> jax.Array:
    """Count the senders of each place; [size] int32, for ``places`` [n, k]."""
    return _zeros(size, places).at[places].add(1, wrap_negative_indices=False)


def _zeros(size: int, after: jax.Array) -> jax.Array:
    return zeros_after((size,), jnp.int32, after, on="gpu")
