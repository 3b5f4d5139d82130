"""The builders assemble every algorithm, ours and a user's, in the same way."""

import dataclasses
import functools
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from table import ONE_EACH, ids

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, testing
from bagua_jax._internal import facts
from bagua_jax.algorithms import gradients, precision, weights
from bagua_jax.algorithms.local_sgd import LocalSGDState
from bagua_jax.entries import Facts
from bagua_jax.testing import algorithms as checks

pytestmark = pytest.mark.quick

AXIS = "workers"


@pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))
def test_each_algorithm_returns_what_a_builder_has_made(row):
    """Its file adds no wrapper: the outermost function is the kit's."""
    update = row.case.factory.__wrapped__(axis_name=AXIS, **row.options).update
    while isinstance(update, functools.partial):
        assert update.func.__module__ == facts.__name__
        update = update.args[0]
    kit = "_assembly", "_one_copy", "weights._transforms"
    assert update.__module__.removeprefix("bagua_jax.algorithms.") in kit


def test_facts_belong_to_one_update_and_to_no_wrapper():
    tx = algorithms.gradient_allreduce(axis_name=AXIS)
    assert facts.of(tx) == Facts(True, True, share=1.0, is_guarded=True)
    doubled = functools.wraps(tx.update)(lambda g, *rest: tx.update(2 * g, *rest))
    assert facts.of(tx._replace(update=doubled)) == facts.of(optax.chain(tx)) == Facts()
    assert facts.of(bagua_jax.stacked(tx)) == Facts(True, True)


def test_the_facts_of_a_users_algorithm_reach_the_exchange():
    stated = gradients.facts_of_mean(compressors.cast("bfloat16"))
    tx = gradients.transform("mine", tuple, tuple, AXIS, facts=stated)
    assert facts.of(tx).share == 0.5
    with pytest.raises(ValueError, match="mine: facts must be .*Facts, got {'share"):
        gradients.transform("mine", tuple, tuple, AXIS, facts={"share": 1})


def tracking(*, axis_name, recovers=True):
    """EF21, with a plain tuple as its state."""
    send = gradients.Sender("tracking", compressors.topk(0.5), axis_name)

    def init(x):
        return bagua_jax.worker_local(precision.zeros(x), axis_name), precision.zeros(x)

    def step(grads, state, x, plan, client):
        mean, own = send(grads, plan, minus=state[0])
        h_i, h = optax.tree.add(state, (own, mean))
        return h, (h_i, h)

    def recover(state, restart):
        return restart.with_mean(*state), state[1]

    options = {"recover": recover} if recovers else {}
    return gradients.transform("tracking", init, step, axis_name, **options)


def test_the_check_of_a_restart_fails_without_recover_and_names_that_cure():
    name = checks.a_restart_from_one_device_converges.__name__
    only = {"workers": [3], "skip": {x.__name__ for x in testing.CHECKS} - {name}}
    with pytest.raises(
        AssertionError, match=rf"{name}.* off the optimum.*\n.*recover="
    ):
        testing.check_algorithm(tracking, "gradient", {"recovers": False}, **only)
    testing.check_algorithm(tracking, "gradient", **only)


def loop_of(n, tx):
    def init():
        return jnp.zeros(5000), tx.init(jnp.zeros(5000))

    def step(state, target):
        updates, opt = tx.update(state[0] - target, state[1], state[0])
        return state[0] - 0.1 * updates, opt

    targets = jax.random.normal(jax.random.key(n), (n, 5000))
    loop = Workers.simulate(n).loop(init, step, inputs=(targets,))
    return loop, lambda state: loop.step(state, targets)


@pytest.mark.release
@pytest.mark.parametrize("gone", [(), (2,)])
def test_recover_also_mends_a_resized_state(gone):
    tx = tracking(axis_name=AXIS)
    (old, old_step), (new, new_step) = loop_of(3, tx), loop_of(2, tx)
    state = pickle.loads(pickle.dumps(old_step(old_step(old.init()))))
    state = bagua_jax.resize(state, old.specs, new.init(), workers=2, gone=gone)
    h_i, h = new_step(state)[1].inner.inner
    np.testing.assert_allclose(h_i.mean(0), h, atol=1e-6)


@pytest.mark.release
def test_a_state_from_before_recover_was_added_goes_on():
    loop, step = loop_of(3, tracking(axis_name=AXIS, recovers=False))
    state = step(loop.init())
    tx = tracking(axis_name=AXIS)
    axes = jax.tree.map(lambda spec: 0 if spec else None, loop.specs[1])
    update = jax.vmap(tx.update, (0, axes), (None, axes), axis_name=AXIS)
    _, new = update(jnp.ones((3, 5000)), state[1])
    assert jax.tree.structure(new) == jax.tree.structure(state[1])


