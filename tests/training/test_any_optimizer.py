"""Every optimizer of optax equals a plain loop, with every kind of exchange."""

import any_optimizer as plain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from any_optimizer import ALGORITHMS, DATA, OPTIMIZERS, RATE, START, N

import bagua_jax
from bagua_jax import Workers, algorithms
from bagua_jax._internal.in_optax import taking_back

pytestmark = pytest.mark.filterwarnings(
    "ignore:`optimistic_adam` is deprecated", "ignore:.* counts micro-batches"
)

AXIS = "data"
LOCAL = algorithms.local_sgd(axis_name=AXIS, local_steps=plain.LOCAL_STEPS)


def step_of(tx, gradient=None):
    gradient = gradient or bagua_jax.value_and_grad(plain.loss, AXIS)

    def step(state, batch):
        params, old = state
        updates, new = tx.update(gradient(params, batch)[1], old, params)
        return optax.apply_updates(params, updates), new

    return step


def first_state(tx):
    params = jax.tree.map(jnp.array, START)
    return params, tx.init(params)


def on_mesh(step):
    return bagua_jax.data_parallel(jax.make_mesh((N,), (AXIS,)), axis=AXIS)(step)


def last_state(step, state):
    for _ in range(plain.STEPS):
        state = jax.block_until_ready(step(state, DATA))
    return state


def chained(optimizer, name):
    exchange = getattr(algorithms, name)(axis_name=AXIS, **ALGORITHMS[name])
    if name == "gradient_allreduce":
        return optax.chain(exchange, optimizer)
    return optax.chain(optimizer, exchange)


def by_data_parallel(name, algorithm):
    tx = chained(OPTIMIZERS[name](RATE), algorithm)
    return last_state(on_mesh(step_of(tx)), first_state(tx))[0]


def by_loop(name, algorithm, *, declares=False):
    tx = chained(OPTIMIZERS[name](RATE), algorithm)

    def init():
        params = bagua_jax.worker_local(START, AXIS) if declares else START
        return params, tx.init(params)

    loop = Workers.simulate(N, AXIS).loop(init, step_of(tx), inputs=(DATA,), flat=True)
    return last_state(loop.step, loop.init())[0]


def by_declared_loop(name, algorithm):
    return by_loop(name, algorithm, declares=True)


def by_local_training(name, algorithm):
    tx = OPTIMIZERS[name](RATE)
    step = bagua_jax.local_training(
        step_of(tx, jax.value_and_grad(plain.loss)),
        getattr(algorithms, algorithm)(axis_name=AXIS, **ALGORITHMS[algorithm]),
        Workers.simulate(N, AXIS),
        params=lambda state: state[0],
        batch_axes=0,
    )
    return last_state(step, first_state(tx))["each"][0]


@pytest.mark.release_except(
    "mechanize-data_parallel-local_sgd",
    "sam-loop-decentralized",
    "skip_large-declared_loop-local_sgd",
)
@pytest.mark.parametrize(
    ("way", "algorithm"),
    [
        (by_data_parallel, "gradient_allreduce"),
        (by_data_parallel, "local_sgd"),
        (by_loop, "decentralized"),
        (by_declared_loop, "local_sgd"),
        (by_local_training, "diloco"),
    ],
    ids=lambda x: getattr(x, "__name__", x).removeprefix("by_"),
)
@pytest.mark.parametrize("name", [x for x in OPTIMIZERS if x != "constant_pause"])
def test_an_optimizer_equals_the_plain_loop(name, way, algorithm):
    if name in plain.TAKING_BACK and algorithm != "gradient_allreduce":
        with pytest.raises(ValueError, match="undoes every exchange"):
            way(name, algorithm)
    else:
        plain.assert_trained(way(name, algorithm), plain.train(name, algorithm))


@pytest.mark.release
def test_a_branch_leaves_shared_what_all_workers_share():
    guarded = optax.apply_if_finite(optax.trace(0.9), 3)
    mean = algorithms.bytegrad(axis_name=AXIS)
    tx = optax.chain(guarded, mean, optax.adam(RATE))
    params, (before, _, after) = on_mesh(step_of(tx))(first_state(tx), DATA)
    assert before.inner_state.trace["b"].shape == (N, 3)
    assert before.notfinite_count.shape == (N,)
    assert params["b"].shape == after[0].mu["b"].shape == (3,)


def test_a_branch_that_cannot_be_typed_names_a_cure_that_works():
    optimizer = plain.constant_pause(RATE)
    tx = optax.chain(optimizer, LOCAL)
    with pytest.raises(ValueError, match=r"differ\. If .*bagua_jax\.local\(optimizer"):
        on_mesh(step_of(tx))(first_state(tx), DATA)
    tx = optax.chain(bagua_jax.local(optimizer, AXIS), LOCAL)
    found, _ = last_state(on_mesh(step_of(tx)), first_state(tx))
    plain.assert_trained(found, plain.train("constant_pause", "local_sgd"))


def test_a_branch_is_refused_if_worker_axes_would_change_the_program():
    def summed_by_jax(state, batch):
        params, seen = state
        seen = jax.lax.cond(seen == 0, lambda: batch["x"].mean(), lambda: seen)
        return optax.tree.sub(params, jax.grad(plain.loss)(params, batch)), seen

    tx = optax.chain(optax.sgd(RATE, 0.9), LOCAL)

    def deadlocks(state, batch):
        is_small = batch["x"].mean() < 0
        return jax.lax.cond(is_small, step_of(tx), lambda s, _: s, state, batch)

    for step, state in (summed_by_jax, (START, 0.0)), (deadlocks, first_state(tx)):
        with pytest.raises(ValueError, match="a loop or a branch in the step"):
            on_mesh(step)(state, DATA)


AROUND = {
    "alone": lambda tx: tx,
    "guarded": lambda tx: optax.apply_if_finite(tx, 3),
    "scaled": lambda tx: optax.chain(optax.clip(1.0), tx, optax.scale(0.5)),
    "for a part": lambda tx: optax.partition(
        {"one": tx, "other": optax.adam(RATE)}, {"w": "one", "b": "other"}
    ),
}


@pytest.mark.release_except(
    "sam-guarded", "mechanize-scaled", "cocob-scaled", "schedule_free_sgd-alone"
)
@pytest.mark.parametrize("around", AROUND)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_only_optimizers_with_a_snapshot_take_an_exchange_back(name, around):
    tx = AROUND[around](OPTIMIZERS[name](RATE))
    assert taking_back.by_optimizer(tx, START) == (name in plain.TAKING_BACK)


@pytest.mark.release
@pytest.mark.parametrize("name", sorted(OPTIMIZERS.keys() & plain.TAKING_BACK))
def test_with_the_advised_selection_the_workers_stay_together(name):
    tx = OPTIMIZERS[name](RATE)
    step = bagua_jax.local_training(
        step_of(tx, jax.value_and_grad(plain.loss)),
        LOCAL,
        Workers.simulate(N, AXIS),
        params=lambda s: [x for x in jax.tree.leaves(s) if x.dtype == jnp.float32],
        batch_axes=0,
    )
    same = jax.tree.map(lambda x: np.tile(x[: plain.ROWS], (N, 1)), DATA)
    state = first_state(tx)
    for batch in [DATA] * plain.LOCAL_STEPS + [same] * 2:
        state = step(state, batch)
    assert np.ptp(state["each"][0]["w"], axis=0).max() < 1e-6
