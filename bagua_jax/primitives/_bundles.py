"""Encode many arrays with one call of a compressor, each in its own blocks.

A *table* [..., length] has an array's parts as rows. A *bundle* puts tables side by
side, and fills each row up to whole blocks with copies of its last element. In the form
``Blocks``, a block's codes depend on that block alone. So each array gets the codes
that it would get by itself, and a program has one encoder instead of one per array. The
codes of the filling are not sent.
"""

import dataclasses
import functools
import itertools
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import DTypeLike

from bagua_jax._internal.precision import wide_dtype
from bagua_jax._internal.workarounds.fusion import slices, stored
from bagua_jax.compressors import Blocks, Compressor, identity, packing
from bagua_jax.compressors.base import form_of
from bagua_jax.compressors.numerics import hashed
from bagua_jax.primitives._owners import Parts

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
        is_exact: whether rows are sent as they are, in their own dtype.
    """

    members: tuple[int, ...]
    lengths: tuple[int, ...]
    block: int
    compressor: Compressor
    is_exact: bool = False

    def row(self, dtype: DTypeLike) -> jax.ShapeDtypeStruct:
        """Return the type of a row of the joined table."""
        width = sum(_filled(length, self.block) for length in self.lengths)
        return jax.ShapeDtypeStruct((width,), dtype)

    def parts(self, dtype: DTypeLike) -> Parts:
        """Describe the rows of a joined table of this dtype, for a hop."""
        sent_as = dtype if self.is_exact else None
        return Parts(self.compressor, self.row(wide_dtype(dtype)), sent_as=sent_as)

    def join(self, tables: Sequence[jax.Array]) -> jax.Array:
        """Put the members' tables side by side."""
        pieces = [piece for x in tables for piece in _with_filling(x, self.block)]
        return lax.concatenate(pieces, pieces[0].ndim - 1)

    def split(self, table: jax.Array) -> list[jax.Array]:
        """Invert :meth:`join`."""
        if self.lengths == table.shape[-1:]:
            return [table]
        widths = [_filled(length, self.block) for length in self.lengths]
        starts = itertools.accumulate(widths[:-1], initial=0)
        return slices(table, [*starts], self.lengths)


def plan(
    compressor: Compressor,
    tables: Sequence[_Table],
    kinds: Sequence[Hashable] = (),
    *,
    has_one_key: bool = False,
) -> list[Bundle]:
    """Assign tables to bundles.

    Args:
        compressor: stateless. Without the form ``Blocks``, each table is a bundle.
        tables: the tables, or their types.
        kinds: a label for each. A bundle's tables have one label and one dtype.
        has_one_key: whether all bundles get the same key. A table then draws from that
            key and its place, in whichever bundle it is. Otherwise tables that are
            rounded at random share no bundle.
    """
    form = form_of(compressor).blocks
    if form is not None and form.is_random and not has_one_key:
        form = None
    groups: dict[tuple[bool, Hashable], list[int]] = {}
    for i, table in enumerate(tables):
        label = i if form is None else (kinds and kinds[i], table.dtype)
        groups.setdefault((is_exact(compressor, table), label), []).append(i)

    def bundle(members, block, codec, **options):
        lengths = tuple(tables[i].shape[-1] for i in members)
        return Bundle(tuple(members), lengths, block, codec, **options)

    def in_blocks(form, members, block):
        if len(members) == 1 and not form.is_random:
            return bundle(members, 1, compressor)
        lengths = tuple(tables[i].shape[-1] for i in members)
        shared = _shared(form, block, lengths, members if form.is_random else ())
        functions = {"compress": shared.compress, "decompress": shared.decompress}
        return bundle(members, block, compressor._replace(form=shared, **functions))

    bundles = []
    for (stays_exact, _), group in groups.items():
        if stays_exact:
            bundles.append(bundle(group, 1, EXACT, is_exact=True))
        elif form is None:
            alone = _numbered(compressor, *group) if has_one_key else compressor
            bundles.append(bundle(group, 1, alone))
        else:
            similar = _of_similar_lengths(tables, group, form)
            bundles += [in_blocks(form, *each) for each in similar]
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


def _numbered(compressor: Compressor, place: int) -> Compressor:
    """Let a compressor draw from its key and the place of its table."""

    def compress(key, x, state):
        own = None if key is None else jax.random.fold_in(key, place)
        return compressor.compress(own, x, state)

    return compressor._replace(compress=compress)


def _of_similar_lengths(
    tables: Sequence[_Table], group: Sequence[int], form: Blocks
) -> Iterator[tuple[tuple[int, ...], int]]:
    """Divide tables so that filling stays cheap; yield members and their block."""
    waiting = sorted(group, key=lambda i: -tables[i].shape[-1])
    while waiting:
        block = form._width(tables[waiting[0]].shape[-1])
        members = []
        allowed = _FREE_FILLING
        for i in waiting:
            length = tables[i].shape[-1]
            filling = tables[i].size // length * (-length % block)
            allowed += tables[i].size - filling
            if allowed < 0 and members:
                break
            members.append(i)
        yield tuple(members), block
        waiting = waiting[len(members) :]


@functools.lru_cache(256)  # equal layers then share their traced encoders
def _shared(
    form: Blocks, block: int, lengths: tuple[int, ...], places: tuple[int, ...]
) -> Blocks:
    fields = vars(dataclasses.replace(form, size=block))
    return _Shared(**fields, lengths=lengths, places=places)


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class _Shared(Blocks):
    """The form of a joined row. It has the draws and the bytes of the separate rows."""

    lengths: tuple[int, ...]
    places: tuple[int, ...]

    def _cut(self, x: jax.Array, mode: Any) -> jax.Array:
        return x.reshape(-1, self.size)

    def _noise(self, key: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        def seed_of(place):
            return jax.random.bits(jax.random.fold_in(key, place), (2,), jnp.uint32)

        def of_blocks(seed, length):  # `hashed` adds an element's index to seed[0]
            starts = jnp.arange(0, length, self.size, dtype=jnp.uint32)
            return seed[:, None] + jnp.stack([starts, jnp.zeros_like(starts)])

        seeds = jax.vmap(seed_of)(jnp.array(self.places, jnp.uint32))
        seeds = jnp.concatenate(list(map(of_blocks, seeds, self.lengths)), 1)
        seeds = stored(seeds, on="cpu", is_private=True)  # or it is not vectorized
        return hashed(seeds[..., None], lax.broadcasted_iota(jnp.uint32, shape, 1))

    def _packed(self, codes: jax.Array) -> jax.Array:
        runs = _runs(self.lengths, self.size)
        sizes = [count * _filled(length, self.size) for count, length in runs]
        sent = [
            piece.reshape(count, -1)[:, :length].reshape(-1)
            for piece, (count, length) in zip(
                lax.split(codes, sizes), runs, strict=True
            )
        ]
        packed = super()._packed(lax.concatenate(sent, 0))
        nbytes = sum(packing.packed_bytes(self.levels, n) for n in self.lengths)
        return jnp.pad(packed, (0, nbytes - packed.size))

    def _unpacked(self, packed: jax.Array, count: int) -> tuple[jax.Array, int]:
        runs = _runs(self.lengths, self.size)
        sent = packing.unpack(packed, self.levels, sum(self.lengths))
        pieces = lax.split(sent, [count * length for count, length in runs])
        blocks = [
            lax.concatenate(_with_filling(piece.reshape(run), self.size), 1).reshape(-1)
            for piece, run in zip(pieces, runs, strict=True)
        ]
        return lax.concatenate(blocks, 0).reshape(-1, self.size), sent.size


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
