"""A script's own checkpoint holds the state of every algorithm, with no extra line."""

import pickle
import subprocess
import sys

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from compatibility import states
from flax import serialization
from flax.training.train_state import TrainState
from table import ROWS, Row

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, saving
from bagua_jax._internal import placeholders
from bagua_jax.error_feedback import Memory

PARAMS = {"kernel": np.ones((96, 64), "f4"), "bias": np.ones(64, "f4")}
MEMORIES = {"owners": Memory(owners=(4,)), "int8": Memory(dtype="int8")}
CASES = (
    {f"first-{row.algorithm}": row for row in states.rows()}
    | {row.id: row for row in ROWS}
    | {
        name: Row(
            "compressed_mean", {"compressor": compressors.sign("l1"), "memory": x}
        )
        for name, x in MEMORIES.items()
    }
)


def train_state(tx, dtype=jnp.float32):
    params = jax.tree.map(lambda x: jnp.asarray(x, dtype), PARAMS)
    return TrainState.create(apply_fn=None, params=params, tx=tx)


def other(x):
    """Change a leaf, so that a restore which keeps its target is noticed."""
    if isinstance(x, int):
        return x + 7
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
        return jax.random.wrap_key_data(other(jax.random.key_data(x)), dtype=x.dtype)
    return jax.device_put((np.asarray(x) + 1).astype(x.dtype))


def assert_same(found, expected):
    found, expected = jax.tree.map(jnp.asarray, (found, expected))
    chex.assert_trees_all_equal_shapes_and_dtypes(found, expected)
    chex.assert_trees_all_equal(states.plain(found), states.plain(expected))


@pytest.mark.release
@pytest.mark.parametrize("name", CASES)
def test_flax_orbax_and_pickle_restore_a_train_state(name, tmp_path):
    tx = CASES[name].chain("data")
    fresh = [train_state(tx, dtype) for dtype in (jnp.float32, jnp.bfloat16)]
    saved = jax.tree.map(other, fresh)
    for state in saved, jax.device_get(saved):
        assert_same(
            serialization.from_bytes(fresh, serialization.to_bytes(state)), saved
        )
        arrays = [x.replace(tx=None) for x in state]  # no optax chain can be pickled
        assert_same(pickle.loads(pickle.dumps(arrays)), arrays)
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "1", saved)
        checkpointer.wait_until_finished()
        assert_same(checkpointer.restore(tmp_path / "1", fresh), saved)


@pytest.mark.quick
@pytest.mark.parametrize("impl", ["threefry2x32", "rbg"])
def test_flax_restores_keys_from_integers_and_from_keys(impl):
    algorithms.bytegrad(axis_name="data").init(PARAMS)
    like, keys = (jax.random.split(jax.random.key(k, impl=impl)) for k in (0, 1))
    assert_same(serialization.from_bytes(like, serialization.to_bytes(keys)), keys)
    assert_same(serialization.from_state_dict(like, keys), keys)


@pytest.mark.release
def test_keys_are_registered_only_with_flax_and_keep_another_handler():
    program = """if True:
        import sys, jax, bagua_jax
        tx = bagua_jax.algorithms.qadam(0.1, axis_name="data")
        x = jax.numpy.ones((1, 3))
        state = jax.vmap(tx.init)(x)
        bagua_jax.unreplicate(jax.vmap(tx.init)(x.repeat(jax.device_count(), 0)))
        assert "flax" not in sys.modules
        from flax import serialization
        jax.eval_shape(jax.vmap(tx.update, axis_name="data"), x, state, x)
        serialization.to_bytes(state)
        mine = lambda key: "mine"
        serialization.register_serialization_state(type(state.key), mine, None, True)
        assert serialization.to_state_dict(tx.init(x))["key"] == "mine"
    """
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.quick
def test_python_numbers_pass_through_arrays(tmp_path):
    state = {"tokens": 2**40 + 1, "best": 0.1, "done": True, "step": jnp.int32(7)}
    like = {"tokens": 0, "best": 0.0, "done": False, "step": 0}
    np.savez(tmp_path / "state.npz", **saving.to_arrays(state))
    with np.load(tmp_path / "state.npz") as file:
        for found in saving.from_arrays(file, like), saving.upgrade(state, like):
            assert found == state
            assert jax.tree.map(type, found) == jax.tree.map(type, like)
        assert saving.from_arrays(file, state) == state
    assert_same(saving.from_arrays(saving.to_arrays(7), jnp.int32(0)), jnp.int32(7))
    with pytest.raises(ValueError, match=r"leaf \[0\] is \(\(\), .* but \(\(4,\)"):
        saving.from_arrays({"[0]": np.zeros(4, "i4")}, [0])


@pytest.mark.quick
def test_our_files_have_no_placeholders_of_powersgd():
    """So the result of ``to_arrays`` is still the target for an older checkpoint."""
    tx = algorithms.powersgd(axis_name="workers")
    state = tx.init(PARAMS)
    assert [k for k in saving.to_arrays(state) if "basis" in k] == [".basis['kernel']"]
    assert "basis/bias" not in bagua_jax.exchange_state(tx, Workers.simulate(2), PARAMS)
    nested = serialization.msgpack_restore(serialization.to_bytes(state))
    for stored in saving.to_arrays(state), nested, jax.tree.leaves(state):
        assert_same(saving.upgrade(stored, state), state)


@pytest.mark.quick
def test_a_stored_run_knows_the_state_of_powersgd_by_its_released_shapes():
    state = jax.eval_shape(algorithms.powersgd(axis_name="data", rank=3).init, PARAMS)
    shapes = jax.tree.map(lambda x: x.shape, placeholders.emptied(state).basis)
    assert shapes == {"kernel": (64, 3), "bias": (0, 3)}


@pytest.mark.release
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_powersgd_trains_and_resizes_a_state_with_empty_placeholders(where):
    tx = algorithms.powersgd(axis_name="workers", warmup_steps=1)

    def step(state, x):
        grads = jax.tree.map(lambda w: jnp.sin(x * w.cumsum(0)), state[0])
        means, feedback = tx.update(grads, state[1])
        return optax.apply_updates(state[0], means), feedback

    x = np.float32([1, 2])
    init = lambda: (PARAMS, tx.init(PARAMS))  # noqa: E731
    two = getattr(Workers, where)(2).loop(init, step, inputs=(x,), donate=False)
    new = two.step(two.init(), x)
    old = new[0], new[1]._replace(basis=new[1].basis | {"bias": jnp.zeros((0, 2))})
    old, new = two.step(old, x), two.step(new, x)
    assert_same(saving.upgrade(old, new), new)
    like = two.on(Workers.simulate(3)).init()
    assert_same(*(bagua_jax.resize(s, two.specs, like, workers=3) for s in (old, new)))
