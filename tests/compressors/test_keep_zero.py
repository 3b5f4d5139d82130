"""Test the grid of blockwise() against a search for the finest one."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from oracles import variances

from bagua_jax import Workers
from bagua_jax.algorithms import compressed_mean
from bagua_jax.compressors import REGISTRY, blockwise
from bagua_jax.compressors.text import from_text
from bagua_jax.experiments._setup import catalog

BLOCK = 50


def blocks() -> np.ndarray:
    """Blocks with both signs, with one, lopsided, huge and tiny; a third is zero."""
    rng = np.random.default_rng(0)
    x = rng.standard_normal((100, BLOCK))
    x[:40] += rng.uniform(-3, 3, (40, 1))
    x[40:45], x[45:50] = np.abs(x[40:45]), -np.abs(x[45:50])
    x[50:55] *= np.where(x[50:55] < 0, 1e-12, 1)
    x[55:60] *= np.where(x[55:60] > 0, 1e-12, 1)
    x[60:65] *= 3.4e38 / np.abs(x[60:65]).max(axis=1, keepdims=True)
    x[65:70] *= 1e-33
    x[rng.random(x.shape) < 1 / 3] = 0
    x[70], x[71], x[72], x[73] = 0, -7.3, x[72] + 100, x[73] - 100
    return np.float32(x)


@pytest.mark.release
@pytest.mark.parametrize("rounding", ["nearest", "stochastic"])
@pytest.mark.parametrize("bits", range(2, 9))
def test_elements_go_to_a_neighbouring_level_and_zero_stays(bits, rounding):
    c, x = blockwise(bits, BLOCK, rounding), blocks()
    worst = np.float32(c.facts.attained(x.size))
    encode = jax.jit(lambda x: c.compress(jax.random.key(1), x.ravel(), ())[0])
    decode = jax.jit(lambda payload: c.decompress(payload, worst))
    found = np.float64(decode(encode(x))).reshape(x.shape)
    assert (found[x == 0] == 0).all() and (np.sign(found) * np.sign(x) >= 0).all()
    for row, got in zip(np.float64(x), found, strict=True):
        ends = got.min(), got.max()
        np.testing.assert_allclose(ends, (row.min(), row.max()), rtol=2e-7)
        grid = variances.levels_with_zero(row.min(), row.max(), bits)
        slack = 1e-6 * np.abs(row)
        assert (np.abs(got[:, None] - grid).min(1) <= 1e-6 * np.abs(got)).all()
        distances = np.abs(row[:, None] - grid)
        if rounding == "nearest":
            assert (np.abs(got - row) <= distances.min(1) + slack).all()
        ends = np.sort([row, got], axis=0)[..., None]
        inside = (ends[0] + slack[:, None] < grid) & (grid < ends[1] - slack[:, None])
        assert (~inside | np.isclose(grid, got[:, None], 1e-6, 0)).all()
        assert np.abs(got - row).max() <= c.facts.max_error * np.abs(row).max()
    if rounding == "nearest":
        error, bound = (decode(encode(worst)) - worst) ** 2, 1 - c.facts.delta(x.size)
    else:
        error = variances.blockwise_with_zero(np.float64(worst), bits, BLOCK)
        bound = c.facts.omega(x.size)
    assert error.sum() / (worst**2).sum() == pytest.approx(bound, rel=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("plan", ["scatter_reduce", "all_gather", "ring"])
def test_unused_rows_and_frozen_arrays_get_no_update(plan):
    workers = Workers.devices(3)
    tx = compressed_mean(blockwise(4), plan=plan, axis_name="workers")
    table = np.float32(np.random.default_rng(0).standard_normal((3, 601, 9)))
    table[:, ::2] = 0

    def two_steps(grads):
        _, state = tx.update(grads, tx.init(grads))
        return tx.update(grads, state)[0]

    grads = {"frozen": jnp.zeros((3, 13)), "table": table}
    updates = jax.device_get(workers.spmd(two_steps, in_specs=workers.spec)(grads))
    assert not updates["frozen"].any() and not updates["table"][::2].any()
    np.testing.assert_allclose(updates["table"], table.mean(0), atol=1)


def test_configs_name_it_and_the_released_name_is_unchanged():
    name = "blockwise(bits=4, block=512, rounding=nearest, keep_zero=True)"
    for text in (name, "blockwise(4)", "blockwise(4, keep_zero=true)"):
        assert catalog.compressor(text).facts.name == name
        assert from_text(text, REGISTRY, "test").facts.name == name
    fields = {"name": "blockwise", "bits": 4, "keep_zero": True}
    assert catalog.compressor(fields).facts.name == name
    assert blockwise(4, keep_zero=False).facts.name == name.replace("True", "False")
