"""The exchange through owners: worker k averages part k of a vector for all workers.

It has two *hops*. The first sends the payload of each part to its owner, who adds them
up. The second gathers the payloads of the owners' results. ``c_lp_s``, the means by
array and those of casts run both with :func:`through_owners`. A sharded gradient ends
at its owner, and a sharded weight begins there, so ``_sharded`` calls :func:`hop`.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import lax
from jax.typing import ArrayLike, DTypeLike

from bagua_jax._internal import warning
from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    axis_size,
    peer_axis,
    worker_key,
)
from bagua_jax._internal.workarounds.cut_marks import mark
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.compressors import Compressor, Payload
from bagua_jax.compressors.base import form_of
from bagua_jax.primitives._encoding import encoded
from bagua_jax.primitives.collectives import all_gather, all_to_all, all_weights
from bagua_jax.primitives.payloads import pack, row_of, unpack
from bagua_jax.primitives.shards import (
    put_part,
    restore_padding,
    take_part,
    zero_padding,
)


class Parts(NamedTuple):
    """How the parts of one vector are coded; static.

    Attributes:
        compressor: encodes each part.
        like: the shape of a part, and the dtype in which parts are added up.
        size: the elements of the vector, if its last parts hold padding.
        sent_as: the dtype that the compressor gets, if it is not that of ``like``.
    """

    compressor: Compressor
    like: jax.ShapeDtypeStruct
    size: int | None = None
    sent_as: DTypeLike | None = None

    @property
    def sent_dtype(self) -> DTypeLike:
        """The dtype that the compressor gets."""
        return self.like.dtype if self.sent_as is None else self.sent_as


Read = Callable[[Parts, Payload], Any]
"""Makes the result of a hop from the payloads [k, ...] that arrived."""


def encode(parts: Parts, rows: jax.Array, key: jax.Array | None) -> Payload:
    """Return the payloads [k, ...] of parts [k, length]; each gets its own key."""
    rows = rows.astype(parts.sent_dtype)
    keys = None if key is None else jax.random.split(key, len(rows))
    return jax.vmap(lambda key, row: encoded(parts.compressor, key, row)[0])(keys, rows)


def decode(parts: Parts, payloads: Payload) -> jax.Array:
    """Return the parts [k, length] of payloads [k, ...]."""
    return form_of(parts.compressor).decode(payloads, parts.like)


def keys_of_hops(key: jax.Array | None, axis: str) -> tuple[Any, Any]:
    """Derive this worker's key for each hop from a key that all workers share."""
    if key is None:
        return None, None
    to_owners, to_all = jax.random.split(worker_key(key, axis))
    return to_owners, to_all


def hop(
    vectors: Sequence[Parts],
    payloads: Sequence[Payload],
    collective: Callable[[jax.Array], jax.Array],
    read: Read,
) -> list[Any]:
    """Send the payloads [k, ...] of some vectors as one message, and read each."""
    like = jax.eval_shape(row_of, payloads)
    arrived = unpack(collective(pack(payloads)), like)
    return list(map(read, vectors, arrived))


def from_owners(message: jax.Array, axis_name: AxisName) -> jax.Array:
    """Gather the message [1, ...] of each owner; it stays compressed inside a node."""
    for axis in axis_names(axis_name):
        message = all_gather(message, axis, tiled=True)
    return message


def through_owners(
    vectors: Sequence[Parts],
    payloads: Sequence[Payload],
    errors: Sequence[jax.Array | None],
    *,
    exact: jax.ShapeDtypeStruct,
    axis_name: AxisName,
    key: jax.Array | None,
    weight: ArrayLike,
    read: Read = decode,
) -> tuple[list[Any], list[jax.Array | None]]:
    """Average some vectors over the workers, in two messages for all of them.

    Args:
        vectors: how each is coded.
        payloads: this worker's payloads [n, ...] of each.
        errors: the owner's error of each, as in ``Errors``; ``None`` for no feedback.
        exact: the vector that an exact mean would send, for a warning.
        axis_name: a name, or ``("node", "local")``: then the vectors are shards.
        key: this worker's key for the second hop.
        weight: this worker's weight in the mean.
        read: gets the payloads of the means of all parts, those of all shards too.

    Returns:
        The result of ``read`` for each vector, and the owner's new errors.
    """
    axis = peer_axis(axis_name)
    weights = all_weights(weight, axis)

    def to_owners(message):
        if len(axis_names(axis_name)) == 1:
            _warn_if_flat(message, exact, vectors[0].compressor.facts.name)
        return all_to_all(message, axis)

    def average(parts, payloads):
        return form_of(parts.compressor).mean(payloads, parts.like, weights)

    means = hop(vectors, payloads, to_owners, average)
    answer = functools.partial(_answer, axis=axis, key=key)
    answers = list(map(answer, vectors, means, errors))
    gather = functools.partial(from_owners, axis_name=axis_name)
    results = hop(vectors, [payload for payload, _ in answers], gather, read)
    return results, [error for _, error in answers]


def _answer(
    parts: Parts,
    mean: jax.Array,
    error: jax.Array | None,
    axis: str,
    key: jax.Array | None,
) -> tuple[Payload, jax.Array | None]:
    """Compress the mean of this owner's part; return [1, ...] and the new error."""
    n = axis_size(axis)
    index = lax.axis_index(axis)
    length = len(mean)
    total = n * length if parts.size is None else parts.size
    padding = parts.compressor.facts.padding
    is_part = error is not None and error.shape == (length,) != (total,)
    if error is not None:
        mean += error if is_part else take_part(error, index, length, n, padding)
    mean = mark(zero_padding(mean, index, n, total, padding))
    if error is None:  # with an error, its two stored forms would round differently
        mean = stored(mean, on="cpu", is_private=n > 1)
        return encode(parts, mean[None], key), None
    payload = encode(parts, mean[None], key)
    payload, unsent = form_of(parts.compressor).with_residuals(mean, payload)
    if is_part:
        return payload, restore_padding(unsent, index, n, total, padding)
    return payload, put_part(unsent, index, total, n)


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


def _warn_if_flat(message: jax.Array, exact: jax.ShapeDtypeStruct, name: str) -> None:
    """Warn if a message [n, ...] for the owners saves no bytes between nodes.

    An all-to-all sends one part to each device of other nodes. A ring enters and leaves
    each node once, and its devices share that traffic.
    """
    n = len(message)
    elements = exact.size
    nbytes = message.nbytes // n
    nodes = len(set(_NODES.get()))
    if elements < _MIN_SIZE_TO_WARN or nodes < 2 or len(_NODES.get()) != n or n % nodes:
        return
    local = n // nodes
    flat = ((n - local) + (n - 1) / local) * nbytes / elements
    ring = 2 * (n - 1) / n * exact.dtype.itemsize / local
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
