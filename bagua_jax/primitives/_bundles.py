"""Encode many arrays with one call of a compressor, each in its own blocks.

A *table* [..., length] has an array's parts as rows. A *bundle* puts tables side by
side, and fills each row up to whole blocks with copies of its last element. With
``blockwise`` and nearest rounding, a block's codes depend on that block alone. So each
array gets the codes that it would get by itself, and a program has one encoder instead
of one per array. The codes of the filling are not sent.
"""

import dataclasses
import functools
import itertools
from collections.abc import Hashable, Iterator, Sequence

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal.precision import wide_dtype
from bagua_jax._internal.workarounds.fusion import slices, stored
from bagua_jax.compressors import Compressor, identity, packing
from bagua_jax.compressors._decoders import InBlocks
from bagua_jax.compressors.blockwise import BlockwisePayload, _Quantizer
from bagua_jax.compressors.numerics import joined

EXACT = identity()
"""The compressor of rows whose codes would be no shorter than they are."""

_Table = jax.Array | jax.ShapeDtypeStruct
_FREE_FILLING = 2**16  # elements; they take less time than another encoder's kernels


@dataclasses.dataclass(frozen=True)
class Bundle:
    """Tables that are encoded together; static.

    Attributes:
        members: their places in the list of all tables.
        lengths: the length of a row of each.
        block: each row is filled up to a multiple of this.
        compressor: encodes a row of the joined table.
        quantizer: gives the same codes for the table's blocks, if all are whole.
    """

    members: tuple[int, ...]
    lengths: tuple[int, ...]
    block: int
    compressor: Compressor
    quantizer: _Quantizer | None = None

    def join(self, tables: Sequence[jax.Array]) -> jax.Array:
        """Put the members' tables side by side."""
        pieces = [piece for x in tables for piece in _with_filling(x, self.block)]
        return lax.concatenate(pieces, pieces[0].ndim - 1)

    def split(self, table: jax.Array) -> list[jax.Array]:
        """Invert :meth:`join`."""
        if len(self.members) == 1:
            return [table]
        widths = [_filled(length, self.block) for length in self.lengths]
        starts = itertools.accumulate(widths[:-1], initial=0)
        return slices(table, [*starts], self.lengths)


def plan(
    compressor: Compressor, tables: Sequence[_Table], kinds: Sequence[Hashable] = ()
) -> list[Bundle]:
    """Assign tables to bundles.

    Args:
        compressor: stateless. If its blocks depend on each other, or if that is not
            known, each table is its own bundle.
        tables: the tables, or their types.
        kinds: a label for each. A bundle's tables have one label and one dtype.
    """
    quantizer = quantizer_of(compressor)
    groups: dict[tuple[bool, Hashable], list[int]] = {}
    for i, table in enumerate(tables):
        label = (kinds and kinds[i], table.dtype) if quantizer else i
        groups.setdefault((is_exact(compressor, table), label), []).append(i)
    bundles = []
    for (stays_exact, _), group in groups.items():
        if stays_exact or not quantizer:
            lengths = tuple(tables[i].shape[-1] for i in group)
            codec = EXACT if stays_exact else compressor
            bundles.append(Bundle(tuple(group), lengths, 1, codec))
            continue
        for members, block in _of_similar_lengths(tables, group, quantizer.block):
            lengths = tuple(tables[i].shape[-1] for i in members)
            if len(members) > 1:
                codec = _without_filling(compressor, quantizer, lengths, block)
                bundles.append(Bundle(members, lengths, block, codec, quantizer))
            elif lengths[0] % block:
                bundles.append(Bundle(members, lengths, 1, compressor))
            else:
                bundles.append(Bundle(members, lengths, block, compressor, quantizer))
    return bundles


def join(bundles: Sequence[Bundle], tables: Sequence[jax.Array]) -> list[jax.Array]:
    """Return the joined table of each bundle."""
    return [bundle.join([tables[i] for i in bundle.members]) for bundle in bundles]


def split(bundles: Sequence[Bundle], tables: Sequence[jax.Array]) -> list[jax.Array]:
    """Invert :func:`join`."""
    by_place = {}
    for bundle, table in zip(bundles, tables, strict=True):
        by_place.update(zip(bundle.members, bundle.split(table), strict=True))
    return [by_place[i] for i in range(len(by_place))]