def test_recover_sees_the_state_of_step_also_with_16_bit_parameters():
    seen = []

    def init(x):
        return LocalSGDState(jnp.int32(0))

    def step(x, state, plan):
        seen.append(type(state))
        return weights.average(x, plan, AXIS), state

    def recover(state, restart):
        seen.append(type(state))
        return state

    tx = weights.transform("mine", init, step, AXIS, recover=recover)
    x = jnp.ones((2, 3), jnp.bfloat16)
    state = jax.vmap(tx.init)(x)
    _, new = jax.eval_shape(jax.vmap(tx.update, axis_name=AXIS), x, state, x)
    assert seen[0] is seen[1] and new.inner.remainder.shape == (2, 3)


def test_a_step_on_weights_that_asks_for_client_needs_the_length_of_its_round():
    def step(grads, state, x, plan, client):
        return client.at_end(client.mean, x - grads), state

    build = functools.partial(weights.transform_updates, "mine", lambda x: (), step)
    with pytest.raises(ValueError, match="mine: .* local_steps=1 if it communicates"):
        build(AXIS)
    tx = build(AXIS, local_steps=1)
    update = jax.vmap(lambda x: tx.update(x / 2, tx.init(x), x)[0], axis_name=AXIS)
    assert update(jnp.array([2.0, 6.0])).tolist() == [0.0, -4.0]


def test_a_recover_that_returns_no_state_is_refused():
    tx = gradients.transform("mine", jnp.copy, tuple, AXIS, recover=lambda *_: None)
    with pytest.raises(ValueError, match="mine: recover must return a state like"):
        jax.vmap(lambda g: tx.update(g, tx.init(g)), axis_name=AXIS)(jnp.ones((2, 3)))


# Copies of the model: those of version 0.16, which had no recovery and no guard.
TEMPORARY = {
    "low_precision_decentralized": ({}, 1.69),
    "ef21": ({"compressor": compressors.topk(0.1)}, 1.99),
    "powersgd": ({}, 1.57),
}


@pytest.mark.release
@pytest.mark.skipif(jax.__version_info__ < (0, 12), reason="another compiler")
@pytest.mark.parametrize("name", TEMPORARY)
def test_rare_cases_need_little_temporary_memory(name):
    options, unprotected = TEMPORARY[name]
    entry = algorithms.REGISTRY[name]
    tx = testing.Case(entry.factory, entry.placement, options).chain(
        AXIS, optax.sgd(0.1)
    )
    workers = Workers.devices(4)
    params = [jax.ShapeDtypeStruct((1024, 1024), "float32")] * 16

    def init(x):
        x = bagua_jax.worker_local(x, AXIS)
        return x, tx.init(x)

    def step(carry):
        updates, state = tx.update(carry[0], carry[1], carry[0])
        return optax.apply_updates(carry[0], updates), state

    program = workers.spmd(step, (workers.specs(init, params),), donate_argnums=0)
    compiled = program.lower(jax.eval_shape(workers.spmd(init), params)).compile()
    assert compiled.memory_analysis().temp_size_in_bytes / 2**26 < unprotected + 0.3


def first_update(tx, updates, params):
    def update(g, x):
        return tx.update(g, tx.init(x), x)[0]

    return jax.jit(jax.vmap(update, axis_name="w"))(updates, params).tolist()


def test_the_function_of_a_compressor_need_not_be_hashable():
    top = compressors.topk(0.5)

    @dataclasses.dataclass
    class Clipped:
        bound: float

        def __call__(self, key, x, state):
            return top.compress(key, x.clip(max=self.bound), state)

    codec = top._replace(compress=Clipped(3.0))
    tx = algorithms.compressed_mean(codec, axis_name="w", plan="all_gather")
    g = np.float32([[1, 5], [2, 0]])
    assert first_update(tx, g, g) == [[1, 1.5]] * 2


@pytest.mark.parametrize(("model_copy", "move"), [("last", 1), (None, 0)])
def test_models_stay_personal_without_model_copy(model_copy, move):
    def init(params):
        return {"count": jnp.int32(0), "last": params}

    def step(x, state, plan):
        progress = optax.tree.sub(x, state["last"])
        x += (jax.lax.pmean(progress, "w") - progress) / 2
        return x, {"count": state["count"] + 1, "last": x}

    tx = weights.transform("personal", init, step, "w", model_copy=model_copy)
    models = np.float32([[0], [4]])
    assert first_update(tx, 0 * models, models) == [[move], [-move]]


def test_a_step_that_returns_one_array_is_refused_even_if_it_unpacks():
    def step(g, state, params, plan):
        return jnp.stack([g, state])

    tx = gradients.transform("stacked", jnp.zeros_like, step, "w")
    g = np.float32([[1], [3]])
    with pytest.raises(ValueError, match="step must return the pair"):
        first_update(tx, g, g)
