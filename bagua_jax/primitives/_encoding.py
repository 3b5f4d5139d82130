"""Compress a message, and refuse a derivative through it."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero

from bagua_jax._internal.precision import wide_dtype
from bagua_jax.compressors import Compressor, Payload
from bagua_jax.compressors._sending import as_sent
from bagua_jax.compressors.base import form_of


def encoded(
    compressor: Compressor, key: jax.Array | None, x: jax.Array, state: Any = ()
) -> tuple[Payload, Any]:
    """Return ``compressor.compress(key, x, state)`` for a vector that is sent.

    Raises:
        ValueError: if JAX differentiates by ``x``, and the payload travels as bytes.
    """
    payload, state = as_sent(compressor, key, x, state)
    leaves = jax.tree.leaves(payload)
    is_packed = len(leaves) > 1 and not compressor.facts.linear
    if is_packed or not any(jnp.issubdtype(a.dtype, jnp.inexact) for a in leaves):
        refuse_derivatives(compressor, x)
    return payload, state


def encoded_with_error(
    compressor: Compressor,
    key: jax.Array | None,
    x: jax.Array,
    error: jax.Array | None,
    state: Any = (),
) -> tuple[Payload, jax.Array | None, Any]:
    """Compress a vector plus its error; return the payload, new error and new state."""
    corrected = x.astype(wide_dtype(x.dtype))
    if error is not None:
        corrected = corrected + error
    payload, state = encoded(compressor, key, corrected, state)
    if error is not None:
        payload, error = form_of(compressor).with_residual(corrected, payload)
    return payload, error, state


def refuse_derivatives(compressor: Compressor, *arrays: jax.Array) -> None:
    """Watch arrays that travel as bytes. The compiled program does not change."""
    _watched(compressor.facts.name, *arrays)


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _watched(name: str, *arrays: jax.Array) -> tuple[jax.Array, ...]:
    return arrays


@functools.partial(_watched.defjvp, symbolic_zeros=True)
def _refuse(name: str, primals: Any, tangents: Any) -> tuple[Any, Any]:
    if not all(isinstance(x, SymbolicZero) for x in tangents):
        raise ValueError(
            f"{name}: a compressed message travels as bytes, whose derivative is zero, "
            "so a derivative through this update, such as a meta-gradient, would be "
            "wrong. In that update use gradient_allreduce, or no compressor. To leave "
            "the update out of the derivative, apply jax.lax.stop_gradient to its "
            "arguments."
        )
    return primals, tangents
