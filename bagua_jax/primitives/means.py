"""Means over all workers: exact, or of vectors that are compressed as a whole."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    axis_size,
    inside_shard_map,
    is_simulated,
    num_peers,
    peer_axis,
    worker_key,
    worker_local,
)
from bagua_jax._internal.worker_weights import is_one, times_weight
from bagua_jax.buckets import Layout
from bagua_jax.compressors import Compressor
from bagua_jax.primitives import collectives
from bagua_jax.primitives._encoding import encoded, encoded_with_error
from bagua_jax.primitives._gathered import gathered_mean
from bagua_jax.primitives.payloads import (
    narrow,
    require_stateless,
    wide_dtype,
)
from bagua_jax.primitives.shards import empty_like, node_shard, pad
from bagua_jax.processes import uses_gloo

__all__ = [
    "c_fp_s",
    "exact_mean",
    "gather_mean",
    "group_mean",
    "linear_mean",
    "mean_and_own",
]


# --- in full precision ----------------------------------------------------------------


def c_fp_s(x: jax.Array, *, axis_name: AxisName) -> jax.Array:
    r"""Average in full precision (C_FP_S): :math:`\bar x = \frac1n \sum_j x_j`.

    Args:
        x: [N] this worker's vector.
        axis_name: a name, or ``("node", "local")``.

    Returns:
        [N], dtype of x, invariant.

    Communication:
        One all-reduce: 2(n-1)/n N elements sent per worker. In a hierarchy a
        reduce-scatter and an all-gather inside the node, and an all-reduce of the
        shard between nodes. If a sum overflows float16, the all-reduce is repeated with
        terms that were divided first.

    Raises:
        NameError: if the axis is not mapped here.

    References:
        Gan et al., BAGUA, 2021, section on communication primitives.
    """
    if x.size == 0:
        return empty_like(x)
    shard = node_shard(x, axis_name, "c_fp_s")
    return shard.gather(collectives.mean(shard.value, peer_axis(axis_name)))


def exact_mean(
    tree: Any,
    layout: Layout,
    *,
    axis_name: AxisName,
    weight: ArrayLike = 1.0,
) -> Any:
    """Average a tree in full precision.

    Leaves are normally not copied into buckets, because XLA combines their messages.
    Buckets are used in two cases: in a hierarchy, where sharding would pad every leaf,
    and between processes on CPU, where Gloo would send the leaves one at a time.

    Args:
        tree: this worker's tree of arrays of any shapes.
        layout: the bucket layout of the tree.
        axis_name: a name, or ``("node", "local")``.
        weight: this worker's weight in the mean; the workers' weights have mean 1.

    Returns:
        A tree like ``tree``, invariant.

    Communication:
        That of :func:`c_fp_s`; one all-reduce, or one for each bucket.

    Raises:
        NameError: if the axis is not mapped here.
    """
    axis, *inner_axes = axis_names(axis_name)
    if not inner_axes and not is_one(weight) and is_simulated(axis):
        return jax.tree.map(lambda x: collectives.mean(x, axis, weight), tree)
    tree = _weighted_terms(tree, weight)
    mean = functools.partial(c_fp_s, axis_name=axis_name)
    if not inner_axes and not uses_gloo():
        return _mean_of_leaves(tree, axis)
    return layout.unpack([mean(vector) for vector in layout.pack(tree)])


def _mean_of_leaves(tree: Any, axis: str) -> Any:
    """Average each leaf; those of float16 share one test for an overflow."""
    leaves, structure = jax.tree.flatten(tree)
    small = {
        k: x for k, x in enumerate(leaves) if x.size and collectives.has_small_range(x)
    }
    n = axis_size(axis, "c_fp_s") if small else 1
    together = collectives.quotients_of_sums([*small.values()], axis, n)
    means = dict(zip(small, together, strict=True))
    return structure.unflatten(
        means[k] if k in means else c_fp_s(x, axis_name=axis)
        for k, x in enumerate(leaves)
    )


def _weighted_terms(tree: Any, weight: ArrayLike) -> Any:
    return jax.tree.map(lambda x: times_weight(x, weight), tree)


def group_mean(x: jax.Array, size: int, *, axis_name: AxisName) -> jax.Array:
    r"""Average in full precision within groups of consecutive workers.

    Args:
        x: [N] this worker's vector.
        size: workers in a group, a divisor of the number of workers; static.
        axis_name: a name, or ``("node", "local")``: then nodes average their means.

    Returns:
        [N], dtype of x, varying.

    Communication:
        One reduce-scatter and one all-gather within the groups: 2(size-1)/size N
        elements sent per worker. One all-reduce if all workers are one group.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if groups of that size do not divide the workers.
    """
    n = num_peers(axis_name, "group_mean")
    if n % size:
        raise ValueError(
            f"group_mean: groups of size={size} must divide the {n} workers of the "
            f"axis {axis_name!r}. Use a divisor of {n}."
        )
    if size == n or x.size == 0:
        return worker_local(c_fp_s(x, axis_name=axis_name), axis_name)
    shard, axis = node_shard(x, axis_name, "group_mean"), peer_axis(axis_name)
    mean = _group_mean(shard.value, size, n, axis)
    return worker_local(shard.gather(mean), axis_name)


def _group_mean(x: jax.Array, size: int, n: int, axis: str) -> jax.Array:
    if not inside_shard_map(axis):  # vmap has no groups: sum one row for each group
        group = lax.axis_index(axis) // size
        own_row = jnp.zeros((n // size, *x.shape), x.dtype).at[group]
        if collectives.has_small_range(x):
            return collectives.quotients_of_sums([own_row.set(x)], axis, size)[0][group]
        return lax.psum(own_row.set(x / size), axis)[group]
    # Use a reduce-scatter and an all-gather, because shard_map with type checks does
    # not support an all-reduce within groups.
    groups = np.arange(n).reshape(-1, size).tolist()
    rows = pad(x, -(-x.size // size) * size, "zero").reshape(size, -1)
    part = collectives.scatter_mean(rows, axis, groups)
    return lax.all_gather(part, axis, axis_index_groups=groups, tiled=True)[: x.size]


# --- compressed -----------------------------------------------------------------------


def gather_mean(
    x: jax.Array,
    compressor: Compressor,
    error: jax.Array | None = None,
    *,
    axis_name: AxisName,
    key: jax.Array | None = None,
    state: Any = (),
    weight: ArrayLike = 1.0,
) -> tuple[jax.Array, jax.Array | None, Any]:
    r"""Average compressed vectors whose payloads cannot be summed.

    Each of the n workers j adds its error d_j to its vector x_j, and applies the
    compressor C. Its new error is d_j':

    .. math:: v = x_j + d_j,\quad c_j = C(v),\quad d_j' = v - c_j,\quad
              \bar x = \tfrac1n \sum_j c_j

    Args:
        x: [N] floating, this worker's vector.
        compressor: any compressor.
        error: d above, float32 [N], or ``None`` for no feedback.
        axis_name: a name, or ``("node", "local")``.
        key: PRNG key, equal on all workers (each worker derives its own key from it);
            or ``None``.
        state: the compressor's state for this vector (for the shard in a hierarchy).
        weight: this worker's weight in the mean; the workers' weights have mean 1.
            Weights other than the default are gathered, too.

    Returns:
        The mean [N], dtype of x, invariant; the new error; the new compressor state.

    Communication:
        One all-gather of the payload: n-1 payloads sent per worker. Best for payloads
        much smaller than N/n.

    Raises:
        NameError: if the axis is not mapped here.
    """
    axis = peer_axis(axis_name)
    own = None if key is None else worker_key(key, axis)

    def average(payload, like):
        return gathered_mean(payload, compressor, like, axis, weight)

    return _compressed_mean(
        x, compressor, error, axis_name, own, state, "gather_mean", average
    )


def linear_mean(
    x: jax.Array,
    compressor: Compressor,
    error: jax.Array | None = None,
    *,
    axis_name: AxisName,
    key: jax.Array | None = None,
    state: Any = (),
    weight: ArrayLike = 1.0,
) -> tuple[jax.Array, jax.Array | None, Any]:
    r"""Average compressed vectors whose payloads may be summed.

    Each of the n workers j adds its error d_j to its vector x_j, and compresses the sum
    with C into a payload p_j. D decompresses, and d_j' is the new error:

    .. math:: v = x_j + d_j,\quad p_j = C(v),\quad d_j' = v - D(p_j),\quad
              \bar x = D\big(\tfrac1n \sum_j p_j\big)

    Args:
        x: [N] floating, this worker's vector.
        compressor: one with ``facts.linear``.
        error: d above, float32 [N], or ``None`` for no feedback.
        axis_name: a name, or ``("node", "local")``.
        key: PRNG key, equal on all workers, and used unchanged: all workers draw the
            same mask, as a sum requires.
        state: the compressor's state for this vector (for the shard in a hierarchy).
        weight: this worker's weight in the mean; the workers' weights have mean 1.

    Returns:
        The mean [N], dtype of x, invariant; the new error; the new compressor state.

    Communication:
        One all-reduce of the payload.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if payloads of the compressor cannot be summed.
    """
    if not compressor.facts.linear:
        raise ValueError(
            f"linear_mean: payloads of {compressor.facts.name} cannot be summed "
            "(facts.linear is False). Use gather_mean or c_lp_s."
        )
    axis = peer_axis(axis_name)

    def average(payload, like):
        return compressor.decompress(
            lax.pmean(_weighted_terms(payload, weight), axis), like
        )

    return _compressed_mean(
        x, compressor, error, axis_name, key, state, "linear_mean", average
    )


def _compressed_mean(x, compressor, error, axis_name, key, state, caller, average):
    """Add the last error, compress, average the payloads, and return the new error."""
    if x.size == 0:
        return empty_like(x), error, state
    shard = node_shard(x, axis_name, caller, compressor.facts.padding)
    vector = shard.value.astype(wide_dtype(x))
    own = None if error is None else shard.take(error)
    payload, own, state = encoded_with_error(compressor, key, vector, own, state)
    if error is not None:
        error = shard.put(own, error)
    mean = average(payload, vector)
    return narrow(shard.gather(mean), x.dtype), error, state


def mean_and_own(
    x: jax.Array,
    compressor: Compressor,
    *,
    axis_name: str,
    key: jax.Array | None = None,
    weight: ArrayLike = 1.0,
) -> tuple[jax.Array, jax.Array]:
    r"""Average compressed vectors, and return this worker's compressed vector, too.

    .. math:: c_j = C(x_j),\quad \bar x = \tfrac1n \sum_j c_j

    C is the compressor, and x_j is the vector of worker j. Use this function for
    algorithms that send compressed differences, which must update a replica by exactly
    the vector that was sent.

    Args:
        x: [N] floating, this worker's vector.
        compressor: stateless.
        axis_name: the axis along which workers communicate. In a hierarchy, pass the
            first axis name, and as x the shard that :func:`node_shard` returns.
        key: PRNG key, equal on all workers. If payloads are summed, all workers use
            this key; otherwise each worker derives its own key from it. ``None`` for
            deterministic compressors.
        weight: this worker's weight in the mean; the workers' weights have mean 1.
            Weights other than the default are gathered, too.

    Returns:
        The mean [N] in float32 or wider, invariant; and C(x_j) of this worker, varying.

    Communication:
        One all-gather of the payload. One all-reduce if payloads may be summed, as
        those of ``randk(mask="shared")``.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if the compressor keeps state.
    """
    axis_size(axis_name, "mean_and_own")
    require_stateless(compressor, x, "mean_and_own")
    x = x.astype(wide_dtype(x))
    if x.size == 0:
        return empty_like(x), worker_local(empty_like(x), axis_name)
    if compressor.facts._is_summed:
        payload, _ = encoded(compressor, key, x)
        mean = compressor.decompress(
            lax.pmean(_weighted_terms(payload, weight), axis_name), x
        )
    else:
        own = None if key is None else worker_key(key, axis_name)
        payload, _ = encoded(compressor, own, x)
        mean = gathered_mean(payload, compressor, x, axis_name, weight)
    return mean, compressor.decompress(payload, x)
