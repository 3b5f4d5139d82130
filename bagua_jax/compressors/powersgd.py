"""Low-rank approximation by one power iteration per step."""

import dataclasses
import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.arguments import require_integer
from bagua_jax._internal.workarounds.decompositions import qr
from bagua_jax._internal.workarounds.products import matmul, transposed_matmul
from bagua_jax.compressors import numerics
from bagua_jax.compressors.base import Compressor, CompressorFacts, Shapes
from bagua_jax.compressors.numerics import saturate, unit_scale

__all__ = ["PowerSGDPayload", "powersgd"]


class PowerSGDPayload(NamedTuple):
    """The payload that :func:`powersgd` sends."""

    left: jax.Array  # [m, r] float32, orthonormal columns
    right: jax.Array  # [c, r] float32, divided by sqrt(m)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _OfLeaves:
    """A state that tells ``compress`` the leaves of its vector, also through wrappers.

    Attributes:
        q: the factors Q of all factored matrices, one below the other.
        matrices: the rows and columns of each leaf.
    """

    q: jax.Array
    matrices: Shapes = dataclasses.field(metadata={"static": True})


def powersgd(rank: int = 2, seed: int = 0) -> Compressor:
    r"""Reshape the vector to a matrix, and approximate it by one of low rank.

    .. math::
        P = \mathrm{orth}(M Q),\quad Q' = M^\top P,\quad C(M) = P Q'^\top

    M is the vector of d elements, padded with zeros and reshaped to m rows and
    c = ceil(sqrt(d)) columns. P and Q' are its low-rank factors. The iteration of the
    next step starts from Q' (warm start), so that it finds the leading singular vectors
    of a slowly changing M.

    In an algorithm the vector joins several leaves. Each leaf is then cut into its own
    squarest matrix, as in the algorithm ``powersgd``, if its factors have less than
    half of its elements. The other leaves are sent exactly. A bucket without such a
    matrix is reshaped as above, and the facts describe that case.

    Args:
        rank: r, 1 .. 4096; static.
        seed: random seed of the first step's Q, which is drawn from N(0, 1); static.

    Returns:
        A biased compressor without a key. State: Q [c, r] float32 with columns of
        length 1. Payload: P and Q', 4 r (m + c) bytes. If that is at least the vector's
        4 d bytes, the vector itself is sent, and there is no state.

    Raises:
        ValueError: for a rank or a seed out of range.

    Notes:
        C(M) is an orthogonal projection: \|M - C(M)\|^2 = \|M\|^2 - \|P^T M\|^2. It is
        exact in one step if the rank of M is at most r, and on a fixed M the angle to
        the leading singular subspace shrinks by (sigma_{r+1}/sigma_r)^2 per step.
        delta = r/m on average over the first Q; with equal singular values it is
        attained for every Q. There is no bound for a single Q, because some M have
        M Q = 0. Payloads of workers cannot be summed, because each has its own P. A NaN
        or infinity makes everything NaN, and does not change the state.

    Differences from the original:
        One message with both factors instead of two all-reduces with a common P; QR
        instead of Gram-Schmidt.

    References:
        Vogels et al., `PowerSGD: Practical Low-Rank Gradient Compression for
        Distributed Optimization`, 2019 (arXiv 1905.13727). delta is derived here: the
        random subspace has r of the m dimensions, and captures at least as much of the
        larger singular directions as of the smaller ones.

    Example:
        >>> import jax.numpy as jnp
        >>> c = powersgd(rank=1)
        >>> x = jnp.outer(jnp.arange(1.0, 9.0), jnp.linspace(-1, 1, 8)).reshape(-1)
        >>> payload, state = c.compress(None, x, c.init(x))
        >>> bool(jnp.allclose(c.decompress(payload, x), x, atol=1e-5))
        True
        >>> c.facts.payload_bytes(x), c.facts.delta(64)
        (64, 0.125)
    """
    require_integer("powersgd", "rank", rank, 1, 4096, "1, 2 and 4 are common.")
    require_integer("powersgd", "seed", seed, 0, 2**32 - 1, "Any fixed number will do.")

    def is_factored(d: int) -> bool:
        return rank * sum(_matrix_shape(d)) < d

    def init(x):
        d = math.prod(x.shape)
        if not is_factored(d):
            return ()
        q = jax.random.normal(jax.random.key(seed), (_matrix_shape(d)[1], rank))
        return q.astype(jnp.float32)

    def compress(key, x, state):
        del key
        d, x = x.shape[0], x.astype(jnp.float32)
        if isinstance(state, _OfLeaves):
            return _factors_of_leaves(x, state, rank)
        if not is_factored(d):
            return x, state
        return _factors(x, _matrix_shape(d), state)

    def decompress(payload, like):
        if isinstance(payload, list):  # of each leaf
            parts = [
                _product(x) if isinstance(x, PowerSGDPayload) else x for x in payload
            ]
            return saturate(jnp.concatenate(parts), like.dtype)
        d = math.prod(like.shape)
        if not is_factored(d):
            return payload.astype(like.dtype)
        return saturate(_product(payload)[:d], like.dtype)

    def payload_bytes(like):
        d = math.prod(like.shape)
        return 4 * (rank * sum(_matrix_shape(d)) if is_factored(d) else d)

    def delta(d: int) -> float:
        return rank / _matrix_shape(d)[0] if is_factored(d) else 1.0

    def attained(d: int) -> np.ndarray | None:
        rows, columns = _matrix_shape(d)
        return np.eye(rows, columns).reshape(-1) if rows * columns == d else None

    facts = CompressorFacts(
        name=f"powersgd(rank={rank})",
        unbiased=False,
        delta=delta,
        payload_bytes=payload_bytes,
        source="derived; sharp",
        attained=attained,
        assumes="a first Q drawn independently of the vector, and the mean over it",
        for_leaves=functools.partial(_for_leaves, rank, seed),
    )
    return Compressor(init, compress, decompress, facts)


