"""Random sparsification: k of d elements."""

import math
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal.arguments import require_choice, require_share
from bagua_jax._internal.precision import wide, wide_dtype
from bagua_jax.compressors import _short_draws
from bagua_jax.compressors._sparse import Entries, require_indexable
from bagua_jax.compressors.base import (
    Compressor,
    CompressorFacts,
    require_key,
)
from bagua_jax.compressors.numerics import kept, poisoned, saturate, seeded
from bagua_jax.compressors.packing import summable, summed_word
from bagua_jax.compressors.selection import draw_places

__all__ = ["RandKPayload", "randk"]


class RandKPayload(NamedTuple):
    """The payload that :func:`randk` sends."""

    values: jax.Array  # [k] float32 or wider, not scaled
    seed: jax.Array  # private: [2] uint32; shared: [5] float32, see `summable`


def randk(
    ratio: float = 0.01,
    mask: Literal["shared", "private"] | None = None,
    scaled: bool = True,
) -> Compressor:
    r"""Keep k elements drawn uniformly at random.

    .. math:: C(x)_j = \tfrac dk\, x_j \text{ (scaled) or } x_j
              \text{ for } j \in S,\quad 0 \text{ otherwise};\quad
              |S| = k = \lceil \rho d \rceil

    S is the set of the drawn indices. It is not sent, because the receiver draws it
    again from the seed, in O(k).

    Args:
        ratio: rho, the kept fraction, in (0, 1]; at least one element is kept. Static.
        mask: by default each worker draws its own mask, as the papers of ``diana`` and
            ``marina`` assume. Only ``linear_mean`` and the plan ``"linear_sum"``, which
            ``compressed_mean`` chooses, have one mask for all. ``"shared"`` also gives
            ``mean_and_own`` one mask, so it needs only an all-reduce, but has up to n
            times the variance. ``"private"`` has a smaller seed, and cannot be summed.
        scaled: multiply by d/k, which makes it unbiased. Without scaling it is a
            contraction, which error feedback needs.

    Returns:
        A compressor, unbiased if scaled; needs a key. Payload: k values (float32), and
        a seed of 8 bytes (private) or else 20 bytes: 4 k + 8 or 4 k + 20 bytes. The
        long seed is sent as five float32 (the constant 1 and the seed's four bytes),
        so that it can be decoded from the sum or mean of up to 65536 equal seeds.

    Raises:
        ValueError: for an argument out of range; when compressing without a key.

    Notes:
        For every x the expected squared error is (d/k - 1) \|x\|^2 if scaled, hence
        omega = d/k - 1, and (1 - k/d) \|x\|^2 if not, hence delta = k/d. A NaN or
        infinity anywhere in the vector makes all sent values NaN. Scaled values beyond
        the dtype's range saturate.

    References:
        Stich et al., `Sparsified SGD with Memory`, 2018 (arXiv 1809.07599); scaled
        as in Wangni et al., `Gradient Sparsification for Communication-Efficient
        Distributed Optimization`, 2017 (arXiv 1710.09854).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> c = randk(0.5, mask="private", scaled=False)
        >>> x = jnp.arange(1.0, 7.0)
        >>> payload, _ = c.compress(jax.random.key(0), x, ())
        >>> decoded = c.decompress(payload, x)
        >>> int((decoded == x).sum()), int((decoded == 0).sum())
        (3, 3)
        >>> c.facts.payload_bytes(x), c.facts.delta(6)
        (20, 0.5)
    """
    require_share("randk", "ratio", ratio, "0.01 keeps one element of a hundred.")
    require_choice(
        "randk",
        "mask",
        "shared" if mask is None else mask,
        ("shared", "private"),
        "A shared mask allows linear_mean, a private mask has a smaller seed.",
    )
    if not isinstance(scaled, bool):
        raise ValueError(
            f"randk: scaled must be True or False, got {scaled!r}. True is unbiased, "
            "False is what error feedback needs."
        )
    shared = mask != "private"
    name = f"randk({ratio}, {f'mask={mask}, ' if mask else ''}scaled={scaled})"

    def factor(d: int) -> float:
        return d / kept(ratio, d)

    def compress(key, x, state):
        require_indexable(name, x.shape[0])
        x, k = wide(x), kept(ratio, x.shape[0])
        seed = _draw_seed(require_key(name, key), shared)
        values = x[_indices_from_seed(seed, x.shape[0], k)]
        return RandKPayload(poisoned(values, x), seed), state

    def entries(payload, like):
        d = math.prod(like.shape)
        values = saturate(payload.values * (factor(d) if scaled else 1.0), like.dtype)
        return _indices_from_seed(payload.seed, d, kept(ratio, d)), values

    facts = CompressorFacts(
        name=name,
        unbiased=scaled,
        omega=(lambda d: factor(d) - 1) if scaled else None,
        delta=None if scaled else lambda d: 1 / factor(d),
        payload_bytes=lambda like: (
            wide_dtype(like).itemsize * kept(ratio, math.prod(like.shape))
            + (20 if shared else 8)
        ),
        linear=shared,
        own_draws=mask is None,
        source="exact for every x",
        attained=np.ones,
    )
    return Entries(entries).compressor(compress, facts)


def _draw_seed(key: jax.Array, shared: bool) -> jax.Array:
    if not shared:
        return jax.random.bits(key, (2,), jnp.uint32)
    seed_bytes = jax.random.bits(key, (4,), jnp.uint8)
    return summable(lax.bitcast_convert_type(seed_bytes, jnp.uint32))


def _indices_from_seed(seed: jax.Array, d: int, k: int) -> jax.Array:
    """Draw the indices that belong to a seed."""
    if seed.dtype != jnp.uint32:
        word = summed_word(seed)
        seed = jnp.stack([jnp.zeros_like(word), word])
    is_usual = jax.config.values.get("jax_threefry_partitionable", True)
    if is_usual and k < d <= _short_draws.MAX_LENGTH:
        return _short_draws.places_of_seed(seed, d, k)
    return draw_places(seeded(seed), d, k)
