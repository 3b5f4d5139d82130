"""Optimizers with a frozen variance, with and without its revision."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from oracles import one_bit_adam, one_bit_lamb, qadam, zero_one_adam

from bagua_jax import compressors
from bagua_jax.algorithms import REGISTRY

N, SIZE, STEPS, WARMUP, RATE = 3, 5000, 40, 12, 0.01
WHOLE = [np.arange(SIZE)]
ADAM = 0.9, 0.999, 1e-8
REFRESHES = zero_one_adam.variance_steps(2, WARMUP)
SYNCS = zero_one_adam.sync_steps(WARMUP, 4, 4, STEPS)
ORACLES = {
    "qadam": lambda bound: qadam.oracle(
        RATE, WHOLE, WARMUP, compressed=False, bound=bound
    ),
    "one_bit_adam": lambda bound: one_bit_adam.oracle(
        RATE, WHOLE, WARMUP, *ADAM, np.copy, bound
    ),
    "one_bit_lamb": lambda bound: one_bit_lamb.oracle(
        RATE, WHOLE, WHOLE, WARMUP, *ADAM, 0, one_bit_lamb.LIMITS, np.copy, bound
    ),
    "zero_one_adam": lambda bound: zero_one_adam.oracle(
        lambda t: RATE, WHOLE, REFRESHES, SYNCS, *ADAM, np.copy, bound
    ),
}
every_optimizer = pytest.mark.parametrize("name", ORACLES)


def gradients(rare=0):
    """Return [N, STEPS, SIZE]; the first entries are tiny or 0 in the warm-up."""
    grads = np.random.default_rng(0).uniform(0.5, 1.5, (N, STEPS, SIZE))
    grads[:, : WARMUP + 9, :rare] *= np.geomspace(1e-6, 1, rare)
    grads[:, : WARMUP + 3, rare : 2 * rare] = 0
    grads[:, WARMUP + 5 :, 3 * rare // 2 : 2 * rare] = 0
    return grads.astype(np.float32)


def trained(name, grads, **options):
    if name == "zero_one_adam":
        options |= {"var_freeze_step": WARMUP, "var_update_scaler": 2}
        options |= {"local_step_scaler": 4, "local_step_clipper": 4}
    else:
        options |= {"warmup_steps": WARMUP}
    tx = REGISTRY[name].factory(RATE, compressors.identity(), axis_name="w", **options)

    def step(carry, g):
        x, state = carry
        updates, state = tx.update(g, state, x)
        return (x + updates, state), x + updates

    def train(grads):
        return jax.lax.scan(step, (jnp.ones(SIZE), tx.init(jnp.ones(SIZE))), grads)[1]

    return np.asarray(jax.jit(jax.vmap(train, axis_name="w"))(grads))


@pytest.mark.release_except("True-one_bit_lamb")
@every_optimizer
@pytest.mark.parametrize("revises", [True, False])
def test_rare_words_follow_the_oracle_of_each_rule(name, revises):
    grads = gradients(rare=40)
    models = trained(name, grads, revise_variance=revises)
    oracle = ORACLES[name](10 if revises else np.inf)
    state = oracle.init(np.ones((N, SIZE)))
    for t in range(STEPS):
        state = oracle.step(state, grads[:, t].astype(float), t, None)
        np.testing.assert_allclose(models[:, t], state["x"], rtol=1e-3, atol=1e-3)
    assert (np.abs(models).max() < 50) == revises


@pytest.mark.release_except("one_bit_lamb")
@every_optimizer
def test_a_healthy_run_keeps_the_numbers_of_the_paper(name):
    published = trained(name, gradients(), revise_variance=False)
    # These are two programs, which some processors round differently.
    np.testing.assert_allclose(trained(name, gradients()), published, 1e-5, 1e-6)


@pytest.mark.release_except("qadam")
@every_optimizer
def test_the_bound_hides_no_infinity(name):
    grads = gradients()
    grads[0, 29, 0] = np.inf  # between two synchronizations of zero_one_adam
    assert not np.isfinite(trained(name, grads)[0, 29, 0])
