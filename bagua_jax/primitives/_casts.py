"""Means of vectors that were cast to a narrow float before they were joined.

A cast treats each element alone. So each leaf is rounded as it is computed, a bucket is
joined in the bits that are sent, and the readers of the mean widen what arrives. The
numbers and the messages are those of ``c_lp_s`` and ``gather_mean``.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from bagua_jax._internal.replication import AxisName, axis_names, axis_size, peer_axis
from bagua_jax._internal.workarounds.cut_marks import mark
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.base import form_of
from bagua_jax.primitives._gathered import gathered_mean
from bagua_jax.primitives._owners import Parts, through_owners
from bagua_jax.primitives.payloads import narrow, wide_dtype
from bagua_jax.primitives.shards import pad


def can_come_first(
    compressor: Compressor, plan: str, axis_name: AxisName, tree: Any
) -> bool:
    """Return whether a compressor is a cast, and nothing is added up before it."""
    leaves = map(jnp.asarray, jax.tree.leaves(tree))
    return (
        form_of(compressor).is_cast
        and plan in ("all_gather", "scatter_reduce")
        and len(axis_names(axis_name)) == 1
        and all(x.size and wide_dtype(x) == jnp.float32 for x in leaves)
    )


def exchange(
    bits: jax.Array,
    compressor: Compressor,
    owner_error: jax.Array | None,
    *,
    plan: str,
    axis_name: AxisName,
    weight: ArrayLike,
) -> tuple[jax.Array, jax.Array | None]:
    """Average the payloads [N] of a bucket.

    Returns:
        The mean [N], for :func:`read`: a payload if owners have rounded it, and
        otherwise float32. And the owner's new error.
    """
    axis = peer_axis(axis_name)
    like: Any = jax.ShapeDtypeStruct(bits.shape, jnp.float32)
    if plan == "all_gather":
        return gathered_mean(bits, compressor, like, axis, weight), None
    n = axis_size(axis)
    rows = mark(pad(bits, bits.size + -bits.size % n)).reshape(n, -1)
    part = jax.ShapeDtypeStruct(rows.shape[1:], jnp.float32)
    (gathered,), (owner_error,) = through_owners(
        [Parts(compressor, part, bits.size)],
        [rows],
        [owner_error],
        exact=like,
        axis_name=axis_name,
        key=None,
        weight=weight,
        read=lambda _, payloads: payloads,
    )
    return gathered.reshape(-1)[: bits.size], owner_error


def read(compressor: Compressor, mean: jax.Array, leaf: Any) -> jax.Array:
    """Return a leaf's part of a result of :func:`exchange`, in the leaf's dtype."""
    if mean.dtype != jnp.float32:
        mean = compressor.decompress(
            mean, jax.ShapeDtypeStruct(mean.shape, jnp.float32)
        )
    return narrow(mean, jnp.result_type(leaf))
