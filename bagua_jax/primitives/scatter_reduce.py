"""Compressed means in parts: each worker averages one part of the vector for all."""

import functools
from typing import Any, NamedTuple

import jax
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal import link_notes
from bagua_jax._internal.replication import (
    AxisName,
    axis_size,
    peer_axis,
    worker_key,
)
from bagua_jax._internal.workarounds.cut_marks import mark
from bagua_jax._internal.workarounds.fusion import stored, zeros_after
from bagua_jax._internal.worker_weights import is_one, of_worker, times_weight
from bagua_jax.compressors import Compressor
from bagua_jax.compressors._form import MAX_UNROLLED
from bagua_jax.compressors.base import form_of
from bagua_jax.primitives import _owned, _owners
from bagua_jax.primitives._encoding import encoded
from bagua_jax.primitives._owners import Parts, on_nodes
from bagua_jax.primitives.collectives import (
    all_weights,
    permute,
)
from bagua_jax.primitives.payloads import (
    as_row,
    narrow,
    pack,
    require_stateless,
    row_of,
    unpack,
    wide_dtype,
)
from bagua_jax.primitives.shards import (
    empty_like,
    node_shard,
    pad,
    take_part,
    zero_padding,
)

__all__ = ["Errors", "c_lp_s", "on_nodes", "ring_mean"]


class Errors(NamedTuple):
    """Error feedback of one vector: the compression errors that were not yet sent.

    Both fields have the length of the vector, so that they can be created before the
    number of workers is known, and are zero outside the part that this worker handles.
    They may instead hold only that part: ``worker`` with :func:`shard_length` elements,
    and ``owner`` with :func:`part_length`.
    """

    worker: jax.Array | None = None  # [N], error of this worker's messages; varying
    # [N] or one part: error of the part of the mean that this worker owns; varying.
    owner: jax.Array | None = None

    def resized(self, like: "Errors", params: Any, workers: int) -> "Errors":
        """Convert the errors for a new number of workers.

        The mean of the ``worker`` errors and all ``owner`` errors are preserved.
        """
        like = like or Errors()
        parts = getattr(self.owner, "resized", None)
        return Errors(
            _owned.mean(self.worker, like.worker, workers),
            parts(like.owner, params, workers)
            if parts
            else _owned.total(self.owner, like.owner, workers),
        )


# --- means by an all-to-all -----------------------------------------------------------


def c_lp_s(
    x: jax.Array,
    compressor: Compressor,
    errors: Errors = Errors(),  # noqa: B008  (immutable)
    *,
    axis_name: AxisName,
    key: jax.Array | None = None,
    weight: ArrayLike = 1.0,
) -> tuple[jax.Array, Errors]:
    r"""Average compressed vectors by ScatterReduce (C_LP_S).

    The vector is split into n parts of ceil(N/n) elements. Worker k owns part k, which
    means that it averages this part for all workers. C is the compressor, d_j is the
    error of worker j, e is the owner's error, and a prime marks a new error.

    .. math::
        \text{worker } j:\quad & v = x_j + d_j,\quad c_j = C(v),\quad d_j' = v - c_j

        \text{owner}:\quad & v = \tfrac1n \sum_j c_j + e,\quad
        \bar x = C(v),\quad e' = v - \bar x

    Every part is compressed separately, with its own range or norm. Owners add up in
    float32. All workers, the owner too, decompress the same bytes, so that results are
    equal bit for bit.

    Args:
        x: [N] floating, this worker's vector.
        compressor: stateless.
        errors: d and e above, float32 [N] each; ``None`` turns that error feedback off.
            For e you may pass only the part [ceil(N/n)] that this worker owns; the new
            e then has the same shape.
        axis_name: a name, or ``("node", "local")``: then x is first averaged inside
            the node in full precision and d, e belong to this device's shard.
        key: PRNG key, equal on all workers; ``None`` for deterministic compressors.
        weight: this worker's weight in the mean; the workers' weights have mean 1.
            Weights other than the default are gathered, too.

    Returns:
        The mean [N], dtype of x, invariant; and the new errors.

    Communication:
        One all-to-all and one all-gather of payloads; payloads of several leaves
        are sent as one byte vector. Sent per worker: 2(n-1) payloads of ceil(N/n). A
        hierarchy adds two collectives inside the node: first a reduce-scatter in x's
        dtype, and last an all-gather of all payloads.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if the compressor keeps state.

    Warns:
        UserWarning: if a flat axis spans several nodes (as declared by ``Workers``) and
            compression sends at least as many bytes between nodes as a ring all-reduce.
            The warning is shown once and states the bytes.

    References:
        Gan et al., BAGUA, 2021, C_LP_S and ScatterReduce; Tang et al.,
        `DoubleSqueeze`, 2019, for feedback at both ends.

    Differences from the original:
        Padding never affects the quantization range.
    """
    if x.size == 0:
        return empty_like(x), errors
    shard = node_shard(x, axis_name, "c_lp_s", compressor.facts.padding)
    is_full = [d is not None and d.shape == x.shape for d in errors]
    own = (shard.take(d) if w else d for d, w in zip(errors, is_full, strict=True))
    parts, own = _scatter_reduce(
        shard.value, compressor, Errors(*own), axis_name, key, weight
    )
    mean = parts.reshape(-1)[: x.shape[0]]
    new = (shard.put(d) if w else d for d, w in zip(own, is_full, strict=True))
    return narrow(mean, x.dtype), Errors(*new)


