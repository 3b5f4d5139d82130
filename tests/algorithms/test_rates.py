"""Test every algorithm with a learning rate under schedules that get to or near 0."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from oracles import topologies, zero_one_adam
from stepping import AXIS, dense, per_worker, record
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
    "ramps up from near 0": np.where(t > 40, np.clip((t - 60) / 40, 1e-8, 1), 1),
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


@pytest.mark.release
@pytest.mark.parametrize("row", WITH_A_RATE, ids=ids(WITH_A_RATE))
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


@pytest.mark.release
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


# --- the published equations, with a rate that changes --------------------------------

s = np.arange(60)
PUBLISHED = {
    "one fall": np.where(s < 22, 1, 0.4),
    "falls by ten": 0.1 ** (s // 21),
    "falls by a million": np.where(s < 30, 1, 1e-6),
    "halves at every step": np.maximum(0.5**s, 1e-4),
    "cosine": cosine(s, 60),
    "warm-up, then falls": np.minimum((s + 1) / 10, 1) * 0.1 ** (s // 25),
    "slow fall, then a restart": 0.99 ** (s % 30),
}


def slowmo_paper(p, gamma, tau=4, alpha=0.8, beta=0.7):
    """Algorithm 1 of Wang et al.; gamma is the rate at the end of the inner loop."""
    x, start, u = p.x0, p.x0[0], 0
    for k, rate in enumerate(gamma):
        x = x - rate * p.gradient(x, k)
        if (k + 1) % tau == 0:
            u = beta * u + (start - x.mean(0)) / rate
            start = start - alpha * rate * u
            x = np.broadcast_to(start, x.shape)
        yield x


def quasi_global_paper(p, eta, beta=0.7, mu=0.7):
    """Algorithm 1 of Lin et al."""
    x, m_hat = p.x0, 0
    for k, rate in enumerate(eta):
        m = beta * m_hat + p.gradient(x, k)
        mixed = topologies.ring(p.n) @ (x - rate * m)
        m_hat = mu * m_hat + (1 - mu) * (x - mixed) / rate
        yield (x := mixed)


def zero_one_paper(p, gamma):
    """Algorithm 1 of Lu et al., which the oracle follows for any schedule."""
    refreshes = zero_one_adam.variance_steps(16, 12)
    syncs = zero_one_adam.sync_steps(12, 8, 4, p.steps)
    paper = zero_one_adam.oracle(
        lambda k: gamma[k], p.buckets(), refreshes, syncs, 0.9, 0.9, 1e-8
    )
    state = paper.init(p.x0)
    for k in range(p.steps):
        state = paper.step(state, p.gradient(state["x"], k), k, None)
        yield state["x"]


@pytest.mark.release_except("slowmo-options0-slowmo_paper")
@pytest.mark.parametrize(
    ("name", "options", "paper"),
    [
        (
            "slowmo",
            {"local_steps": 4, "outer_learning_rate": 0.8, "outer_momentum": 0.7},
            slowmo_paper,
        ),
        (
            "quasi_global_momentum",
            {"momentum": 0.7, "smoothing": 0.7},
            quasi_global_paper,
        ),
        (
            "zero_one_adam",
            {"var_freeze_step": 12, "local_step_scaler": 8}
            | {"local_step_clipper": 4, "b2": 0.9, "revise_variance": False},
            zero_one_paper,
        ),
    ],
)
def test_the_published_equations_hold_without_a_restart_after_a_sharp_fall(
    name, options, paper
):
    problem = dense({"w": np.zeros(20)}, 4, len(s), seed=0, dtype="f8")
    for schedule, shares in PUBLISHED.items():
        rates = (0.1 * shares).astype("f4").astype("f8")

        def rate(count, rates=rates):
            return jnp.asarray(rates)[count]

        with jax.enable_x64(True):
            tx = getattr(alg, name)(rate, axis_name=AXIS, **options)
            if not alg.REGISTRY[name].is_optimizer:
                tx = optax.chain(optax.sgd(rate), tx)
            found = record("vmap", tx, problem)["x"][1:]
        expected = np.stack([*paper(problem, rates)])
        np.testing.assert_allclose(found, expected, atol=1e-5, err_msg=schedule)
