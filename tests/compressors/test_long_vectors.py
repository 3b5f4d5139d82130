"""Vectors of 2^31 elements or more work, or are refused with a cure. Only traced."""

import functools

import jax
import jax.numpy as jnp
import pytest

import bagua_jax
from bagua_jax import algorithms, compressors

LAYERS, ROWS, COLUMNS = 4, 2**17 + 64, 4096
REFUSAL = r"fewer than 2\^31 elements.*bagua_jax.stacked"
SPARSE = {"block_topk", "chain", "dct_topk", "randk", "threshold", "topk"}
ALGORITHMS = {
    "cocktail_sgd": algorithms.cocktail_sgd,
    "demo": functools.partial(algorithms.demo, 0.1),
    "sparse_loco": algorithms.sparse_loco,
    "sparta": algorithms.sparta,
}


def round_trip(compressor, count):
    def run(x):
        payload, _ = compressor.compress(jax.random.key(0), x, compressor.init(x))
        return compressor.decompress(payload, x)

    return jax.eval_shape(run, jax.ShapeDtypeStruct((count,), jnp.float32))


@pytest.mark.release_except("threshold")
@pytest.mark.parametrize("name", sorted(compressors.REGISTRY.keys() - {"cast"}))
def test_a_compressor_takes_a_long_vector_or_states_its_limit(name):
    compressor, count = compressors.REGISTRY[name](), LAYERS * ROWS * COLUMNS
    if name in SPARSE:
        with pytest.raises(ValueError, match=REFUSAL):
            round_trip(compressor, count)
        count = 2**31 - 4096
    assert round_trip(compressor, count).shape == (count,)


@pytest.mark.release
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_long_leaf_is_refused_and_both_cures_work(name):
    def update(tx, params):
        step = jax.vmap(lambda p: tx.update(p, tx.init(p), p)[0], axis_name="workers")
        return jax.eval_shape(step, params)

    tx = ALGORITHMS[name](axis_name="workers")
    stack = {"layers": jax.ShapeDtypeStruct((1, LAYERS, ROWS, COLUMNS), jnp.float32)}
    with pytest.raises(ValueError, match=REFUSAL):
        update(tx, stack)
    assert update(bagua_jax.stacked(tx), stack) == stack
    split = [jax.ShapeDtypeStruct((1, ROWS, COLUMNS), jnp.float32)] * LAYERS
    assert update(tx, split) == split
