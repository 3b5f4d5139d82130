"""Move arrays between devices as payloads, and their gradients back."""

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal import mesh_axes
from bagua_jax._internal.replication import axis_size, inside_shard_map, worker_key
from bagua_jax.compressors import Compressor
from bagua_jax.compressors._sending import as_sent
from bagua_jax.primitives import collectives
from bagua_jax.primitives.payloads import as_row, pack, row_of, unpack

Compressors = tuple[Compressor | None, Compressor | None]
Keys = tuple[jax.Array | None, jax.Array | None]


class Move(NamedTuple):
    """A linear collective that keeps an array's shape and its leading axis.

    Attributes:
        send: runs it on an array of any dtype.
        has_arrived: returns whether this device receives; ``None`` if all do.
    """

    send: Callable[[jax.Array], jax.Array]
    has_arrived: Callable[[], jax.Array] | None = None


_STAY = Move(lambda x: x)


def permute(axes: tuple[str, ...], pairs: Sequence[tuple[int, int]]) -> Move:
    """Return the move along pairs (source, target)."""
    n, targets = axis_size(axes), [target for _, target in pairs]
    if len(pairs) == n and all(source == target for source, target in pairs):
        return _STAY
    axis, *others = axes
    if others or not pairs:

        def send(x):
            return lax.ppermute(x, axes, pairs) if pairs else jnp.zeros_like(x)

        # JAX need not number the devices of several axes as `axis_index` does.
        return Move(send, None if len(pairs) == n else lambda: send(jnp.uint8(1)) > 0)

    def has_arrived():
        return jnp.asarray(np.isin(range(n), targets))[lax.axis_index(axis)]

    send = functools.partial(collectives.permute, axis=axis, pairs=tuple(pairs))
    return Move(send, None if len(pairs) == n else has_arrived)


def swap(axes: tuple[str, ...], groups: Sequence[Sequence[int]] | None) -> Move:
    """Return the move that sends part k of the leading axis to device k of a group."""
    if len(axes) == 1 and groups is None:
        return Move(functools.partial(collectives.all_to_all, axis=axes[0]))
    return Move(
        lambda x: lax.all_to_all(x, axes, 0, 0, axis_index_groups=groups, tiled=True)
    )


def compressed(
    x: jax.Array,
    axes: tuple[str, ...],
    moves: tuple[Move, Move],
    compressors: Compressors,
    keys: Keys,
) -> jax.Array:
    """Move x [parts, ..., d], with each vector of d elements compressed by itself.

    The derivative ignores the rounding. Each pair has the way there, and the way back
    for the gradient. A compressor of ``None`` sends the array as it is.
    """
    if all(map(inside_shard_map, axes)):
        return _send(moves, compressors, x, keys)
    # JAX may run a custom derivative after vmap has forgotten its axis. Nothing travels
    # under vmap, so round before and after a plain move, which gives the same numbers.
    x = _send((_STAY, _STAY), (compressors[0], None), x, keys)
    return _send((_STAY, _STAY), (None, compressors[1]), moves[0].send(x), keys)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1))
def _send(
    moves: tuple[Move, Move], compressors: Compressors, x: jax.Array, keys: Keys
) -> jax.Array:
    move, compressor, key = moves[0], compressors[0], keys[0]
    if compressor is None:
        return move.send(x)

    def send(shard, dividing, key):
        own = key if key is None or not dividing else worker_key(key, dividing)
        return _send_payloads(move, compressor, shard, own)

    return mesh_axes.on_each_shard(send, x, key)


def _send_payloads(
    move: Move, compressor: Compressor, x: jax.Array, key: jax.Array | None
) -> jax.Array:
    like = jax.ShapeDtypeStruct(x.shape[-1:], x.dtype)

    def compress(key, row):
        return as_sent(compressor, key, row)[0]

    one = jax.eval_shape(compress, key, like)

    def encode(key, row):
        return pack(as_row(compress(key, row)))[0]

    def decode(message):
        return compressor.decompress(row_of(unpack(message[None], one)), like)

    for _ in x.shape[:-1]:  # if these axes were merged, XLA would gather their shards
        encode, decode = jax.vmap(encode), jax.vmap(decode)
    keys = None if key is None else jax.random.split(key, x.shape[:-1])
    x = decode(move.send(encode(keys, x)))
    # A payload of zeros need not decode to zeros.
    return jnp.where(move.has_arrived(), x, 0) if move.has_arrived else x


def _forward(moves, compressors, x, keys):
    return _send(moves, compressors, x, keys), keys


def _backward(moves, compressors, keys, gradient):
    return _send(moves[::-1], compressors[::-1], gradient, keys[::-1]), None


_send.defvjp(_forward, _backward)
