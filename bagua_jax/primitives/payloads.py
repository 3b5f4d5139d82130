"""Pack the payloads of compressors into single messages, send and decode them."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal import precision
from bagua_jax._internal.replication import AxisName, axis_names, axis_size, peer_axis
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.compressors import Compressor, Payload
from bagua_jax.primitives.collectives import all_gather
from bagua_jax.primitives.shards import take_part

__all__ = ["gather_messages"]

_OVERSHOOT = 1 + 1 / 16  # decoded 8-bit values may exceed the maximum by this factor


def pack(payload: Payload) -> jax.Array:
    """Pack k payloads, whose leaves are [k, ...], into k rows of bytes.

    A payload with a single leaf is returned as is. Leaves that are all uint16 are
    joined as they are, because a CPU takes a pass to turn them into bytes.
    """
    leaves = jax.tree.leaves(payload)
    if len(leaves) == 1:
        return leaves[0]
    if all(leaf.dtype == jnp.uint16 for leaf in leaves):
        return jnp.concatenate([leaf.reshape(len(leaf), -1) for leaf in leaves], axis=1)

    def as_bytes(leaf):
        leaf = leaf.astype(jnp.uint8) if leaf.dtype == bool else leaf
        return lax.bitcast_convert_type(leaf, jnp.uint8).reshape(leaf.shape[0], -1)

    return jnp.concatenate([as_bytes(leaf) for leaf in leaves], axis=1)


def unpack(message: jax.Array, like: Payload) -> Payload:
    """Invert :func:`pack`; ``like`` gives the shapes of one row's payload."""
    leaves, structure = jax.tree.flatten(like)
    rows = message.shape[0]
    if len(leaves) == 1:
        return jax.tree.unflatten(structure, [message])
    out, start = [], 0
    for leaf in leaves:
        width = leaf.dtype.itemsize // message.dtype.itemsize
        size = int(np.prod(leaf.shape)) * width
        raw = message[:, start : start + size]
        start += size
        raw = raw.reshape(rows, *leaf.shape, *((width,) if width > 1 else ()))
        is_bool = leaf.dtype == bool
        out.append(raw > 0 if is_bool else lax.bitcast_convert_type(raw, leaf.dtype))
    return jax.tree.unflatten(structure, out)


def as_row(payload: Payload) -> Payload:
    """Add the leading axis that :func:`pack` expects."""
    return jax.tree.map(lambda a: a[None], payload)


def row_of(payload: Payload) -> Payload:
    """Return the first row of a payload [k, ...]."""
    return jax.tree.map(lambda a: a[0], payload)


def gather_messages(
    payload: Payload, *, axis_name: AxisName
) -> tuple[jax.Array, Callable[[jax.Array, Any], Payload]]:
    """Gather the payloads of all workers as packed messages, to decode one at a time.

    Args:
        payload: a pytree of arrays in their wire dtypes, of this worker.
        axis_name: a name, or ``("node", "local")``: then the payload is the node's,
            equal on all its devices.

    Returns:
        Messages [n, ...], row j from worker j; invariant. And a function
        ``(messages, j) -> payload`` of worker j.

    Communication:
        One all-gather: n-1 payloads sent per worker; payloads of several leaves are
        sent as one byte vector. In a hierarchy each device sends its part between
        nodes, and the node gathers the parts.

    Raises:
        NameError: if the axis is not mapped here.
    """
    axis_size(axis_name, "gather_messages")
    like = jax.eval_shape(lambda p: p, payload)

    def unpack_one(messages, sender):
        return row_of(
            unpack(
                stored(lax.dynamic_slice_in_dim(messages, sender, 1), on="cpu"), like
            )
        )

    return _all_gather_message(pack(as_row(payload))[0], axis_name), unpack_one


def _all_gather_message(message: jax.Array, axis_name: AxisName) -> jax.Array:
    axis = peer_axis(axis_name)
    if len(axis_names(axis_name)) == 1:
        return all_gather(message, axis)
    local = axis_names(axis_name)[1]
    size, flat = axis_size(local), message.reshape(-1)
    length = -(-flat.shape[0] // size)
    part = take_part(flat, lax.axis_index(local), length, size, "zero")
    parts = all_gather(all_gather(part, axis), local)
    rows = parts.swapaxes(0, 1).reshape(-1, size * length)[:, : flat.shape[0]]
    return rows.reshape(-1, *message.shape)


def wide_dtype(x: jax.Array) -> jnp.dtype:
    """Return the dtype in which vectors like x are added up: float32 or wider."""
    return precision.wide_dtype(x.dtype)


def narrow(x: jax.Array, dtype: jnp.dtype) -> jax.Array:
    """Cast a decoded vector to the dtype of the original.

    Because of rounding, a decoded value may slightly exceed the largest value of the
    dtype. Such values are clipped. Anything larger is an overflow, and becomes
    infinite.
    """
    limit, widest = float(jnp.finfo(dtype).max), float(jnp.finfo(x.dtype).max)
    if limit < widest:
        overflows = jnp.abs(x) > min(limit * _OVERSHOOT, widest)
        x = jnp.where(overflows, x, jnp.clip(x, -limit, limit))
    return x.astype(dtype)


def require_stateless(compressor: Compressor, like: Any, caller: str) -> None:
    """Refuse a compressor that keeps state between steps."""
    if jax.tree.leaves(jax.eval_shape(compressor.init, like)):
        raise ValueError(
            f"{caller}: {compressor.facts.name} keeps state between steps, and "
            f"{caller} exchanges stateless payloads. Use gather_mean or linear_mean."
        )
