"""Sparsification by magnitude: top-k per vector or per block, or by a threshold."""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.arguments import (
    require_integer,
    require_positive,
    require_share,
)
from bagua_jax._internal.precision import wide, wide_dtype
from bagua_jax.compressors._sparse import Entries, require_indexable, scattered
from bagua_jax.compressors.base import Compressor, CompressorFacts
from bagua_jax.compressors.numerics import (
    as_rows,
    kept,
    row_shape,
)
from bagua_jax.compressors.packing import index_dtype, pack, packed_bytes, unpack
from bagua_jax.compressors.selection import largest_places

__all__ = [
    "SparsePayload",
    "block_topk",
    "largest_of_rows",
    "places_of_sparse",
    "rows_of_sparse",
    "threshold",
    "topk",
]


class SparsePayload(NamedTuple):
    """The payload of sparsifiers by magnitude: k elements of each row."""

    values: jax.Array  # [rows * k] float32 or wider
    indices: jax.Array  # [rows * k] uint8, uint16 or uint32, position in the row


def largest_of_rows(
    rows: jax.Array, k: int, maxima: jax.Array | None = None
) -> SparsePayload:
    """Select the k elements of largest magnitude in each row.

    Ties go to the lower index; a NaN counts as infinite. See
    :func:`~bagua_jax.compressors.selection.largest_places` for their order.

    Args:
        rows: [rows, width].
        k: 1 .. width.
        maxima: as for ``largest_places``.
    """
    indices = largest_places(rows, k, maxima)
    values = jnp.take_along_axis(rows, indices, axis=-1)
    narrow = indices.astype(index_dtype(rows.shape[1]))
    return SparsePayload(values.reshape(-1), narrow.reshape(-1))


def rows_of_sparse(payload: SparsePayload, rows: int, width: int) -> jax.Array:
    """Scatter the elements into [rows, width] of zeros."""
    places = places_of_sparse(payload, rows, width)
    return scattered(places, payload.values, rows * width).reshape(rows, width)


def places_of_sparse(payload: SparsePayload, rows: int, width: int) -> jax.Array:
    """Return the positions of the elements in the flattened rows: [rows * k]."""
    first = np.arange(rows, dtype=np.int32)[:, None] * width
    return (payload.indices.reshape(rows, -1).astype(jnp.int32) + first).reshape(-1)


def topk(ratio: float = 0.01) -> Compressor:
    r"""Keep the elements of largest magnitude.

    .. math:: C(x)_j = x_j \text{ for the } k = \lceil \rho d \rceil
              \text{ largest } |x_j|,\quad 0 \text{ otherwise}

    Args:
        ratio: rho, the kept fraction, in (0, 1]; at least one element is kept. Static.

    Returns:
        A biased, deterministic compressor. Payload: k values (float32) and k indices
        (uint8 for d <= 256, uint16 for d <= 65536, else uint32): 5, 6 or 8 bytes per
        element.

    Raises:
        ValueError: for a ratio outside (0, 1].

    Notes:
        delta = k/d, attained by elements of equal magnitude. Kept elements are exact. A
        NaN counts as the largest magnitude, so that it is always sent. Ties go to the
        lower index. ``block_topk`` has smaller indices.

    References:
        Stich et al., `Sparsified SGD with Memory`, 2018 (arXiv 1809.07599). delta: the
        k largest of d squares have at least k/d of their sum.

    Example:
        >>> import jax.numpy as jnp
        >>> c = topk(0.5)
        >>> x = jnp.array([3.0, -1.0, 0.5, -4.0])
        >>> payload, _ = c.compress(None, x, ())
        >>> payload.indices.tolist(), str(payload.indices.dtype)
        ([3, 0], 'uint8')
        >>> c.decompress(payload, x).tolist(), c.facts.payload_bytes(x)
        ([3.0, 0.0, 0.0, -4.0], 10)
    """
    require_share("topk", "ratio", ratio, "0.01 keeps one element of a hundred.")
    return _topk_compressor(f"topk({ratio})", ratio, None)


def block_topk(ratio: float = 0.01, block: int = 4096) -> Compressor:
    r"""Keep the elements of largest magnitude of each block.

    .. math:: C(x)_j = x_j \text{ for the } k = \lceil \rho b \rceil
              \text{ largest } |x_j| \text{ of its block},\quad 0 \text{ otherwise}

    Args:
        ratio: rho, the kept fraction, in (0, 1]; at least one element of each block is
            kept. Static.
        block: b, elements in a block; static. A shorter vector is one block; the last
            block of a longer one is padded with zeros, and sends as much as the others.

    Returns:
        A biased, deterministic compressor. Payload per block: k values (float32) and k
        indices in the block, of 8 bits for b <= 256, as many bits as b needs up to
        32768 (12 for 4096), and 16 or 32 above.

    Raises:
        ValueError: for an argument out of range.

    Notes:
        delta = k/min(d, b), attained by one block of elements of equal magnitude. A NaN
        is always sent.

    References:
        See ``topk``; its bound applies to each block.

    Example:
        >>> import jax.numpy as jnp
        >>> c = block_topk(0.5, block=2)
        >>> x = jnp.array([3.0, -1.0, 0.5, -4.0, 2.0])
        >>> payload, _ = c.compress(None, x, ())
        >>> payload.indices.tolist(), c.facts.payload_bytes(x)
        ([0, 1, 0], 15)
        >>> c.decompress(payload, x).tolist()
        [3.0, 0.0, 0.0, -4.0, 2.0]
    """
    require_share("block_topk", "ratio", ratio, "0.01 keeps one element of a hundred.")
    require_integer(
        "block_topk", "block", block, 1, 2**31 - 1, "Up to 256, an index is one byte."
    )
    return _topk_compressor(f"block_topk({ratio}, block={block})", ratio, block)


