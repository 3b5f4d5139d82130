"""Test that the compressors' random bits are good enough for stochastic rounding."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax.compressors import numerics

N = 2**18


def words(seed):
    seed = jnp.asarray(seed, jnp.uint32)
    return np.asarray(jax.jit(numerics.random_bits, static_argnums=1)(seed, (N,)))


def score(counts, expected):
    """Return how many standard deviations the chi-square statistic is from its mean."""
    freedom = len(counts) - 1
    return (((counts - expected) ** 2 / expected).sum() - freedom) / (
        2 * freedom
    ) ** 0.5


@pytest.mark.release
def test_random_32_bit_words_are_uniform_and_independent():
    seeds = [
        *np.random.default_rng(0).integers(0, 2**32, (4, 2)),
        (0, 0),
        (0, 1),
        (1, 0),
    ]
    drawn = [words(seed) for seed in seeds]
    uniform = [w / 2.0**32 - 0.5 for w in drawn]
    root, found = N**0.5, {}
    for i, (w, u) in enumerate(zip(drawn, uniform, strict=True)):
        signs = 2.0 * (w[:, None] >> np.arange(32, dtype=np.uint32) & 1) - 1
        found[i, "each bit"] = abs(signs.mean(0)).max() * root
        found[i, "a bit and the next word's"] = (
            abs(signs[1:].T @ signs[:-1]).max() / root
        )
        for lag in (1, 2, 7, 32, 64, 512, 4096, N // 2):
            found[i, "lag", lag] = 12 * (u[lag:] @ u[:-lag]) / (N - lag) ** 0.5
        for name, code in {"high": w >> 20, "low": w & 4095}.items():
            found[i, name] = score(np.bincount(code, minlength=4096), N / 4096)
        pairs = (w[::2] >> 26) * 64 + (w[1::2] >> 26)
        found[i, "pairs"] = score(np.bincount(pairs, minlength=4096), N / 8192)
        for j in range(i):
            found[i, "and", j] = 12 * (u @ uniform[j]) / root
    assert max(map(abs, found.values())) < 6, found


def test_random_bits_do_not_depend_on_the_shape():
    seed = jnp.array([1, 2], jnp.uint32)
    rows = numerics.random_bits(seed, (3, 5)).reshape(-1)
    np.testing.assert_array_equal(rows, numerics.random_bits(seed, (15,)))
