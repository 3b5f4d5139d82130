"""Test every algorithm with a learning rate under schedules that get to or near 0."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from stepping import AXIS, per_worker
from table import ONE_EACH, ids

import bagua_jax
from bagua_jax import algorithms as alg

STEPS, N, D = 160, 4, 24
t = np.arange(STEPS)


def cosine(t, steps):
    return 0.5 * (1 + np.cos(np.pi * np.minimum(t / steps, 1)))


# Learning rates, as fractions of the peak rate.
SCHEDULES = {
    "constant": np.ones(STEPS),
    "ends early": cosine(t, 80),
    "starts from 0": np.clip((t - 5) / 20, 0, 1),
    "restarts": cosine(t % 32, 32),
    "restarts from 0": cosine(t % 32, 24),
    "touches 0": np.where(t % 32 == 20, 0, 1),
    "nearly touches 0": np.where(t % 32 == 20, 1e-8, 1),
    "stays near 0": np.where((t > 40) & (t < 80), 1e-8, 1),
}
WITH_A_RATE = [
    row
    for row in ONE_EACH
    if "learning_rate"
    in inspect.signature(alg.REGISTRY[row.algorithm].factory).parameters
]


def train(row):
    """Return mean models [schedules, steps, D] and the optimum [D]; compiled once."""
    rng = np.random.default_rng(0)
    h = np.linspace(0.3, 1.5, D, dtype="f4")
    b = (2 + rng.standard_normal((N, D))).astype("f4")
    noise = 0.3 * rng.standard_normal((N, STEPS, D)).astype("f4")
    peak = row.options["learning_rate"]
    # The schedule of acco advances once per two steps.
    steps_of_count = 2 if row.algorithm == "acco" else 1

    def run(shares):
        def rate(count):
            return peak * shares[steps_of_count * count]

        tx = row.chain(AXIS, optax.sgd(rate), learning_rate=rate)

        def worker(b, noise):
            x = jnp.zeros(D)
            x = bagua_jax.worker_local(x, AXIS) if row.own_params else x

            def step(carry, noise):
                x, state = carry
                updates, state = tx.update(h * (x - b) + noise, state, x)
                x = optax.apply_updates(x, updates)
                return (x, state), x

            return jax.lax.scan(step, (x, tx.init(x)), noise)[1]

        return jax.vmap(worker, axis_name=AXIS)(b, noise).mean(0)

    shares = jnp.asarray(np.stack([*SCHEDULES.values()]), jnp.float32)
    return np.asarray(jax.jit(jax.vmap(run))(shares)), b.mean(0)


@pytest.mark.parametrize("row", WITH_A_RATE, ids=ids(WITH_A_RATE))
@pytest.mark.slow
def test_training_stays_stable_when_the_learning_rate_reaches_zero(row):
    """Models stay finite, stay near the optimum, and do not move at rate 0."""
    models, optimum = train(row)
    off = dict(zip(SCHEDULES, np.abs(models - optimum).mean(-1), strict=True))
    largest = {name: found.max() for name, found in off.items()}
    last = {name: found[-16:].mean() for name, found in off.items()}
    assert np.isfinite(models).all(), largest
    assert max(largest.values()) <= 1.05 * np.abs(optimum).mean(), largest
    for name in ("touches 0", "nearly touches 0"):
        assert last[name] < last["constant"] + 0.1, last
    # By step 100, the workers have synchronized since the rate reached 0.
    resting = models[[*SCHEDULES].index("ends early"), 100:]
    np.testing.assert_allclose(resting, resting[:1].repeat(60, 0), atol=1e-6)


@pytest.mark.parametrize("name", ["slowmo", "quasi_global_momentum", "zero_one_adam"])
def test_an_injected_learning_rate_of_zero_pauses_the_mean_model(name):
    """Pass a new scalar rate at every step, as ``optax.inject_hyperparams`` does."""
    (row,) = [row for row in WITH_A_RATE if row.algorithm == name]
    rates = jnp.array([0.1, 0.1, 0.1, 0, 0, 0, 0, 0, 0, 0.1, 0.1, 0.1], "f4")

    def worker(b):
        start = bagua_jax.worker_local(jnp.zeros(D), AXIS)

        def step(carry, rate):
            x, state = carry
            tx = row.chain(AXIS, optax.sgd(rate), learning_rate=rate)
            updates, state = tx.update(x - b, state, x)
            x = optax.apply_updates(x, updates)
            return (x, state), x

        state = row.chain(AXIS, learning_rate=0.1).init(start)
        return jax.lax.scan(step, (start, state), rates)[1]

    x = np.asarray(per_worker(worker, N)(jnp.linspace(0.5, 1.5, N))).mean(0)
    np.testing.assert_allclose(x[6:9], x[5:6].repeat(3, 0), atol=1e-6)
    assert (np.abs(x[-1] - 1) < np.abs(x[5] - 1)).all()
