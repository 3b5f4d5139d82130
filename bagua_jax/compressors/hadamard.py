"""Random rotations before a compressor, to spread large elements over a chunk."""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.arguments import require_integer
from bagua_jax.compressors.base import Compressor, CompressorFacts, Payload, require_key
from bagua_jax.compressors.numerics import (
    as_rows,
    joined,
    random_bits,
    saturate,
    unit_scale,
)
from bagua_jax.compressors.sign import sign

__all__ = ["HadamardPayload", "hadamard"]


class HadamardPayload(NamedTuple):
    """The payload that :func:`hadamard` sends."""

    inner: Payload  # payload of the rotated vector
    seed: jax.Array | tuple[()]  # [2] uint32, seed of the signs; () if not randomized


def hadamard(
    inner: Compressor = sign(),  # noqa: B008  (immutable)
    randomized: bool = True,
    chunk: int = 1024,
) -> Compressor:
    r"""Rotate each chunk by a Walsh-Hadamard matrix, compress, and rotate back.

    .. math:: C(x) = R^\top\, C_0(R x),\quad R = H_p D / \sqrt p

    with H_p the p x p Walsh-Hadamard matrix, and D random signs, or the identity. A
    random rotation makes the elements of any chunk nearly Gaussian, which helps
    ``sign`` and ``blockwise``, but not sparsifiers.

    Args:
        inner: any compressor; it receives all rotated chunks as one vector.
        randomized: draw D from the key in each call, and send its seed. Static.
        chunk: p, a power of two up to 2^20; static. A shorter vector is padded with
            zeros to one chunk of the next power of two, a longer one to whole chunks.

    Returns:
        A compressor, unbiased if ``inner`` is. It needs a key if randomized, or if
        ``inner`` does. Payload: that of ``inner`` for the padded length, and 8 bytes if
        randomized. It is linear if ``inner`` is linear and ``randomized`` is false.

    Raises:
        ValueError: for an argument out of range; when compressing without a key if
            randomized.

    Notes:
        omega or delta is that of ``inner`` at the padded length, because R preserves
        norms. The rotation mixes the padding with real elements, so a chunk should not
        be much longer than the vector. A NaN or infinity makes its whole chunk NaN
        before ``inner`` compresses it.

    References:
        Suresh et al., `Distributed Mean Estimation with Limited Communication`, 2017
        (arXiv 1611.00429); Vargaftik et al., `DRIVE: One-bit Distributed Mean
        Estimation`, 2021 (arXiv 2105.08339).

    Example:
        >>> import jax.numpy as jnp
        >>> c = hadamard(sign(), randomized=False)
        >>> x = jnp.array([8.0, 0.0, 0.0, 0.0])
        >>> payload, _ = c.compress(None, x, ())
        >>> c.decompress(payload, x).tolist()  # sign() alone: 2.0 everywhere
        [8.0, 0.0, 0.0, 0.0]
        >>> c.facts.name, c.facts.payload_bytes(x)
        ('hadamard(sign(l1), randomized=False, chunk=1024)', 5)
    """
    if not isinstance(inner, Compressor):
        raise ValueError(
            f"hadamard: inner must be a Compressor, got {inner!r}. Call its factory, "
            "as in hadamard(sign())."
        )
    if not isinstance(randomized, bool):
        raise ValueError(
            f"hadamard: randomized must be True or False, got {randomized!r}. True "
            "needs a key and costs 8 bytes."
        )
    require_integer("hadamard", "chunk", chunk, 1, 2**20, "1024 is a good choice.")
    if chunk & (chunk - 1):
        raise ValueError(
            f"hadamard: chunk must be a power of two, got {chunk}. The next one is "
            f"{1 << chunk.bit_length()}."
        )
    facts = inner.facts
    name = f"hadamard({facts.name}, randomized={randomized}, chunk={chunk})"

    def width(count: int) -> int:
        return min(chunk, 1 << (count - 1).bit_length())

    def padded_size(d: int) -> int:
        return -(-d // width(d)) * width(d)

    def rotated_like(like):
        return jax.ShapeDtypeStruct((padded_size(math.prod(like.shape)),), jnp.float32)

    def signs(seed, shape):
        if not randomized:
            return np.float32(1)
        bits = random_bits(seed, shape) >> 31
        return 1 - 2 * bits.astype(jnp.float32)

    def compress(key, x, state):
        seed = ()
        if randomized:
            seed_key, key = jax.random.split(require_key(name, key))
            seed = jax.random.bits(seed_key, (2,), jnp.uint32)
        x = x.astype(jnp.float32)
        rows = jnp.pad(x, (0, padded_size(x.shape[0]) - x.shape[0]))
        rows = as_rows(rows, width(x.shape[0]))
        rotated = joined(_rotate_rows(rows * signs(seed, rows.shape)), rows.size)
        payload, state = inner.compress(key, rotated, state)
        return HadamardPayload(payload, seed), state

    def decompress(payload, like):
        count = math.prod(like.shape)
        rotated = inner.decompress(payload.inner, rotated_like(like))
        rows = _rotate_rows(as_rows(rotated, width(count)))
        rows = rows * signs(payload.seed, rows.shape)
        return joined(saturate(rows, like.dtype), count)

    def attained(d: int) -> np.ndarray | None:
        if randomized or facts.attained is None or padded_size(d) != d:
            return None
        rotated = facts.attained(d)
        if rotated is None:
            return None
        rows = rotated.reshape(-1, width(d))
        return (rows @ _hadamard_matrix(width(d))).reshape(-1)

    omega, delta = facts.omega, facts.delta
    outer = CompressorFacts(
        name=name,
        unbiased=facts.unbiased,
        omega=None if omega is None else lambda d: omega(padded_size(d)),
        delta=None if delta is None else lambda d: delta(padded_size(d)),
        payload_bytes=lambda like: (
            facts.payload_bytes(rotated_like(like)) + (8 if randomized else 0)
        ),
        linear=facts.linear and not randomized,
        own_draws=facts.own_draws,
        source=f"rotations preserve norms; {facts.source}",
        attained=attained,
        assumes=facts.assumes,
        range=facts.range,
    )
    return Compressor(
        lambda x: inner.init(rotated_like(x)), compress, decompress, outer
    )


def _rotate_rows(rows: jax.Array) -> jax.Array:
    """Multiply each row by H_p / sqrt(p), as a Kronecker product of small factors."""
    values, scale = unit_scale(rows)
    stride, size = 1, rows.shape[1]
    while stride < size:
        factor = min(64, size // stride)
        groups = values.reshape(-1, factor, stride)
        matrix = _hadamard_matrix(factor)
        values = jnp.einsum("ij,rjk->rik", matrix, groups, precision="highest")
        stride *= factor
    return saturate(values.reshape(rows.shape) * scale, jnp.float32)


def _hadamard_matrix(size: int) -> np.ndarray:
    """Return the orthonormal Walsh-Hadamard matrix by Sylvester's construction."""
    matrix = np.ones((1, 1), np.float32)
    while len(matrix) < size:
        matrix = np.block([[matrix, matrix], [matrix, -matrix]])
    return matrix / np.float32(math.sqrt(size))
