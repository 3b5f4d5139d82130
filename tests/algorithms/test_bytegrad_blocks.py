"""`bytegrad(block=)` has a range per block, keeps zeros, and has no key."""

import jax
import numpy as np
import optax
import pytest
from oracles import scatter_reduce, variances

from bagua_jax import Workers
from bagua_jax.algorithms import bytegrad


def rounded(x):
    """Round each block of 128 elements to the nearest of its levels."""
    blocks = []
    for block in np.split(x, range(128, len(x), 128)):
        levels = variances.levels_with_zero(block.min(), block.max(), 8)
        blocks.append(levels[np.abs(block[:, None] - levels).argmin(1)])
    return np.concatenate(blocks)


def averaged(x):
    parts = (np.float64(x[:, at]) for at in scatter_reduce.bounds(x.shape[1], len(x)))
    return np.concatenate([rounded(np.mean([*map(rounded, p)], 0)) for p in parts])


@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_small_elements_and_zeros_arrive_as_in_numpy(n):
    rng = np.random.default_rng(n)
    grads = [np.float32(rng.normal(size=(n, size))) for size in (4999, 4200)]
    for x in grads:
        x[:, :2000] *= 1e-6
        x[:, ::7] = 0
    tx = bytegrad(axis_name="workers", block=128, bucket_bytes=4)
    workers = Workers.simulate(n) if n == 3 else Workers.devices(n)
    step = workers.spmd(lambda g: tx.update(g, tx.init(g))[0], in_specs=workers.spec)
    for x, found in zip(grads, map(np.asarray, step(grads)), strict=True):
        is_equal = np.isclose(found, averaged(x), rtol=1e-4, atol=0)
        assert is_equal.mean() > 0.995  # float32 decides near-ties otherwise
        assert not found[::7].any()
        np.testing.assert_allclose(found[:1800], x.mean(0)[:1800], atol=4e-8)


def test_error_feedback_loses_nothing():
    tx = bytegrad(axis_name="workers", block=128, error_feedback="both")
    grads = np.float32(np.random.default_rng(0).normal(size=(3, 5, 4999)))

    def run(grads):
        return jax.lax.scan(
            lambda s, g: tx.update(g, s)[::-1], tx.init(grads[0]), grads
        )

    state, means = jax.device_get(jax.jit(jax.vmap(run, axis_name="workers"))(grads))
    unsent = state.error.worker.mean(0) + state.error.owner.sum(0)
    np.testing.assert_allclose(
        means[0].sum(0) + unsent, grads.mean(0).sum(0), atol=1e-5
    )


def test_flax_saves_the_state():
    serialization = pytest.importorskip("flax.serialization")
    exchange = bytegrad(axis_name="data", block=128, error_feedback="both")
    state = optax.chain(exchange, optax.adam(0.1)).init({"w": np.ones(3, "f4")})
    later = jax.tree.map(lambda x: x + 1, state)
    restored = serialization.from_bytes(state, serialization.to_bytes(later))
    jax.tree.map(np.testing.assert_array_equal, restored, later)


@pytest.mark.parametrize("block", [0, 1, 128.5, True])
def test_a_wrong_block_is_refused(block):
    with pytest.raises((ValueError, TypeError), match=r"bytegrad: block .* 128 suits"):
        bytegrad(axis_name="data", block=block)