def _topk_compressor(name: str, ratio: float, block: int | None) -> Compressor:
    def shape(like) -> tuple[int, int, int]:
        count = math.prod(like.shape)
        rows, width = row_shape(count, block or count)
        return rows, width, kept(ratio, width)

    def is_packed(width) -> bool:
        return block is not None and 256 < width <= 2**15

    def compress(key, x, state):
        del key
        rows, width, k = shape(x)
        require_indexable(name, rows * width)
        payload = largest_of_rows(as_rows(wide(x), width), k)
        if is_packed(width):
            payload = payload._replace(indices=pack(payload.indices, width))
        return payload, state

    def entries(payload, like):
        rows, width, k = shape(like)
        if is_packed(width):
            indices = unpack(payload.indices, width, rows * k)
            payload = payload._replace(indices=indices)
        return places_of_sparse(payload, rows, width), payload.values

    def payload_bytes(like):
        rows, width, k = shape(like)
        values = wide_dtype(like).itemsize * rows * k
        if is_packed(width):
            return values + packed_bytes(width, rows * k)
        return values + index_dtype(width).itemsize * rows * k

    def delta(d: int) -> float:
        width = min(d, block or d)
        return kept(ratio, width) / width

    def attained(d: int) -> np.ndarray:
        return np.where(np.arange(d) < (block or d), 1.0, 0.0)

    facts = CompressorFacts(
        name=name,
        unbiased=False,
        delta=delta,
        payload_bytes=payload_bytes,
        source="derived; sharp",
        attained=attained,
    )
    return Entries(entries).compressor(compress, facts)


def threshold(value: float = 1e-3, capacity_ratio: float = 0.05) -> Compressor:
    r"""Keep the elements whose magnitude reaches a threshold, up to a fixed number.

    .. math:: C(x)_j = x_j \text{ if } |x_j| \ge \theta
              \text{ and } j \text{ is among the } K = \lceil \rho d \rceil
              \text{ largest},\quad 0 \text{ otherwise}

    A message always pays for its capacity of K elements. Shapes are static, so if fewer
    elements reach the threshold, zeros fill the message, and their bytes count too.
    Only a lower ``capacity_ratio`` saves bytes.

    Args:
        value: theta, positive and absolute: it does not scale with the vector. Static.
        capacity_ratio: rho, the largest fraction of elements to send, in (0, 1].
            Static.

    Returns:
        A biased, deterministic compressor. Payload: K values (float32) and K indices
        (uint8 for d <= 256, uint16 for d <= 65536, else uint32), K * 5, 6 or 8 bytes.

    Raises:
        ValueError: for an argument out of range.

    Notes:
        If more than K elements reach the threshold, the K largest are sent, and error
        feedback keeps the others. If none does, only zeros are sent: delta = 0, and it
        is not a contraction. If at most K elements reach it, the squared error is below
        d theta^2 for every x. A NaN is always sent.

    References:
        Threshold sparsification as in Strom, `Scalable Distributed DNN Training using
        Commodity GPU Cloud Computing`, 2015, which sends plus or minus theta instead.

    Example:
        >>> import jax.numpy as jnp
        >>> c = threshold(1.0, capacity_ratio=0.5)
        >>> x = jnp.array([3.0, -0.5, 0.5, 0.9])
        >>> payload, _ = c.compress(None, x, ())
        >>> payload.values.tolist(), c.facts.payload_bytes(x)
        ([3.0, 0.0], 10)
        >>> c.decompress(payload, x).tolist()
        [3.0, 0.0, 0.0, 0.0]
    """
    require_positive(
        "threshold", "value", value, "To keep a fraction of the elements use topk()."
    )
    require_share(
        "threshold", "capacity_ratio", capacity_ratio, "1.0 has room for all elements."
    )
    name = f"threshold({value}, capacity_ratio={capacity_ratio})"
    largest = _topk_compressor(name, capacity_ratio, None)

    def compress(key, x, state):
        payload, _ = largest.compress(key, x, ())
        below = jnp.abs(payload.values) < value
        return payload._replace(values=jnp.where(below, 0, payload.values)), state

    facts = largest.facts._replace(
        delta=lambda d: 0.0,
        attained=lambda d: np.full(d, value / 2),
    )
    return largest._replace(compress=compress, facts=facts)