def is_exact(compressor: Compressor, table: _Table) -> bool:
    """Return whether rows are sent as they are, because their codes are as long."""
    row = jax.ShapeDtypeStruct(table.shape[-1:], wide_dtype(table.dtype))
    return compressor.facts.payload_bytes(row) >= row.size * table.dtype.itemsize


def quantizer_of(compressor: Compressor) -> _Quantizer | None:
    """Recognize ``blockwise`` with nearest rounding, unless a function was replaced."""
    quantizer = getattr(compressor.compress, "__self__", None)
    if not isinstance(quantizer, _Quantizer) or quantizer.stochastic:
        return None
    is_own = compressor.decompress == InBlocks(quantizer.blocks)
    return quantizer if is_own else None


def _of_similar_lengths(
    tables: Sequence[_Table], group: Sequence[int], block: int
) -> Iterator[tuple[tuple[int, ...], int]]:
    """Divide tables so that filling stays cheap; yield members and their block.

    A row below the compressor's block is one block in any block size that holds it.
    """
    waiting = sorted(group, key=lambda i: -tables[i].shape[-1])
    while waiting:
        block = min(block, tables[waiting[0]].shape[-1])
        members = []
        allowed = _FREE_FILLING
        for i in waiting:
            length = tables[i].shape[-1]
            filling = tables[i].size // length * (-length % block)
            allowed += tables[i].size - filling
            if allowed < 0:
                break
            members.append(i)
        yield tuple(members), block
        waiting = waiting[len(members) :]


@functools.lru_cache(256)  # equal layers then share their traced encoders
def _without_filling(
    compressor: Compressor, quantizer: _Quantizer, lengths: tuple[int, ...], block: int
) -> Compressor:
    """Make the compressor of a joined row. It sends the bytes of the separate rows."""
    alphabet = quantizer.max_code + 1
    nbytes = sum(packing.packed_bytes(alphabet, length) for length in lengths)
    runs = _runs(lengths, block)

    def compress(key, x, state):
        codes, ranges = quantizer.encode(key, x.astype(jnp.float32).reshape(-1, block))
        sizes = [count * _filled(length, block) for count, length in runs]
        pieces = lax.split(joined(codes, x.size), sizes)
        sent = [
            piece.reshape(count, -1)[:, :length].reshape(-1)
            for piece, (count, length) in zip(pieces, runs, strict=True)
        ]
        packed = packing.pack(lax.concatenate(sent, 0), alphabet)
        return BlockwisePayload(
            jnp.pad(packed, (0, nbytes - packed.size)), ranges
        ), state

    def decode(payload, like):
        sent = packing.unpack(payload.codes, alphabet, sum(lengths))
        pieces = lax.split(sent, [count * length for count, length in runs])
        blocks = [
            lax.concatenate(_with_filling(piece.reshape(run), block), 1).reshape(-1)
            for piece, run in zip(pieces, runs, strict=True)
        ]
        codes = lax.concatenate(blocks, 0).reshape(-1, block)
        if codes.size > sent.size:  # as in the quantizer's own ``blocks``
            codes = stored(codes, on="cpu", is_private=True)
        return quantizer.decode(codes, payload.ranges, like.dtype)

    return compressor._replace(compress=compress, decompress=InBlocks(decode))


def _runs(lengths: Sequence[int], block: int) -> list[tuple[int, int]]:
    """Describe neighbours that need the same filling as (count, length).

    >>> _runs([256, 128, 96, 96, 5], 128)
    [(3, 128), (2, 96), (1, 5)]
    """
    alike = itertools.groupby(lengths, lambda n: n if n % block else block)
    return [(sum(run) // length, length) for length, run in alike]


def _filled(length: int, block: int) -> int:
    return length + -length % block


def _with_filling(table: jax.Array, block: int) -> list[jax.Array]:
    """Return a table, and the columns that its last block lacks."""
    missing = -table.shape[-1] % block
    if not missing:
        return [table]
    return [table, jnp.broadcast_to(table[..., -1:], (*table.shape[:-1], missing))]
