"""Compressed scatters and gathers of arrays that are sharded over the workers.

A *block* is an array [a_1, ..., a_k, R]: one dimension for each axis of the workers
that shards it (its *owners*), and a vector. Messages over the axes ``far`` are
compressed. Those over ``near``, inside a node, are exact. A list of blocks shares one
message per hop (:mod:`._owners`), and few encoders (:mod:`._bundles`).
"""

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal import complex_pairs
from bagua_jax._internal.replication import axis_size
from bagua_jax._internal.workarounds import ties
from bagua_jax._internal.workarounds.tracing import inline
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.base import form_of
from bagua_jax.primitives import _bundles, _owners, _two_workers, collectives
from bagua_jax.primitives._bundles import Bundle
from bagua_jax.primitives._owners import Parts
from bagua_jax.primitives.payloads import narrow, wide_dtype
from bagua_jax.primitives.shards import pad

_Axes = tuple[str, ...]
# Joining tables may copy them, so those with more elements keep their own encoders.
# A CPU always copies them; with a limit of 2**20, its step takes up to 5 % longer.
_MAX_JOINED = 2**24
_MAX_JOINED_ON_CPU = 2**18


def scatter_sum(
    blocks: Sequence[jax.Array],
    owners: Sequence[_Axes],
    compressor: Compressor,
    far: _Axes,
    near: _Axes,
    gates: Sequence[jax.Array],
) -> list[jax.Array]:
    """Sum blocks over the workers; each worker gets the vector that it owns.

    Args:
        blocks: this worker's terms.
        owners: the axes that shard each block, in the order of ``far + near``.
        compressor: a stateless compressor.
        far: axes of the workers, each longer than 1.
        near: at most one more such axis.
        gates: two tokens. The codes of each far hop are decoded only after its token.

    Returns:
        A vector [R] for each block, in float32 or wider.

    Communication:
        A reduce-scatter over ``near``, and an all-to-all of codes over ``far``. The
        sums of blocks that some axes do not shard are then gathered over these axes, as
        in :func:`gather`. If ``far`` has two workers and shards no block, one
        all-gather of the codes has the bytes of both hops. Each worker then rounds the
        sums as their owners would, so the numbers are the same.
    """
    if any(map(complex_pairs.is_complex, blocks)):
        sums = scatter_sum(_real(blocks), owners, compressor, far, near, gates)
        return _like(sums, blocks)
    axes = (*far, *near)
    others = [tuple(a for a in axes if a not in own) for own in owners]
    tables = []
    for block, own, other in zip(blocks, owners, others, strict=True):
        length = -(-block.shape[-1] // axis_size(other)) * axis_size(other)
        padded = functools.partial(pad, length=length, padding=compressor.facts.padding)
        table = jax.vmap(padded)(block.reshape(-1, block.shape[-1]))
        table = table.reshape(*map(axis_size, (*own, *other)), -1)
        table = table.transpose(*map((*own, *other).index, axes), len(axes))
        tables.append(table.reshape(axis_size(far), axis_size(near), -1))
    if near:
        options = {"scatter_dimension": 1, "tiled": True}
        tables = _exact_hop(
            lambda x: collectives.scatter_sum(x, near, **options), tables
        )
    tables = [table[:, 0] for table in tables]
    add_up = functools.partial(_sum_far, far=far, gates=gates)
    sums = _in_bundles(add_up, tables, others, compressor)
    return [
        x.reshape(-1)[: block.shape[-1]].astype(wide_dtype(x))
        for x, block in zip(_gather_near(sums, others, far), blocks, strict=True)
    ]


def gather(
    vectors: Sequence[jax.Array],
    owners: Sequence[_Axes],
    compressor: Compressor,
    far: _Axes,
    dtypes: Sequence[Any],
    gate: jax.Array,
) -> list[jax.Array]:
    """Gather the vectors of their owners. All get the same values, the owner included.

    Args:
        vectors: this worker's vectors [R].
        owners: for each vector the axes to gather over, those of ``far`` first.
        compressor: a stateless compressor.
        far: the axes over which messages are compressed.
        dtypes: the dtype of each result.
        gate: a token; the codes are decoded only after it.

    Returns:
        A block for each vector.

    Communication:
        An all-gather of codes over ``far``, and an exact one over the other axis.
    """
    if any(map(complex_pairs.is_complex, vectors)):
        real = [jnp.finfo(dtype).dtype for dtype in dtypes]
        return _like(
            gather(_real(vectors), owners, compressor, far, real, gate), vectors
        )
    rows = [narrow(x, dtype)[None] for x, dtype in zip(vectors, dtypes, strict=True)]
    collect = functools.partial(_gather_far, far=far, gate=gate)
    return _gather_near(_in_bundles(collect, rows, owners, compressor), owners, far)


def _in_bundles(
    send: Callable[[list[jax.Array], list[Bundle], list[_Axes]], list[jax.Array]],
    tables: list[jax.Array],
    axes: Sequence[_Axes],
    compressor: Compressor,
) -> list[jax.Array]:
    """Join tables that have the same axes, send them, and split what arrives."""

    def plan(most):
        kinds = [i if x.size > most else axes[i] for i, x in enumerate(tables)]
        return _bundles.plan(compressor, tables, kinds)

    def run(bundles):
        their_axes = [axes[bundle.members[0]] for bundle in bundles]
        arrived = send(_bundles.join(bundles, tables), bundles, their_axes)
        return _bundles.split(bundles, arrived)

    on_cpu = plan(_MAX_JOINED_ON_CPU)
    elsewhere = plan(_MAX_JOINED)
    if on_cpu == elsewhere:
        return run(on_cpu)
    return lax.platform_dependent(
        cpu=lambda: run(on_cpu), default=lambda: run(elsewhere)
    )


def _sum_far(
    tables: list[jax.Array],
    bundles: Sequence[Bundle],
    others: Sequence[_Axes],
    far: _Axes,
    gates: Sequence[jax.Array],
) -> list[jax.Array]:
    """Sum row k on worker k of ``far``; gather the sums over the far ``others``."""
    dtypes = [
        x.dtype if other else wide_dtype(x)
        for x, other in zip(tables, others, strict=True)
    ]
    salt = lax.axis_index(far) if far else 0
    if axis_size(far) == 2 and all(far[0] in other for other in others):
        both = _compressed_hop(
            _collect(far), tables, bundles, gates[0], salt, _add_pairs
        )
        rows = map(_rounded, map(narrow, both, dtypes), bundles)
        return list(map(narrow, rows, dtypes))
    if far:
        swap = functools.partial(_all_to_all, axis=far[0] if len(far) == 1 else far)
        sums = _compressed_hop(swap, tables, bundles, gates[0], salt, _add)
    else:
        sums = [x[0].astype(wide_dtype(x)) for x in tables]
    rows = [narrow(x, dtype)[None] for x, dtype in zip(sums, dtypes, strict=True)]
    return _gather_far(rows, bundles, others, far, gates[1])


@functools.partial(inline, static_argnums=(1,))
def _rounded(table: jax.Array, bundle: Bundle) -> jax.Array:
    """Return the rows that would arrive if a table were sent."""

    def by_codes(table):
        return _compressed_hop(lambda x: x, [table], [bundle], jnp.zeros([]))[0]

    return form_of(bundle.compressor).round_trip(table, by_codes)


def _gather_far(
    rows: list[jax.Array],
    bundles: Sequence[Bundle],
    owners: Sequence[_Axes],
    far: _Axes,
    gate: jax.Array,
) -> list[jax.Array]:
    """Gather the row [1, width] of each bundle from its owners along ``far``."""
    rows = list(rows)
    keys = [tuple(a for a in own if a in far) for own in owners]
    for axes, at in _groups(keys).items():
        if axes:
            arrived = _compressed_hop(
                _collect(axes), [rows[i] for i in at], [bundles[i] for i in at], gate
            )
            for i, x in zip(at, arrived, strict=True):
                rows[i] = narrow(x, rows[i].dtype)
    return rows


def _real(arrays: Sequence[jax.Array]) -> list[jax.Array]:
    """Turn each complex array [..., R] into a real one [..., 2 R]."""
    return [complex_pairs.split(x).reshape(*x.shape[:-1], -1) for x in arrays]


def _like(arrays: Sequence[jax.Array], likes: Sequence[jax.Array]) -> list[jax.Array]:
    """Undo :func:`_real`."""
    return [
        complex_pairs.join(x.reshape(*x.shape[:-1], -1, 2), like)
        if complex_pairs.is_complex(like)
        else x
        for x, like in zip(arrays, likes, strict=True)
    ]


def _collect(axes: _Axes) -> Callable[[jax.Array], jax.Array]:
    usual = functools.partial(lax.all_gather, axis_name=axes, tiled=True)
    return lambda x: _two_workers.all_gather(usual, x, axes)(x)


def _gather_near(
    rows: list[jax.Array], owners: Sequence[_Axes], far: _Axes
) -> list[jax.Array]:
    """Complete a gather; each matrix has the vectors of its owners along ``far``."""
    keys = [tuple(a for a in own if a not in far) for own in owners]
    for axes, at in _groups(keys).items():
        if axes:
            collect = functools.partial(lax.all_gather, axis_name=axes, axis=1)
            for i, x in zip(
                at, _exact_hop(collect, [rows[i] for i in at]), strict=True
            ):
                rows[i] = x
    pairs = zip(rows, owners, strict=True)
    return [x.reshape(*map(axis_size, own), x.shape[-1]) for x, own in pairs]


def _all_to_all(message: jax.Array, axis: Any) -> jax.Array:
    if isinstance(axis, str):
        return collectives.all_to_all(message, axis)
    return lax.all_to_all(message, axis, 0, 0, tiled=True)


def _groups(keys: Sequence[Hashable]) -> dict[Any, list[int]]:
    found: dict[Any, list[int]] = {}
    for i, key in enumerate(keys):
        found.setdefault(key, []).append(i)
    return found


def _exact_hop(
    collective: Callable[[jax.Array], jax.Array], arrays: list[jax.Array]
) -> list[jax.Array]:
    """Send arrays; those that differ only in their last axis share a message."""
    arrays = list(arrays)
    for at in _groups([(x.dtype, x.shape[:-1]) for x in arrays]).values():
        message = collective(jnp.concatenate([arrays[i] for i in at], -1))
        ends = np.cumsum([arrays[i].shape[-1] for i in at])[:-1]
        for i, x in zip(at, jnp.split(message, ends, -1), strict=True):
            arrays[i] = x
    return arrays


_decode = inline(_owners.decode, static_argnums=(0,))


@functools.partial(inline, static_argnums=(0,))
def _add(parts: Parts, payloads: Any) -> jax.Array:
    return form_of(parts.compressor).total(payloads, parts.like)


@functools.partial(inline, static_argnums=(0,))
def _add_pairs(parts: Parts, payloads: Any) -> jax.Array:
    """Add the two rows of one worker to those of the other: [4, ...] -> [2, length]."""
    pairs = jax.tree.map(lambda x: x.reshape(2, 2, *x.shape[1:]), payloads)
    return jax.vmap(functools.partial(_add, parts), 1)(pairs)


def _compressed_hop(
    collective: Callable[[jax.Array], jax.Array],
    tables: list[jax.Array],
    bundles: Sequence[Bundle],
    gate: jax.Array,
    salt: Any = 0,
    read: _owners.Read = _decode,
) -> list[jax.Array]:
    """Encode each row of some matrices, send all as one message, and read them."""
    pairs = zip(bundles, tables, strict=True)
    vectors = [bundle.parts(table.dtype) for bundle, table in pairs]
    payloads = [_encode(*pair, salt) for pair in zip(vectors, tables, strict=True)]
    return _owners.hop(
        vectors, payloads, lambda x: ties.held(gate, collective(x)), read
    )


@functools.partial(inline, static_argnums=(0,))
def _encode(parts: Parts, table: jax.Array, salt: Any) -> Any:
    """Encode each row, with random rounding that is seeded by the row's own bits.

    A backward pass has no key. And equal rows get equal codes, so the backward pass
    sees the weights of the forward pass.
    """

    def encode(row):
        row = row.astype(parts.sent_dtype)
        bits = lax.bitcast_convert_type(row.astype(jnp.float32), jnp.uint32)
        seed = jnp.stack([bits.sum(dtype=jnp.uint32), jnp.uint32(salt)])
        key = jax.random.wrap_key_data(seed, impl="threefry2x32")
        return parts.compressor.compress(jax.random.fold_in(key, 0), row, ())[0]

    return jax.vmap(encode)(table)
