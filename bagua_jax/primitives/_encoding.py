"""Compress a message, and warn if a derivative is taken through it."""

import functools
from collections.abc import Callable, Hashable
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero

from bagua_jax._internal import warning
from bagua_jax.compressors import Compressor, Payload
from bagua_jax.compressors._sending import as_sent


def encoded(
    compressor: Compressor, key: jax.Array | None, x: jax.Array, state: Any = ()
) -> tuple[Payload, Any]:
    """Return ``compressor.compress(key, x, state)`` for a vector that is sent.

    Warns:
        UserWarning: once for a compressor, if JAX differentiates by ``x`` and the
            payload travels as bytes.
    """
    payload, state = as_sent(compressor, key, x, state)
    leaves = jax.tree.leaves(payload)
    is_packed = len(leaves) > 1 and not compressor.facts.linear
    if is_packed or not any(jnp.issubdtype(a.dtype, jnp.inexact) for a in leaves):
        warn_if_differentiated(compressor, x)
    return payload, state


def warn_if_differentiated(compressor: Compressor, *arrays: jax.Array) -> None:
    """Watch arrays that travel as bytes. The compiled program does not change."""
    _watcher(compressor.facts.name, _key_of(compressor.compress))(*arrays)


def _key_of(compress: Callable[..., Any]) -> Hashable:
    try:
        hash(compress)
    except TypeError:  # such as a plain dataclass
        return type(compress)
    return compress


@functools.lru_cache
def _watcher(name: str, compress: Hashable) -> Callable[..., Any]:
    """Return an identity that warns when it is first differentiated.

    ``compress`` tells compressors of one name apart in the cache.
    """

    @functools.cache
    def warn_once():
        warning.warn(
            f"{name}: a compressed message travels as bytes, whose derivative is zero. "
            "A derivative through this update, such as a meta-gradient, misses that "
            "part. In that update use gradient_allreduce, or no compressor. If this is "
            "intended, apply jax.lax.stop_gradient to the update's arguments."
        )

    @jax.custom_jvp
    def watched(*arrays):
        return arrays

    @functools.partial(watched.defjvp, symbolic_zeros=True)
    def _(primals, tangents):
        if not all(isinstance(x, SymbolicZero) for x in tangents):
            warn_once()
        return primals, tangents

    return watched