def _for_leaves(rank: int, seed: int, flat: Compressor, shapes: Shapes) -> Compressor:
    """Adapt ``powersgd``, or a wrapper of it, to a vector that joins such leaves."""
    matrices = tuple(numerics.squarest(shape) for shape in shapes)
    factored = [matrix for matrix in matrices if _saves_half(matrix, rank)]
    size = sum(m * c for m, c in matrices)
    state = jax.eval_shape(flat.init, jax.ShapeDtypeStruct((size,), jnp.float32))
    has_own_state = getattr(state, "shape", ()) != (_matrix_shape(size)[1], rank)
    if not factored or has_own_state:
        return flat
    columns = sum(c for _, c in factored)

    def init(x):
        q = jax.random.normal(jax.random.key(seed), (columns, rank))
        return q.astype(jnp.float32)

    def compress(key, x, state):
        if len(state) != columns:  # it was made for the flat vector
            return flat.compress(key, x, state)
        payloads, new = flat.compress(key, x, _OfLeaves(state, matrices))
        return payloads, new.q

    sent = size + sum(rank * (m + c) - m * c for m, c in factored)
    facts = flat.facts._replace(payload_bytes=lambda like: 4 * sent, for_leaves=None)
    return Compressor(init, compress, flat.decompress, facts)


def _saves_half(matrix: tuple[int, ...], rank: int) -> bool:
    return 2 * rank * sum(matrix) < math.prod(matrix)


def _factors_of_leaves(
    x: jax.Array, state: _OfLeaves, rank: int
) -> tuple[list[Any], _OfLeaves]:
    """Return the factors of each large matrix, and the other leaves as they are."""
    matrices = state.matrices
    factored = [k for k, matrix in enumerate(matrices) if _saves_half(matrix, rank)]
    old = jax.lax.split(state.q, [matrices[k][1] for k in factored])
    payloads: list[Any] = list(jax.lax.split(x, [m * c for m, c in matrices]))
    new = []
    for k, q in zip(factored, old, strict=True):
        payloads[k], q = _factors(payloads[k], matrices[k], q)
        new.append(q)
    return payloads, _OfLeaves(jnp.concatenate(new), matrices)


def _factors(
    x: jax.Array, shape: tuple[int, ...], q: jax.Array
) -> tuple[PowerSGDPayload, jax.Array]:
    """Take one power iteration on a vector, padded to a matrix; also return Q'."""
    rows, columns = shape
    unit, scale = unit_scale(x)
    matrix = jnp.pad(unit, (0, rows * columns - x.size)).reshape(rows, columns)
    left, _ = qr(matmul(matrix, q))
    right = transposed_matmul(matrix, left / math.sqrt(rows))
    length = numerics.length(right, axis=0)
    # Keep the old column of Q if the new one is zero or not finite.
    q = jnp.where(length > 0, right / jnp.where(length > 0, length, 1), q)
    return PowerSGDPayload(left, right * scale[0]), q


def _product(payload: PowerSGDPayload) -> jax.Array:
    """Return the matrix of a payload as a vector, with its padding."""
    flat, scale = unit_scale(payload.right.reshape(-1))
    right = flat.reshape(payload.right.shape) * math.sqrt(len(payload.left))
    return matmul(payload.left, right.T).reshape(-1) * scale


def _matrix_shape(d: int) -> tuple[int, int]:
    """Return the rows and columns of the nearly square matrix of d elements."""
    columns = max(1, math.isqrt(d - 1) + 1) if d > 0 else 1
    return -(-d // columns), columns
