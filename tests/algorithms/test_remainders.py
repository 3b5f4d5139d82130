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
from bagua_jax._internal import dither, remainders
from bagua_jax.algorithms.diloco import DiLoCoState

ROWS = [row for row in ONE_EACH if row.own_params]
UNIT = 2.0**-7  # the distance between bfloat16 numbers near 1.5
MOVES = np.float32([[-UNIT], [0], [0], [0]]) * np.ones(8, np.float32)


def own(state):
    """The state of fedprox follows that of its optimizer."""
    return state[1] if type(state) is tuple else state


def final(tx, dtype, moves=MOVES, steps=40):
    """Return the workers' models and states after some steps."""

    def worker(move):
        def step(carry, _):
            update, state = tx.update(move, carry[1], carry[0])
            return (optax.apply_updates(carry[0], update), state), None

        w = jnp.full(len(move), 1.5, dtype)
        return jax.lax.scan(step, (w, tx.init(w)), None, steps)[0]

    return jax.jit(jax.vmap(worker, axis_name="workers"))(jnp.asarray(moves, dtype))


@pytest.mark.release_except("local_sgd-4")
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
        assert "remainder" in own(jax.eval_shape(init, params))._fields, row.algorithm


@pytest.mark.release_except("delayed_choco*")
@pytest.mark.parametrize("row", ROWS, ids=ids(ROWS))
def test_bfloat16_parameters_and_remainders_follow_the_float32_run(row):
    right, wide = final(row.make("workers"), jnp.float32)
    w, state = final(row.make("workers"), jnp.bfloat16)
    wide, state = own(wide), own(state)
    assert "remainder" not in wide._fields and isinstance(state, type(wide))
    sends_bfloat16 = row.algorithm == "decentralized"
    atol = UNIT if sends_bfloat16 else UNIT / 8
    np.testing.assert_allclose(w + state.remainder, right, atol=atol)
    np.testing.assert_allclose(np.float32(w), right, atol=UNIT)


@pytest.mark.release
def test_states_without_remainders_open_and_go_on():
    tx = algorithms.diloco(axis_name="workers", local_steps=3)
    w, new = final(tx, jnp.bfloat16)
    old, like = DiLoCoState(*new[:-1]), jax.vmap(tx.init)(w)
    for stored in saving.to_arrays(old), pickle.loads(pickle.dumps(old)):
        found = saving.upgrade(stored, like)
        assert type(found) is type(new) and not found.remainder.any()
        assert found.count[0] == 40 and np.all(found.anchor == new.anchor)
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


@pytest.mark.release_except("bfloat16")
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_the_dither_takes_a_neighbouring_value_without_a_bias(dtype):
    rng = np.random.default_rng(0)
    x = np.float32(rng.normal(size=5000) * 10 ** rng.uniform(-7, 4, 5000))
    draw = jax.jit(jax.vmap(lambda x, k: dither.rounded(x, dtype, k), (None, 0)))
    found, near = np.asarray(draw(x, np.arange(640))), x.astype(dtype)
    away = np.where(x > near, np.inf, -np.inf).astype(dtype)
    other = np.float32(np.nextafter(near, away))
    assert np.all((found == np.float32(near)) | (found == other))
    error = found.mean(0, dtype=float) - x
    assert np.all(np.abs(error) <= 0.012 * np.abs(other - np.float32(near)))
    kept = np.float32([*near, 0, np.inf, -np.inf, np.nan])
    np.testing.assert_array_equal(draw(kept, np.arange(50)), np.tile(kept, (50, 1)))


@pytest.mark.release_except("edit-local_steps=3-bucket_bytes=4")
@pytest.mark.parametrize("row", ROWS, ids=ids(ROWS))
def test_small_moves_add_up_without_remainders(row):
    whole, rng = row.make("workers"), np.random.default_rng(0)
    tx = whole._replace(init=lambda w: remainders.change(whole.init(w), lambda _: None))
    moves = -UNIT / 16 * rng.uniform(0.9, 1.1, (4, 256))
    (right, wide), (w, state) = (final(tx, x, moves, 100) for x in ("f4", "bfloat16"))
    assert jax.tree.structure(state) == jax.tree.structure(wide)
    assert abs(np.mean(right - 1.5)) > UNIT / 2
    # The first selects the largest moves. The second's gradient sees the rounding.
    rtol = {"sparse_loco": 0.5, "fedprox": 0.25}.get(row.algorithm, 0.1)
    np.testing.assert_allclose(np.mean(np.float32(w) - 1.5), np.mean(right - 1.5), rtol)


@pytest.mark.release_except("one_peer_exponential-8-float16")
@pytest.mark.parametrize(
    ("topology", "n", "dtype"),
    [("ring", 8, "bfloat16"), ("one_peer_exponential", 8, "float16")]
    + [("complete", n, "bfloat16") for n in (1, 2, 3, 8)],
)
def test_decentralized_sends_narrow_messages_and_loses_no_move(topology, n, dtype):
    tx = algorithms.decentralized(
        axis_name="workers", topology=topology, combine="after", bucket_bytes=4000
    )
    workers, unit = Workers.devices(n), float(jnp.finfo(dtype).eps)

    def train(move):
        def step(carry, _):
            updates = jax.tree.map(lambda p: jnp.full_like(p, move), carry[0])
            updates, state = tx.update(updates, carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        w = [jnp.full(size, 1.5, dtype) for size in (4801, 2400)]
        w = bagua_jax.worker_local(w, "workers")
        w, state = jax.lax.scan(step, (w, tx.init(w)), length=40)[0]
        return jnp.concatenate(w), jnp.concatenate(state.remainder)

    moves, program = -unit * np.eye(n)[0], workers.spmd(train, in_specs=workers.spec)
    w, rest = map(np.float64, program(moves))
    error = ((w + rest).mean(0) - 1.5) / unit + 40 / n
    if topology == "complete":
        assert np.all(w == w[0]) and abs(error.mean()) < 0.2 and error.std() < 3
    else:
        assert abs(error).max() < 0.02
    sent = bagua_jax.wire.intended(program.lower(moves)).bytes_per_worker
    copies = {"ring": 2, "one_peer_exponential": 1, "complete": 2 * (n - 1) / n}[
        topology
    ]
    assert sent == pytest.approx(40 * copies * 2 * 7201, rel=0.01)
