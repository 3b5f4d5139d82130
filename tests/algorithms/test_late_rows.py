"""Rows of an embedding learn if their first gradient comes after any warm-up."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from table import ONE_EACH

from bagua_jax import algorithms
from bagua_jax._internal.extra_args import extra_args

AXIS, N, STEPS, FIRST = "workers", 4, 400, 120
EARLY, LATE, NEVER = slice(0, 200), slice(200, 250), slice(250, 300)
FROZEN_VARIANCE = "qadam", "one_bit_adam", "one_bit_lamb", "zero_one_adam"
RNG = np.random.default_rng(0)
START = np.float32(RNG.normal(size=(300, 16)))
TARGET = START + np.float32(RNG.choice([-0.3, 0.3], START.shape))


def trained(tx):
    """Return the mean table. A worker sees a random half of the rows in each step."""
    tx = optax.with_extra_args_support(tx)
    rows = jnp.arange(len(START))[:, None]

    def worker(key):
        def step(carry, t):
            x, state = carry
            is_seen = jax.random.bernoulli(jax.random.fold_in(key, t), 0.5, rows.shape)
            is_seen &= rows < jnp.where(t < FIRST, EARLY.stop, LATE.stop)

            def gradient(x):
                return is_seen * (x - TARGET)

            updates, state = tx.update(gradient(x), state, x, **extra_args(gradient))
            return (x + updates, state), None

        return jax.lax.scan(step, (START, tx.init(START)), jnp.arange(STEPS))[0][0]

    keys = jax.random.split(jax.random.key(0), N)
    return np.asarray(jax.jit(jax.vmap(worker, axis_name=AXIS))(keys)).mean(0)


def error(x, rows):
    return np.mean((x - TARGET)[rows] ** 2) / 0.3**2


@pytest.mark.release
@pytest.mark.parametrize("row", ONE_EACH, ids=lambda row: row.algorithm)
def test_late_rows_learn_about_as_well_as_early_ones(row):
    x = trained(row.chain(AXIS))
    assert (x != START)[LATE].any(1).all()
    assert error(x, LATE) < max(0.5, 1.5 * error(x, EARLY))


@pytest.mark.release
@pytest.mark.parametrize("name", FROZEN_VARIANCE)
def test_with_a_frozen_variance_late_rows_learn_and_unused_ones_stay(name):
    rate = 1e-3 if name == "zero_one_adam" else 3e-3
    x = trained(getattr(algorithms, name)(rate, axis_name=AXIS))
    assert error(x, LATE) < 0.5
    assert np.abs(x - START)[NEVER].max() < rate / 100
