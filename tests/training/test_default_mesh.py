"""On a mesh with explicit axes, a call of a wrapper moves no array of its state."""

import gc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax._src import compiler
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax.algorithms import diloco, local_sgd

EXPLICIT, AUTO = AxisType.Explicit, AxisType.Auto
LOCAL = {
    "local": {},
    "background": {"background": True},
    "report": {"not_finite": "report", "metrics": "mean"},
}
WAYS = [*LOCAL, "data_parallel"]


def trainer(way, types=(EXPLICIT,)):
    """Return a step that exchanges in every fourth call, a state and a batch."""
    has_shards = len(types) == 2
    shape = (2, 2) if has_shards else (4,)
    mesh = jax.make_mesh(shape, ("data", "model")[: len(types)], types)
    tx = optax.sgd(0.1, momentum=0.9)
    gradient = jax.value_and_grad(loss_fn)
    if way == "data_parallel":
        tx = optax.chain(tx, local_sgd(axis_name="data", local_steps=4))
        gradient = bagua_jax.value_and_grad(loss_fn, "data")

    def train_step(state, x):
        loss, grads = gradient(state[0], x)
        updates, opt_state = tx.update(grads, state[1], state[0])
        return (optax.apply_updates(state[0], updates), opt_state), loss

    def normal(shape, spec):
        x = np.random.default_rng(shape).standard_normal(shape, np.float32)
        return jax.device_put(x, NamedSharding(mesh, spec))

    if way == "data_parallel":
        step = bagua_jax.data_parallel(mesh, axis="data", donate=True)(train_step)
    else:
        algorithm = diloco(axis_name="data", local_steps=4)
        workers = bagua_jax.Workers.on(mesh, "data")
        step = bagua_jax.local_training(
            train_step, algorithm, workers, params=lambda s: s[0], **LOCAL[way]
        )
    params = [normal((8, 6), P(None, "model") if has_shards else P()), normal(6, P())]
    return step, (params, tx.init(params)), normal((16, 8), P("data"))


def loss_fn(params, x):
    return jnp.tanh(x @ params[0] + params[1][None]).mean()


def advance(step, state, batch, calls):
    for _ in range(calls):
        state, _ = step(state, batch)
    return state


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
def test_a_call_between_exchanges_transfers_nothing(way, monkeypatch):
    step, state, batch = trainer(way)
    state = advance(step, state, batch, 4)
    moved = []
    put = jax.device_put

    def counted(x, *args, **kwargs):
        moved.extend(jax.tree.leaves(x))
        return put(x, *args, **kwargs)

    monkeypatch.setattr(jax, "device_put", counted)
    new, loss = step(advance(step, state, batch, 2), batch)
    assert len(moved) == 0
    for x in jax.tree.leaves((new["each"] if way in LOCAL else new, loss)):
        assert x.sharding.mesh == batch.sharding.mesh
    with pytest.raises(RuntimeError, match="has been deleted"):
        step(state, batch)


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("second", [EXPLICIT, AUTO], ids=["explicit", "mixed"])
def test_results_and_bytes_are_those_of_automatic_axes(way, second):
    def run(types):
        step, state, batch = trainer(way, types)
        state = advance(step, state, batch, 5)
        sent = bagua_jax.wire.count(step.lower(state, batch).compile())
        return jax.tree.leaves(step(state, batch)), sent.bytes_per_worker

    arrays, sent = run((EXPLICIT, second))
    expected, expected_bytes = run((AUTO, AUTO))
    assert sent == expected_bytes
    for x, y in zip(arrays, expected, strict=True):
        np.testing.assert_array_equal(x, y)
        assert x.sharding.shard_shape(x.shape) == y.sharding.shard_shape(y.shape)


@pytest.mark.release_except("explicit")
@pytest.mark.parametrize("second", [EXPLICIT, AUTO], ids=["explicit", "mixed"])
def test_a_call_of_data_parallel_sends_what_its_lowered_step_does(second, monkeypatch):
    """On this mesh they are two programs."""
    programs = []
    compile_program = compiler.compile_or_get_cached

    def noted(*args, **kwargs):
        programs.append(compile_program(*args, **kwargs))
        return programs[-1]

    step, state, batch = trainer("data_parallel", (EXPLICIT, second))
    monkeypatch.setattr(compiler, "compile_or_get_cached", noted)
    state = advance(step, state, batch, 3)
    called = bagua_jax.wire.count(programs[-1].hlo_modules()[0].to_string())
    lowered = bagua_jax.wire.count(step.lower(state, batch).compile())
    assert called.bytes_per_worker == lowered.bytes_per_worker > 0


@pytest.mark.release
def test_a_state_that_changes_after_many_calls_is_checked_again():
    step, state, batch = trainer("local")
    state = advance(step, state, batch, 3)
    params = state["each"][0]
    bias = params[1]
    params[1] = jax.device_put(np.zeros((4, 7), np.float32), bias.sharding)
    with pytest.raises(ValueError, match=r"must have the shape \(4, 6\)"):
        step(state, batch)
    params[1] = jax.device_put(np.asarray(bias), jax.devices()[0])
    state = advance(step, state, batch, 3)
    last = weakref.ref(state["each"][0][0])
    del state
    gc.collect()
    assert last() is None


@pytest.mark.release
@pytest.mark.parametrize("way", ["local", "data_parallel"])
@pytest.mark.parametrize("flag", [jax.disable_jit, jax.debug_nans])
def test_debugging_flags_keep_the_users_mesh(way, flag):
    step, state, batch = trainer(way)
    state = advance(step, state, batch, 1)
    with flag(True):
        results = step(state, batch)
    assert {x.sharding.mesh for x in jax.tree.leaves(results)} == {batch.sharding.mesh}


@pytest.mark.release
def test_debug_nans_names_the_users_line():
    step, state, batch = trainer("local")
    batch = batch * jnp.inf
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match="default_mesh"):
        step(state, batch)
