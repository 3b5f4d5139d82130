"""Compressed means in parts: each worker averages one part of the vector for all."""

import contextlib
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal import link_notes, warning
from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    axis_size,
    peer_axis,
    worker_key,
)
from bagua_jax._internal.workarounds.cut_marks import mark
from bagua_jax._internal.workarounds.fusion import stored, zeros_after
from bagua_jax._internal.worker_weights import is_one, of_worker, times_weight
from bagua_jax.compressors import Compressor, Payload
from bagua_jax.primitives import _owned, _parts
from bagua_jax.primitives._encoding import encoded
from bagua_jax.primitives.collectives import (
    all_gather,
    all_to_all,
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
    put_part,
    restore_padding,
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
    axis, padding = peer_axis(axis_name), compressor.facts.padding
    n, total = axis_size(axis), x.shape[0]
    length = -(-total // n)
    part = jax.ShapeDtypeStruct((length,), wide_dtype(x))
    require_stateless(compressor, part, "c_lp_s")
    if key is not None:
        to_owners, to_all = jax.random.split(worker_key(key, axis))
    else:
        to_owners = to_all = None

    corrected = x.astype(part.dtype)
    if errors.worker is not None:
        corrected = corrected + errors.worker
    if n * length != total:
        corrected = mark(pad(corrected, n * length, padding))
    payload = _encode_rows(compressor, corrected.reshape(n, length), to_owners)
    if errors.worker is not None:
        unsent = _parts.unsent(compressor, corrected.reshape(n, length), payload)
        errors = errors._replace(worker=stored(unsent, on="cpu").reshape(-1)[:total])
        payload = stored(payload, on="gpu")

    gathered, owner = _through_owners(
        payload, compressor, errors.owner, x, axis_name, to_all, weight
    )
    decoded = mark(_parts.decode(compressor, gathered, part))
    decoded = stored(decoded, on="cpu", is_private=True)
    return decoded.reshape(-1, n * length)[:, :total], errors._replace(owner=owner)


def _encode_rows(
    compressor: Compressor, rows: jax.Array, key: jax.Array | None
) -> Payload:
    keys = None if key is None else jax.random.split(key, rows.shape[0])
    compress = lambda k, v: encoded(compressor, k, v)[0]  # noqa: E731
    return jax.vmap(compress, in_axes=(None if keys is None else 0, 0))(keys, rows)


def _through_owners(
    payload: Payload,
    compressor: Compressor,
    error: jax.Array | None,
    x: Any,
    axis_name: AxisName,
    key: jax.Array | None,
    weight: ArrayLike,
) -> tuple[Payload, jax.Array | None]:
    """Send the payloads [n, ...] of a vector like x to their owners, who average them.

    Returns:
        The payloads of the means of all parts, and the new error of this owner.
    """
    axis, padding = peer_axis(axis_name), compressor.facts.padding
    n, total = axis_size(axis), x.shape[0]
    length = -(-total // n)
    part = jax.ShapeDtypeStruct((length,), wide_dtype(x))
    index = lax.axis_index(axis)
    like = jax.eval_shape(row_of, payload)

    message = pack(payload)
    if len(axis_names(axis_name)) == 1:
        nbytes = message[0].size * message.dtype.itemsize
        _warn_if_flat(n, total, x.dtype.itemsize, nbytes, compressor.facts.name)
    arrived = unpack(all_to_all(message, axis), like)
    mean = _parts.mean(compressor, arrived, part, all_weights(weight, axis))
    is_part = error is not None and error.shape == (length,) != (total,)
    if error is not None:
        mean += error if is_part else take_part(error, index, length, n, padding)
    mean = mark(zero_padding(mean, index, n, total, padding))
    if error is None:  # otherwise its two stored forms would round differently
        mean = stored(mean, on="cpu", is_private=n > 1)
    payload = _encode_rows(compressor, mean[None], key)
    if error is not None:
        unsent = _parts.unsent(compressor, mean, payload)
        if is_part:
            error = restore_padding(unsent, index, n, total, padding)
        else:
            error = put_part(unsent, index, total, n)
        payload = stored(payload, on="gpu")
    return _gather_parts(payload, like, axis_name), error


def _gather_parts(payload: Payload, like: Payload, axis_name: AxisName) -> Payload:
    """Gather the payload [1, ...] of every part; ``like`` has the shapes of a row."""
    gathered = pack(payload)
    for axis in axis_names(axis_name):  # payloads stay compressed inside the node
        gathered = all_gather(gathered, axis, tiled=True)
    return unpack(gathered, like)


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
    if n <= _parts.MAX_UNROLLED:
        for hop in range(1, n):
            carry = run_hop(hop, carry)
    else:
        carry = lax.fori_loop(1, n, run_hop, carry)
    payload, unsent = carry
    gathered = _gather_parts(as_row(payload), payload, axis_name)
    decoded = stored(mark(jax.vmap(decode)(gathered)), on="cpu")
    mean = decoded.reshape(-1, n * length)[:, :total].reshape(-1)[: x.shape[0]]
    if unsent is not None:
        error = shard.put(unsent.reshape(-1)[:total], error)
    return narrow(mean, x.dtype), error


# --- a flat axis over several nodes ---------------------------------------------------

_NODES: ContextVar[tuple[int, ...]] = ContextVar("nodes", default=())
_MIN_SIZE_TO_WARN = 2**16  # elements


@contextlib.contextmanager
def on_nodes(nodes: Sequence[int] | np.ndarray) -> Iterator[None]:
    """Declare on which node each worker runs, for the programs traced inside.

    Args:
        nodes: the node of each worker of a flat axis.
    """
    token = _NODES.set(tuple(int(node) for node in nodes))
    try:
        yield
    finally:
        _NODES.reset(token)


def _warn_if_flat(n: int, elements: int, itemsize: int, nbytes: int, name: str) -> None:
    """Warn if compression saves no bytes between nodes; ``nbytes`` is a part's size.

    An all-to-all sends one part to each device of other nodes. A ring enters and leaves
    each node once, and its devices share that traffic.
    """
    nodes = len(set(_NODES.get()))
    if elements < _MIN_SIZE_TO_WARN or nodes < 2 or len(_NODES.get()) != n or n % nodes:
        return
    local = n // nodes
    flat = ((n - local) + (n - 1) / local) * nbytes / elements
    ring = 2 * (n - 1) / n * itemsize / local
    hierarchical = 2 * (nodes - 1) * nbytes / elements
    if flat >= ring:
        _once.warn(
            f"c_lp_s: the axis spans {nodes} nodes of {local} devices. On this axis a "
            f"flat exchange of {name} sends {flat:.2f} bytes per element through each "
            f"device's network card, no less than a ring all-reduce, {ring:.2f}. An "
            f"exchange only between nodes would send {hierarchical:.2f}: use "
            f"Workers.devices(({nodes}, {local})) and axis_name=('node', 'local')."
        )


_once = warning.Once()
