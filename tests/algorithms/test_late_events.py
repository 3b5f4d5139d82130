"""Every algorithm bears late loading, an edit, a restart and the loss of a worker."""

import collections
import dataclasses
import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from table import ONE_EACH, ROWS, Row

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, wire
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax.algorithms import weights

AXIS = "workers"
# Options under which more of the state matters.
FURTHER = [
    Row("scaffold", {"local_steps": 3, "outer_learning_rate": 1.5}),
    Row("diloco", {"local_steps": 2, "warmup_steps": 3}),
    Row("compressed_mean", {"compressor": compressors.powersgd(1)}),
    *(row for row in ROWS if row.algorithm == "compressed_mean"),
]
EVERY = {row.id: row for row in [*ONE_EACH, *FURTHER]}


def model(seed, *rows, dtype=np.float32):
    rng = np.random.default_rng(seed)
    shapes = {"bias": (5,), "kernel": (24, 16)}
    return {k: rng.normal(size=rows + x).astype(dtype) for k, x in shapes.items()}


PERIOD = 97
TARGETS = jax.tree.map(
    lambda own, noise: 0.3 * own + 0.1 * noise, model(2, 4, 1), model(3, 4, PERIOD)
)


def training(row, workers, dtype=np.float32):
    """Return ``init``, ``train(state, steps) -> state``, and the specs."""
    axis = workers.axis_name
    # At the usual rate, error feedback is unstable at rank 1. With signs it is stable
    # only until a large residual disturbs it.
    is_coarse = row.algorithm == "powersgd" or row.id.endswith("=sign(l1)")
    tx = row.chain(axis, optax.sgd(0.02) if is_coarse else None)

    def init(at_init, loaded):
        if row.own_params:
            at_init, loaded = bagua_jax.worker_local((at_init, loaded), axis)
        return loaded, tx.init(at_init), jnp.zeros((), jnp.int32)

    def step(state, targets):
        x, opt, t = state

        def gradient(x):
            return {k: x[k] - targets[k][t % PERIOD].astype(dtype) for k in x}

        updates, opt = tx.update(gradient(x), opt, x, **extra_args(gradient))
        return optax.apply_updates(x, updates), opt, t + 1

    def steps(state, targets, count):
        return jax.lax.fori_loop(0, count, lambda _, s: step(s, targets), state)

    specs = workers.specs(init, *[model(0, dtype=dtype)] * 2)
    run = workers.spmd(steps, in_specs=(specs, workers.spec, P()))
    return (
        workers.spmd(init),
        lambda state, count: jax.block_until_ready(run(state, TARGETS, count)),
        specs,
    )


@functools.lru_cache(maxsize=1)
def simulated(name):
    return training(EVERY[name], Workers.simulate(4))


def late_loading(name):
    init, train, _ = simulated(name)
    late, early = (train(init(model(seed), model(1)), 40)[0] for seed in (0, 1))
    chex.assert_trees_all_equal(late, early)


def distances(train, state, stretches):
    """Return the mean model's distance from the optimum after each stretch of steps."""
    optimum = TARGETS["kernel"].mean((0, 1))
    found = []
    for steps in stretches:
        state = train(state, steps)
        mean = np.reshape(state[0]["kernel"], (-1, *optimum.shape)).mean(0)
        found.append(np.sqrt(np.mean(np.square(mean - optimum))))
    return np.array(found)


def late_edit(name):
    """An edit does not grow much, and training then undoes it."""
    init, train, _ = simulated(name)
    x, *rest = old = train(init(model(1), model(1)), 601)
    edited = jax.tree.map(lambda x: x + 0.5, x), *rest
    kept, moved = (distances(train, s, [2] * 30 + [1500]) for s in (old, edited))
    assert moved.max() < kept.max() + 0.75
    assert moved[-1] < 1.5 * kept[-1] + 0.02


def restart_from_one_device(name):
    """All workers get the state of the first, as after ``x[0]``. No harm lasts."""
    init, train, specs = simulated(name)
    old = train(init(model(1), model(1)), 601)
    first = jax.tree.map(
        lambda x, s: x if s == P() else x[np.zeros(4, int)], old, specs
    )
    kept, restarted = (distances(train, s, [1500] + [3] * 10) for s in (old, first))
    assert restarted.mean() < 1.5 * kept.mean() + 0.005


def late_loss_of_a_worker(name):
    """A spare takes over. The harm is that of a few steps, and it does not last."""
    init, train, specs = simulated(name)
    fresh = init(model(1), model(1))
    old = train(fresh, 3001)

    def errors(gone):
        state = bagua_jax.resize(old, specs, fresh, workers=4, gone=gone)
        return distances(train, state, [3] * 40 + [300] + [3] * 10)

    kept, lost = map(errors, ((), (3,)))
    assert lost.max() < 1.5 * kept.max() + 0.02  # the survivors' optimum is 0.09 away
    assert lost[-10:].mean() < 1.5 * kept[-10:].mean() + 0.005


@pytest.mark.release_except(
    "*-late_loading",
    "*-late_edit",
    "*-restart_from_one_device",
    "* rounding=stochastic*-late_loss_of_a_worker",
    "*-rank=1-momentum=0.5-late_loss_of_a_worker",
    "overlapped_push-staleness=2-late_loss_of_a_worker",
    "*-min_compression=1.0-late_loss_of_a_worker",
    "*-outer_learning_rate=1.5-late_loss_of_a_worker",
)
@pytest.mark.parametrize(
    "contract",
    [late_loading, late_edit, restart_from_one_device, late_loss_of_a_worker],
)
@pytest.mark.parametrize("name", EVERY)
def test_every_algorithm_bears(name, contract):
    contract(name)


