"""Test that small moves of bfloat16 parameters add up in weight-side algorithms."""

import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from table import ONE_EACH, ids

import bagua_jax
from bagua_jax import Workers, algorithms, saving
from bagua_jax.algorithms.diloco import DiLoCoState

ROWS = [row for row in ONE_EACH if row.own_params]
UNIT = 2.0**-7  # the distance between bfloat16 numbers near 1.5
MOVES = np.float32([[-UNIT], [0], [0], [0]]) * np.ones(8, np.float32)


def final(tx, dtype, moves=MOVES):
    """Return the workers' models and states after 40 steps."""

    def worker(move):
        def step(carry, _):
            update, state = tx.update(move, carry[1], carry[0])
            return (optax.apply_updates(carry[0], update), state), None

        w = jnp.full(8, 1.5, dtype)
        return jax.lax.scan(step, (w, tx.init(w)), None, 40)[0]

    return jax.jit(jax.vmap(worker, axis_name="workers"))(jnp.asarray(moves, dtype))


@pytest.mark.parametrize("local_steps", [1, 4])
@pytest.mark.parametrize("name", ["diloco", "local_sgd"])
def test_a_mean_move_of_a_quarter_of_a_unit_adds_up(name, local_steps):
    plain = (
        {"outer_learning_rate": 1.0, "outer_momentum": 0.0} if name == "diloco" else {}
    )
    tx = getattr(algorithms, name)(
        axis_name="workers", local_steps=local_steps, **plain
    )
    assert np.all(final(tx, jnp.bfloat16)[0] == 1.421875)


def test_every_algorithm_with_its_own_model_keeps_remainders():
    params = jnp.ones((4, 8), jnp.bfloat16)
    for row in ROWS:
        init = jax.vmap(row.make("workers").init, axis_name="workers")
        assert "remainder" in jax.eval_shape(init, params)._fields, row.algorithm


@pytest.mark.slow
@pytest.mark.sampled(5)
@pytest.mark.parametrize("row", ROWS, ids=ids(ROWS))
def test_bfloat16_parameters_and_remainders_follow_the_float32_run(row):
    right, wide = final(row.make("workers"), jnp.float32)
    w, state = final(row.make("workers"), jnp.bfloat16)
    assert "remainder" not in wide._fields and isinstance(state, type(wide))
    np.testing.assert_allclose(w + state.remainder, right, atol=UNIT / 8)
    np.testing.assert_allclose(np.float32(w), right, atol=UNIT)


def test_states_without_remainders_open_and_go_on():
    tx = algorithms.diloco(axis_name="workers", local_steps=3)
    w, new = final(tx, jnp.bfloat16)
    old, like = DiLoCoState(*new[:-1]), jax.vmap(tx.init)(w)
    for stored in saving.to_arrays(old), pickle.loads(pickle.dumps(old)):
        found = saving.upgrade(stored, like)
        assert type(found) is type(new) and not found.remainder.any()
        assert found.count[0] == 40 and np.all(
            found.outer_velocity == new.outer_velocity
        )
    _, after = jax.vmap(tx.update, axis_name="workers")(w, old, w)
    assert type(after) is DiLoCoState
    copy = pickle.loads(pickle.dumps(new))
    assert type(copy) is type(new) and np.all(copy.remainder == new.remainder)


def test_only_narrow_leaves_have_remainders_and_such_states_can_be_resized():
    tx = algorithms.async_model_average(axis_name="workers", local_steps=3, staleness=1)

    def init():
        params = {"a": jnp.ones(2, jnp.bfloat16), "b": jnp.ones(2)}
        params = bagua_jax.worker_local(params, "workers")
        return params, tx.init(params)

    def step(state, x):
        updates, opt = tx.update(jax.tree.map(lambda p: p * x, state[0]), *state[::-1])
        return optax.apply_updates(state[0], updates), opt

    two, three = (
        Workers.simulate(n).loop(init, step, inputs=(jnp.ones(n),)) for n in (2, 3)
    )
    state = two.step(two.init(), jnp.float32([2**-10, 0]))
    assert state[1].remainder["b"] is None
    assert state[1].remainder["a"][:, 0].tolist() == [2**-10, 0]
    state = bagua_jax.resize(state, two.specs, three.init(), workers=3)
    assert three.step(state, jnp.zeros(3))[1].count == 2
