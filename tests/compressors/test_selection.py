"""Test top-k selection and random sampling of positions without sorting."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import Workers, compressors, primitives
from bagua_jax.compressors import _short_draws
from bagua_jax.compressors.selection import draw_places, largest_places

D = 2**17 + 77  # long enough that selection counts instead of sorting


def vectors():
    """Return hard cases: ties, NaN of both signs, sorted and mostly zero vectors."""
    rng = np.random.default_rng(0)
    x = np.round(rng.standard_normal(D) * 64).astype("f4") / 64
    spoilt = x.copy()
    spoilt[[5, 70_000, D - 1]] = np.nan, np.inf, -np.inf
    spoilt[9] = -np.float32(np.nan)
    sparse = np.zeros(D, "f4")
    sparse[[3, 1000, D - 2]] = 1e-30, -2, 1e30
    large = np.where(rng.random(D) < 0.5, np.nan, x)
    together = np.where(np.arange(D) % 4096 < 64, x, x / 100)
    equal = [np.ones(D), np.zeros(D), np.full(D, np.nan), np.arange(D) % 32 == 7]
    ordered = [np.sort(x), np.sort(x)[::-1], np.arange(D) // 64]
    return np.array([x, spoilt, sparse, large, together, *equal, *ordered], "f4")


def expected(x, k):
    size = np.abs(np.nan_to_num(np.float32(x), nan=np.inf))
    return np.sort(np.argsort(-size, kind="stable")[:k])


@pytest.mark.release
@pytest.mark.parametrize(
    "k, dtype",
    [
        *[(k, "f4") for k in (1, 77, 1311, 13_108, D)],
        *[(1311, dtype) for dtype in ("float16", "bfloat16", "f8")],
    ],
)
def test_selected_positions_match_a_stable_sort(k, dtype):
    find = jax.jit(functools.partial(largest_places, k=k))
    with jax.enable_x64(dtype == "f8"):
        for x in vectors():
            x = jnp.asarray(x).astype(dtype)
            np.testing.assert_array_equal(np.sort(find(x)), expected(x, k))


@pytest.mark.release
@pytest.mark.parametrize("d, k", [(D, 100), (D, 13_108), (700, 513), (5_000, 600)])
def test_each_row_is_selected_like_a_separate_vector(d, k):
    rows = vectors()[:, -d:]
    with jax.numpy_dtype_promotion("strict"):
        found = jax.jit(functools.partial(largest_places, k=k))(rows)
    for x, places in zip(rows, found, strict=True):
        np.testing.assert_array_equal(np.sort(places), expected(x, k))


@pytest.mark.release
def test_selection_is_the_same_in_simulation_and_on_devices():
    x = jax.random.normal(jax.random.key(0), (2, D))

    def mean(x):
        codec = compressors.topk(0.01)
        return primitives.gather_mean(x, codec, axis_name="workers")[0]

    want = np.zeros((2, D))
    for row, own in zip(want, np.asarray(x), strict=True):
        places = expected(own, -(-D // 100))
        row[places] = own[places]
    of_pairs = Workers.devices(2, shards={"model": 2})
    for workers in (Workers.simulate(2), Workers.devices(2), of_pairs):
        found = workers.spmd(mean, in_specs=workers.spec)(x)
        np.testing.assert_allclose(found, want.mean(0), rtol=1e-6)


@pytest.mark.release_except("codec0")
@pytest.mark.parametrize("codec", [compressors.topk(0.01), compressors.randk(0.01)])
def test_sparsifiers_compile_without_a_sort_or_topk_op(codec):
    def both_ways(key, x):
        return codec.decompress(codec.compress(key, x, ())[0], x)

    compiled = jax.jit(both_ways).lower(jax.random.key(0), jnp.ones(D)).compile()
    assert not re.search(r"\bsort\(|TopK", compiled.as_text())


@pytest.mark.release_except("1311")
@pytest.mark.parametrize("k", [1, 1311, 13_108])
def test_selecting_takes_less_memory_than_the_vector(k):
    x = jnp.ones(D)
    compiled = jax.jit(functools.partial(largest_places, k=k)).lower(x).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < x.nbytes


@pytest.mark.release_except("rbg")
@pytest.mark.parametrize("impl", ["threefry2x32", "rbg"])
def test_short_vectors_draw_the_places_of_their_largest_random_words(impl):
    keys = jax.random.split(jax.random.key(5, impl=impl), 500)
    words = jax.vmap(lambda key: jax.random.bits(key, (256,), jnp.uint32))(keys)
    drawn = jax.jit(jax.vmap(lambda key: draw_places(key, 256, 200)))(keys)
    order = np.argsort(~np.asarray(words), axis=1, kind="stable")
    np.testing.assert_array_equal(drawn, order[:, :200])


@pytest.mark.release_except("123-8-False")
@pytest.mark.parametrize("is_partitionable", [True, False])
@pytest.mark.parametrize(("d", "k"), [(2, 1), (123, 8), (256, 200), (5, 5)])
def test_rand_k_keeps_the_places_that_jax_draws_from_its_seed(d, k, is_partitionable):
    codec, x = compressors.randk(k / d, mask="private"), jnp.arange(float(d))

    def both(key):
        payload, _ = codec.compress(key, x, ())
        return payload.values, draw_places(jax.random.wrap_key_data(payload.seed), d, k)

    with jax.threefry_partitionable(is_partitionable):
        keys = jax.random.split(jax.random.key(0), 100)
        np.testing.assert_array_equal(*jax.jit(jax.vmap(both))(keys))


def test_words_keep_their_order_and_ties_as_floats():
    """The words next to 0, 2^31 and 2^32 become NaN, zeros and subnormal numbers."""
    near = np.array([0, 2**23, 2**31, 2**32 - 2**23])[:, None] + np.arange(-3, 3)
    words = np.random.default_rng(0).permutation(np.tile(near.ravel(), 2)).astype("u4")
    top = jax.jit(lambda x: jax.lax.top_k(_short_draws.as_ordered_floats(x), 47)[1])
    np.testing.assert_array_equal(top(words), np.argsort(~words, kind="stable")[:47])


def test_drawing_positions_needs_memory_only_for_those_drawn():
    draw = jax.jit(lambda key: draw_places(key, 2**27 + 1, 1000))
    memory = draw.lower(jax.random.key(0)).compile().memory_analysis()
    assert memory.temp_size_in_bytes < 2**17
    places = np.asarray(draw(jax.random.key(0)))
    assert len(set(places)) == 1000 and places.min() >= 0 and places.max() <= 2**27


@pytest.mark.release_except("600-30")
@pytest.mark.parametrize("d, k", [(257, 20), (600, 30)])
def test_positions_are_drawn_uniformly(d, k):
    """All positions, the first position and pairs of positions are uniform."""
    seeds = jax.random.split(jax.random.key(1), 20_000)
    drawn = np.asarray(jax.jit(jax.vmap(lambda key: draw_places(key, d, k)))(seeds))
    m = len(drawn)
    inside = np.zeros((m, d), "f4")
    np.put_along_axis(inside, drawn.astype(np.int64), 1, 1)
    assert (inside.sum(1) == k).all()  # no position is drawn twice

    def score(counts, p):
        """Return the standardized chi-square statistic of counts with a fixed sum.

        Each count has variance m p (1 - p), for m draws with probability p.
        """
        chi = ((counts - m * p) ** 2).sum() / (m * p * (1 - p)) * (d - 1) / d
        return (chi - (d - 1)) / (2 * (d - 1)) ** 0.5

    assert abs(score(inside.sum(0), k / d)) < 5
    assert abs(score(np.bincount(drawn[:, 0], minlength=d), 1 / d)) < 5
    together = (inside.T @ inside)[np.triu_indices(d, 1)]
    p = k * (k - 1) / d / (d - 1)
    z = (together - m * p) / (m * p * (1 - p)) ** 0.5
    assert abs(z).max() < 6 and abs(z.var() - 1) < 0.1