@pytest.mark.release_except("low_precision_decentralized-shape3-4-float32")
@pytest.mark.parametrize(
    ("name", "shape", "devices", "dtype"),
    [
        ("diloco", 4, 4, jnp.bfloat16),
        ("acco", 4, 4, np.float32),
        ("slowmo", 4, 2, np.float32),
        ("low_precision_decentralized", (2, 2), 4, np.float32),
    ],
)
def test_late_loading_on_devices(name, shape, devices, dtype):
    row = next(row for row in ONE_EACH if row.algorithm == name)
    workers = Workers.devices(shape, devices=jax.devices()[:devices])
    init, train, _ = training(row, workers, dtype)
    random, loaded = (model(seed, dtype=dtype) for seed in (0, 1))
    late, early = (train(init(x, loaded), 7)[0] for x in (random, loaded))
    chex.assert_trees_all_equal(late, early)


@pytest.mark.release_except("3")
@pytest.mark.parametrize("n", [2, 3, 8])
def test_workers_that_start_apart_meet_and_their_common_leaves_count_as_loaded(n):
    tx = algorithms.diloco(axis_name=AXIS, local_steps=1)

    def step(x):
        zeros = optax.tree.zeros_like(x)
        return optax.apply_updates(x, tx.update(zeros, tx.init(zeros), x)[0])

    # The heads differ only in the order of their elements.
    start = {"base": jnp.ones((n, 5000)), "head": jnp.eye(n, 5000)}
    end = jax.jit(jax.vmap(step, axis_name=AXIS))(start)
    np.testing.assert_array_equal(end["base"], 1)
    for head in end["head"]:
        np.testing.assert_allclose(head, 0.7 * 1.9 * start["head"].mean(0), atol=1e-6)


@pytest.mark.release_except("False")
@pytest.mark.parametrize("is_simulated", [True, False])
def test_a_state_that_is_stored_once_stays_so(is_simulated):
    tx = algorithms.slowmo(0.1, axis_name=AXIS, local_steps=2)
    state = tx.init(jnp.zeros(3))

    def step(x):
        return tx.update(x.ravel(), state, x.ravel())[1]

    if is_simulated:
        mapped = jax.vmap(step, out_axes=None, axis_name=AXIS)
    else:
        mesh = Workers.devices(3).mesh
        mapped = jax.shard_map(step, mesh=mesh, in_specs=P(AXIS), out_specs=P())
    assert jax.jit(mapped)(jnp.full((3, 3), 7.0)).anchor.tolist() == [7] * 3


def test_sharded_leaves_are_loaded_and_later_steps_send_no_more():
    mesh = jax.make_mesh((2, 2), (AXIS, "fsdp"), (AxisType.Auto,) * 2)
    specs = {"bias": P(AXIS), "kernel": P(AXIS, "fsdp")}
    tx = algorithms.diloco(axis_name=AXIS, local_steps=2)
    loaded = jax.tree.map(lambda x: np.stack([x, x]), model(1))

    def compiled(tx):
        @jax.jit
        @jax.shard_map(mesh=mesh, in_specs=(specs, P()), out_specs=specs)
        def anchor(x, count):
            state = tx.init(optax.tree.scale(2, x))._replace(count=count)
            return tx.update(x, state, x)[1].anchor

        return anchor.lower(loaded, np.int32(0)).compile()

    searching, trusting = compiled(tx), compiled(accepting(tx))
    chex.assert_trees_all_equal(searching(loaded, np.int32(0)), loaded)
    found, right = wire.count(searching), wire.count(trusting)
    assert found.bytes_per_worker == right.bytes_per_worker > 0
    assert found.messages_per_worker == right.messages_per_worker


# --- a user's own algorithm ---

Anchored = collections.namedtuple("Anchored", "anchor")
Record = jax.tree_util.register_dataclass(
    dataclasses.make_dataclass("Record", ["anchor"])
)


def first_two_updates(kind, step, field="anchor"):
    """Call init at 0, and update at 1 and at 3."""

    def init(x):
        return kind(anchor=weights.worker_copy(x, AXIS))

    tx = weights.transform("own", init, step, AXIS, local_steps=2, model_copy=field)

    def worker(x):
        first, state = tx.update(0 * x, tx.init(0 * x), x)
        return jnp.stack([first, tx.update(0 * x, state, 3 * x)[0]])

    return jax.jit(jax.vmap(worker, axis_name=AXIS))(jnp.ones(2)).tolist()


@pytest.mark.parametrize("kind", [dict, Anchored, Record])
def test_a_method_with_client_needs_no_counter_for_late_loading(kind):
    def back_to_anchor(x, state, plan, client):
        return jax.tree.leaves(state)[0], state

    assert first_two_updates(kind, back_to_anchor) == [[0, -2], [0, -2]]


@pytest.mark.parametrize(
    "field, rule", [("anchor", "needs a field count"), ("x", "must name a field")]
)
def test_a_model_copy_that_cannot_be_renewed_is_refused(field, rule):
    with pytest.raises(ValueError, match=f"own: model_copy {rule}"):
        first_two_updates(Anchored, lambda x, state, plan: (x, state), field)
