"""Compressors of buckets that begin a new block with each array.

The vector of a bucket stays as it is, so any exchange and any stored memory can use
them. They cut it into *pieces* at the ends of arrays, and encode these in bundles.
"""

import dataclasses
import functools
import itertools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal.replication import AxisName, axis_names, axis_size
from bagua_jax.buckets import Layout
from bagua_jax.compressors import Compressor, Payload
from bagua_jax.compressors._form import Form, Messages
from bagua_jax.compressors.base import form_of, stateless
from bagua_jax.primitives import _bundles


def own_blocks(
    compressor: Compressor,
    plan: Layout,
    *,
    axis_name: AxisName = (),
    in_parts: bool = False,
) -> list[tuple[Compressor]]:
    """Return a compressor for each bucket, in which no block holds two arrays.

    Use it if the error of a message is never sent later. A small array would otherwise
    be rounded to zero next to a large one. Only a compressor with ``facts.block``, such
    as ``blockwise``, is changed.

    Args:
        compressor: stateless.
        plan: the bucket layout.
        axis_name: needed in a hierarchy, whose devices each compress a shard.
        in_parts: whether the vector is compressed in one part for each worker, as by
            :func:`c_lp_s` and :func:`ring_mean`.

    Returns:
        The ``extras`` of ``plan.map``, whose function then gets its bucket's
        compressor after the vectors.

    Communication:
        None. A payload grows by at most one block's scales for each array.

    Raises:
        ValueError: when compressing a vector of another length than these arguments
            describe.

    Example:
        >>> from bagua_jax import buckets, compressors
        >>> tree = jnp.array([0.0, 300.0]), jnp.linspace(0, 0.003, 4)
        >>> plan, codec = buckets.plan(tree), compressors.blockwise(2)
        >>> def rounded(x, codec):
        ...     return (codec.decompress(codec.compress(None, x, ())[0], x),)
        >>> for extras in ([(codec,)], own_blocks(codec, plan)):
        ...     print(plan.map(rounded, tree, extras=extras)[0][1].round(6))
        [0. 0. 0. 0.]
        [0.    0.001 0.002 0.003]
    """
    block = compressor.facts.block
    if block is None:
        return [(static(compressor),)] * len(plan.buckets)
    axes = axis_names(axis_name)
    counts = [axis_size(axes[1:]), axis_size(axes[:1]) if in_parts else 1]

    @functools.cache  # buckets that share a compressor can share a batch
    def for_pieces(lengths):
        return static(in_pieces(compressor, lengths) if lengths else compressor)

    sizes = ([plan.leaves[i].size for i in bucket] for bucket in plan.buckets)
    return [(for_pieces(_lengths(each, counts, block)),) for each in sizes]


def static(compressor: Compressor) -> Compressor:
    """Let a compressor be one of the ``extras``, even if it cannot be hashed."""
    return _Static(*compressor)


@jax.tree_util.register_static
class _Static(Compressor):
    __slots__ = ()
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other


def _lengths(
    sizes: Sequence[int], counts: Sequence[int], block: int
) -> tuple[int, ...]:
    """Return the lengths of a vector's pieces; none if no block holds two arrays.

    Each of ``counts`` divides the vector into so many rows. All rows run one program,
    so each is cut wherever an array ends in any of them.

    >>> _lengths([4, 3, 5], [1], 4), _lengths([4, 8, 5], [1], 4)
    ((7, 5), ())
    >>> _lengths([7, 5], [2], 4)
    (1, 5)
    """
    length = sum(sizes)
    ends = {end for end in itertools.accumulate(sizes) if end < length}
    for count in counts:
        length = -(-length // count)
        ends = {end % length for end in ends}
    starts = [0]
    for end in sorted(ends):
        if (end - starts[-1]) % block:
            starts.append(end)
    if len(starts) == 1:
        return ()
    return tuple(end - start for start, end in itertools.pairwise([*starts, length]))


def in_pieces(compressor: Compressor, lengths: tuple[int, ...]) -> Compressor:
    """Return the compressor of a vector whose pieces are each coded as if alone."""
    pieces = [jax.ShapeDtypeStruct((length,), jnp.float32) for length in lengths]
    bundles = _bundles.plan(compressor, pieces, has_one_key=True)
    form = _Pieces(lengths, bundles)

    def payload_bytes(like):
        return sum(
            bundle.compressor.facts.payload_bytes(pieces[i].update(dtype=like.dtype))
            for bundle in bundles
            for i in bundle.members
        )

    facts = compressor.facts._replace(payload_bytes=payload_bytes, block=None)
    return Compressor(stateless, form.compress, form.decompress, facts, form=form)


@dataclasses.dataclass(frozen=True, eq=False)
class _Pieces(Form):
    """The form of a payload that lists the payloads of some bundles."""

    lengths: tuple[int, ...]
    bundles: list[_bundles.Bundle]

    def compress(self, key: Any, x: jax.Array, state: Any) -> tuple[Payload, Any]:
        if len(x) != sum(self.lengths):
            raise ValueError(
                f"own_blocks: this compressor is for {sum(self.lengths)} elements, and "
                f"got {len(x)}. Pass axis_name=, and in_parts=True only for c_lp_s and "
                "ring_mean."
            )
        rows = _bundles.join(self.bundles, lax.split(x, self.lengths))
        pairs = zip(self.bundles, rows, strict=True)
        return [b.compressor.compress(key, row, ())[0] for b, row in pairs], state

    def decompress(self, payload: Payload, like: Any) -> jax.Array:
        rows = [
            bundle.compressor.decompress(own, bundle.row(like.dtype))
            for bundle, own in zip(self.bundles, payload, strict=True)
        ]
        return self._joined(rows)

    def mean_of_messages(
        self, messages: Messages, like: Any, weights: ArrayLike
    ) -> jax.Array:
        def mean(k, bundle):
            own = messages._replace(
                unpack_one=lambda *args: messages.unpack_one(*args)[k],
                unpack_rows=lambda rows: messages.unpack_rows(rows)[k],
            )
            form = form_of(bundle.compressor)
            return form.mean_of_messages(own, bundle.row(like.dtype), weights)

        return self._joined([mean(*pair) for pair in enumerate(self.bundles)])

    def _joined(self, rows: Sequence[jax.Array]) -> jax.Array:
        return lax.concatenate(_bundles.split(self.bundles, rows), 0)
