"""Parts of a vector: one for each device of a node, or for each worker."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal import warning
from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    axis_size,
    inside_shard_map,
    peer_axis,
)
from bagua_jax._internal.workarounds.fusion import zeros_after
from bagua_jax.compressors._sparse import require_indexable
from bagua_jax.primitives.collectives import all_gather, scatter_mean

__all__ = ["NodeShard", "node_shard", "part_length", "shard_length"]


def shard_length(x: jax.Array, axis_name: AxisName) -> int:
    """Count the elements of the :func:`node_shard` of a vector."""
    return -(-x.shape[0] // axis_size(axis_names(axis_name)[1:]))


def part_length(x: jax.Array, axis_name: AxisName) -> int:
    """Count the elements of the parts in which :func:`c_lp_s` compresses a vector."""
    return -(-shard_length(x, axis_name) // axis_size(peer_axis(axis_name)))


class NodeShard(NamedTuple):
    """The s elements of a vector [N] that this device handles for its node.

    A state may store only such a shard. ``take(old)`` then returns it as it is, and so
    does ``put(new, old)``.
    """

    value: jax.Array  # [s], mean over the node
    take: Callable[[Any], jax.Array]  # [N] -> [s], this device's shard
    put: Callable[..., jax.Array]  # [s] -> [N], zero elsewhere
    gather: Callable[[Any], jax.Array]  # [s] -> [N], from the node's devices


def node_shard(
    x: jax.Array, axis_name: AxisName, caller: str, padding: str = "edge"
) -> NodeShard:
    """Average inside the node and keep this device's shard of the result.

    Args:
        x: [N] vector of this device.
        axis_name: a name (then there is no node, and the shard is x), or a pair.
        caller: function to name in errors.
        padding: see ``CompressorFacts.padding``.

    Returns:
        The shard of ceil(N / devices per node) elements, with functions that convert
        between whole vectors and shards.

    Communication:
        With a pair of axes: one reduce-scatter inside the node in x's dtype, or for
        float16 an all-to-all of as many bytes; ``gather`` is one all-gather there.
    """
    peer_axis(axis_name)
    axis_size(axis_name, caller)
    if len(axis_names(axis_name)) == 1:
        return NodeShard(x, lambda v: v, lambda v, old=None: v, lambda v: v)
    if x.size == 0:
        return NodeShard(x, lambda v: v, lambda v, old=None: v, empty_like)
    node, local = axis_names(axis_name)
    if not inside_shard_map(node) and inside_shard_map(local) and axis_size(local) > 1:
        warning.warn(
            f"axis_name={(node, local)!r} means (between nodes, inside a node). So the "
            f"algorithm runs along {node!r}, which vmap maps on one device, and the "
            f"devices of {local!r} average in full precision, once for each row of the "
            "vmap. That sends at least as much as lax.pmean. Swap the names: "
            f"axis_name={(local, node)!r}."
        )
    total, size = x.shape[0], axis_size(local)
    length = -(-total // size)
    index = lax.axis_index(local)
    # Shards are rows. With flat vectors, XLA would interleave the buckets of a batch.
    rows = pad(x, size * length, padding).reshape(size, length)
    mean = scatter_mean(rows, local)

    def is_shard(old):
        return jnp.shape(old) == (length,) != (total,)

    def take(old):
        return old if is_shard(old) else take_part(old, index, length, size, padding)

    def put(new, old=x):
        return new if is_shard(old) else put_part(new, index, total, size)

    return NodeShard(
        value=mean,
        take=take,
        put=put,
        gather=lambda part: lax.collapse(all_gather(part, local), 0, 2)[:total],
    )


def empty_like(x: jax.Array) -> jax.Array:
    """Return the mean of empty arrays, typed as equal on all workers."""
    return jnp.zeros(x.shape, x.dtype)


def pad(x: jax.Array, length: int, padding: str = "edge") -> jax.Array:
    """Pad a vector to ``length``, with zeros or with copies of its last element."""
    missing = length - x.shape[0]
    if missing == 0:
        return x
    return jnp.pad(x, (0, missing), "edge" if padding == "edge" else "constant")


def take_part(full: jax.Array, index: jax.Array, length: int, n: int, padding: str):
    """Slice part ``index`` of n parts of ``length`` out of a vector."""
    # Parts are rows, because an offset into the vector may not fit in int32.
    parts = pad(full, n * length, padding).reshape(n, length)
    return lax.dynamic_index_in_dim(parts, index, keepdims=False)


def put_part(part: jax.Array, index: jax.Array, total: int, n: int) -> jax.Array:
    """Scatter part ``index`` of n parts into a vector of ``total`` zeros."""

    def written(part, index):
        parts = zeros_after((n, *part.shape), part.dtype, part, on="cpu")
        return lax.dynamic_update_index_in_dim(parts, part, index, 0)

    def selected(part, index):  # a GPU would write the zeros early, and copy them
        return jnp.where(
            jnp.arange(n, dtype=index.dtype)[:, None] == index, part[None], 0
        )

    parts = lax.platform_dependent(part, index, cpu=written, default=selected)
    return parts.reshape(-1)[:total]


def zero_padding(part: jax.Array, index, n: int, total: int, padding: str):
    """Zero the padding of part ``index`` of n, if vectors are padded with zeros."""
    length = part.shape[0]
    if padding != "zero" or n * length == total:
        return part
    return jnp.where(jnp.arange(length) < _filled(index, length, total), part, 0)


def restore_padding(part: jax.Array, index, n: int, total: int, padding: str):
    """Pad part ``index`` of n again as :func:`pad` does, replacing its old padding."""
    length = part.shape[0]
    if n * length == total:
        return part
    return padded_after(part, _filled(index, length, total), padding)


def padded_after(part: jax.Array, filled: jax.Array, padding: str) -> jax.Array:
    """Replace all but the first ``filled`` elements by the padding of :func:`pad`."""
    length = part.shape[0]
    last = filled - 1
    end = part[jnp.clip(last, 0, length - 1)]
    end = jnp.where((last >= 0) & (padding == "edge"), end, 0)
    return jnp.where(jnp.arange(length) <= last, part, end)


def _filled(index: jax.Array, length: int, total: int) -> jax.Array:
    """Count the elements of part ``index`` that are not padding."""
    require_indexable("one worker's part of a mean", length)
    whole_parts, rest = divmod(total, length)
    return jnp.where(
        index < whole_parts, length, jnp.where(index == whole_parts, rest, 0)
    )