def _scatter_reduce(x, compressor, errors, axis_name, key, weight: ArrayLike = 1.0):
    """Run both phases of :func:`c_lp_s` between peers; return each device's shard."""
    axis = peer_axis(axis_name)
    n, total = axis_size(axis), x.shape[0]
    length = -(-total // n)
    parts = Parts(compressor, jax.ShapeDtypeStruct((length,), wide_dtype(x)), total)
    require_stateless(compressor, parts.like, "c_lp_s")
    to_owners, to_all = _owners.keys_of_hops(key, axis)

    corrected = x.astype(parts.like.dtype)
    if errors.worker is not None:
        corrected = corrected + errors.worker
    if n * length != total:
        corrected = mark(pad(corrected, n * length, compressor.facts.padding))
    rows = corrected.reshape(n, length)
    payload = _owners.encode(parts, rows, to_owners)
    if errors.worker is not None:
        payload, unsent = form_of(compressor).with_residuals(rows, payload)
        errors = errors._replace(worker=stored(unsent, on="cpu").reshape(-1)[:total])

    (means,), (owner,) = _owners.through_owners(
        [parts],
        [payload],
        [errors.owner],
        exact=jax.ShapeDtypeStruct(x.shape, x.dtype),
        axis_name=axis_name,
        key=to_all,
        weight=weight,
    )
    means = stored(mark(means), on="cpu", is_private=True)
    return means.reshape(-1, n * length)[:, :total], errors._replace(owner=owner)


# --- means by a ring ------------------------------------------------------------------


def ring_mean(
    x: jax.Array,
    compressor: Compressor,
    error: jax.Array | None = None,
    *,
    axis_name: AxisName,
    key: jax.Array | None = None,
    weight: ArrayLike = 1.0,
) -> tuple[jax.Array, jax.Array | None]:
    r"""Average vectors in a ring all-reduce whose sums are compressed at every hop.

    The vector is padded and split into n parts of ceil(N/n). Part k starts at worker
    k+1 and ends at worker k, its owner; j = 1..n are the workers in that order. C is
    the compressor, c_j is the partial sum that worker j sends, and d_j is its error.

    .. math::
        v_j = c_{j-1} + \tfrac1n (x_j + d_j),\quad c_j = C(v_j),\quad
        d_j' = n (v_j - c_j),\quad c_0 = 0,\quad \bar x = c_n

    Each worker sends as many bytes as in :func:`c_lp_s`, but only to the next worker.
    Every entry is compressed n times instead of twice, so that the error of an unbiased
    C grows with n.

    Args:
        x: [N] floating, this worker's vector.
        compressor: stateless.
        error: d above, float32 [N], or ``None`` for no feedback.
        axis_name: a name, or ``("node", "local")``: then x is first averaged inside
            the node in full precision and d belongs to this device's shard.
        key: PRNG key, equal on all workers (each worker derives its own key from it);
            or ``None``.
        weight: this worker's weight in the mean; the workers' weights have mean 1.

    Returns:
        The mean [N], dtype of x, invariant; and the new error.

    Communication:
        n-1 messages to the next worker and one all-gather. Each worker sends 2(n-1)
        payloads of ceil(N/n) elements.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if the compressor keeps state.

    References:
        Patarasuk and Yuan, `Bandwidth Optimal All-reduce Algorithms for Clusters of
        Workstations`, 2009, for the ring.

    Differences from the original:
        Partial sums are compressed.

    Example:
        >>> import jax.numpy as jnp
        >>> from bagua_jax.compressors import cast
        >>> mean = lambda x: ring_mean(x, cast("float16"), axis_name="workers")[0]
        >>> x = jnp.array([[1.0, 2.0], [3.0, 8.0]])
        >>> jax.vmap(mean, axis_name="workers")(x).tolist()
        [[2.0, 5.0], [2.0, 5.0]]
    """
    if x.size == 0:
        return empty_like(x), error
    axis, padding = peer_axis(axis_name), compressor.facts.padding
    shard = node_shard(x, axis_name, "ring_mean", padding)
    if is_one(weight):
        weight = of_worker(all_weights(weight, axis), lax.axis_index(axis))
    value = times_weight(shard.value.astype(wide_dtype(x)), weight)
    if error is not None:
        value = value + shard.take(error)
    n, total = axis_size(axis), value.shape[0]
    length = -(-total // n)
    part = jax.ShapeDtypeStruct((length,), value.dtype)
    require_stateless(compressor, part, "ring_mean")
    index = lax.axis_index(axis)
    keys = None if key is None else jax.random.split(worker_key(key, axis), n)
    to_next = tuple((worker, (worker + 1) % n) for worker in range(n))
    if n * length != total:
        value = mark(pad(value, n * length, padding))

    def decode(payload):
        return compressor.decompress(payload, part)

    def add_own(hop, received, unsent):
        """Add this worker's values to the part that arrives, and compress the sum."""
        number = (index - 1 - hop) % n
        v = take_part(value, number, length, n, padding) / n
        v = v if received is None else decode(received) + v
        v = zero_padding(v, number, n, total, padding)
        payload, _ = encoded(compressor, None if keys is None else keys[hop], v)
        if unsent is not None:
            unsent = unsent.at[number].set(n * (v - decode(payload)))
        return payload, unsent

    def run_hop(hop, carry):
        payload, unsent = carry
        with link_notes.in_a_ring():
            message = permute(pack(as_row(payload)), axis, to_next)
        return add_own(hop, row_of(unpack(message, payload)), unsent)

    unsent = (
        None
        if error is None
        else zeros_after((n, length), value.dtype, value, on="cpu")
    )
    carry = add_own(0, None, unsent)
    if n <= MAX_UNROLLED:
        for hop in range(1, n):
            carry = run_hop(hop, carry)
    else:
        carry = lax.fori_loop(1, n, run_hop, carry)
    payload, unsent = carry
    gather = functools.partial(_owners.from_owners, axis_name=axis_name)
    (decoded,) = _owners.hop(
        [Parts(compressor, part)],
        [as_row(payload)],
        gather,
        lambda _, payloads: jax.vmap(decode)(payloads),
    )
    decoded = stored(mark(decoded), on="cpu")
    mean = decoded.reshape(-1, n * length)[:, :total].reshape(-1)[: x.shape[0]]
    if unsent is not None:
        error = shard.put(unsent.reshape(-1)[:total], error)
    return narrow(mean, x.dtype), error
