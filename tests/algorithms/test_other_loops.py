"""Contracts for the loops of other fields, on the registry and the manual's methods."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pages
import pytest
from table import ONE_EACH, Row

import bagua_jax
from bagua_jax import Workers, algorithms, branches, compressors, testing, wire
from bagua_jax._internal.extra_args import extra_args
from bagua_jax.algorithms import weights
from bagua_jax.error_feedback import Memory

AXIS = "workers"
PAIR = "device", "batch"
SHAPE = 64, 72
HALF = compressors.topk(0.5)
TAUGHT = {
    "ef21_bc": {"up": HALF, "down": HALF},
    "sarah": {"period": 3},
    "lag": {"xi": 0.01},
    "rare_mean": {"compressor": compressors.minmax_uint8(), "local_steps": 2},
    "motef": {"learning_rate": 0.05, "compressor": HALF, "gamma": 0.5, "lam": 0.5},
    "fednova": {"local_steps": 2},
    "locodl": {"compressor": compressors.randk(0.5, mask="private"), "local_steps": 2},
}
"""Options for each method that the manual teaches."""


def taught_methods():
    for page in pages.manual():
        for code in (block.text for block in page.of("python")):
            for name in re.findall(r'(?s)\A""".*\n@algorithm.*?\ndef (\w+)', code):
                exec(code, {"__name__": "manual"})
                entry = algorithms.REGISTRY.pop(f"manual:{name}")
                yield name, testing.Case(entry.factory, entry.placement, TAUGHT[name])


CASES = {row.algorithm: row.case for row in ONE_EACH} | dict(taught_methods())
CASES["warm powersgd"] = Row("powersgd", {"rank": 1, "warmup_steps": 2}).case
CASES["warm diloco"] = Row("diloco", {"local_steps": 2, "warmup_steps": 2}).case
WITH_OWN_MODELS = [name for name, case in CASES.items() if case.own_params]


def each_of(names, *in_ci):
    marked = [
        pytest.param(x, marks=[pytest.mark.release] * (x not in in_ci)) for x in names
    ]
    return pytest.mark.parametrize("name", marked)


def draw(seed, *rows):
    return np.random.default_rng(seed).standard_normal((*rows, *SHAPE), np.float32)


def copies(tree, *rows):
    return jax.tree.map(lambda x: jnp.broadcast_to(x, rows + jnp.shape(x)), tree)


def trainer(tx, steps):
    def train(x, state, target):
        def gradient(x):
            return x - target

        def step(carry, _):
            x, state = carry
            updates, state = tx.update(gradient(x), state, x, **extra_args(gradient))
            return (optax.apply_updates(x, updates), state), None

        return jax.lax.scan(step, (x, state), length=steps)[0][0]

    return train


def simulation(tx, steps):
    """Return a function of the weights at ``init``, the first ones, and the targets."""

    def train(at_init, x, target):
        return trainer(tx, steps)(x, tx.init(at_init), target)

    return jax.jit(jax.vmap(train, axis_name=AXIS))


def result_and_bytes(mapped, *args):
    compiled = mapped.lower(*args).compile()
    return np.asarray(compiled(*args)), wire.count(compiled)


# --- vmap inside pmap ---


@pytest.mark.release
@each_of(CASES, "one_bit_adam", "stochastic_gradient_push", "marina")
def test_vmap_inside_pmap_equals_nodes_of_devices_in_numbers_and_bytes(name):
    """Such programs copy the whole state along both axes, and so its step counter."""
    has_pairs = name not in ("ef21_bc", "motef", "locodl")  # else vmap is over seeds
    tx = CASES[name].chain(PAIR if has_pairs else "device")
    train = trainer(tx, 9)
    args = *copies((draw(0), tx.init(jnp.asarray(draw(0)))), 4, 2), draw(1, 4, 2)

    def on_device(*args):
        return train(*jax.tree.map(lambda x: x[0, 0], args))[None, None]

    mesh = jax.make_mesh((4, 2), PAIR, (jax.sharding.AxisType.Auto,) * 2)
    specs = {"in_specs": jax.P(*PAIR), "out_specs": jax.P(*PAIR)}
    nodes = jax.jit(jax.shard_map(on_device, mesh=mesh, check_vma=False, **specs))
    right, of_nodes = result_and_bytes(nodes, *args)
    mapped = jax.pmap(jax.vmap(train, axis_name="batch"), "device")
    models, sent = result_and_bytes(mapped, *args)

    assert np.abs(models - right).mean() < 2e-3 * np.abs(right - draw(0)).mean()
    between = sum(x.bytes_between(np.arange(8) // 2) for x in of_nodes.collectives)
    assert 0 < sent.bytes_per_worker <= 1.02 * 2 * between


@pytest.mark.release
@each_of(["qadam", "noloco"], "qadam")
def test_seeds_under_an_unnamed_vmap_keep_their_bytes_and_their_own_counters(name):
    tx = CASES[name].chain("device")
    train = trainer(tx, 5)
    state = tx.init(jnp.asarray(draw(0)))
    states = state, optax.tree.set(state, count=jnp.int32(1))
    seeds = [(*copies((draw(0), state), 4), draw(1, 4)) for state in states]
    both = jax.tree.map(lambda *x: jnp.stack(x, 1), *seeds)
    models, sent = result_and_bytes(jax.pmap(jax.vmap(train), "device"), *both)
    alone = jax.pmap(train, "device")
    for k, args in enumerate(seeds):
        right, of_one = result_and_bytes(alone, *args)
        assert np.abs(models[:, k] - right).mean() < 1e-5
        assert sent.bytes_per_worker == pytest.approx(2 * of_one.bytes_per_worker)


def test_a_mapped_switch_has_the_values_and_derivatives_of_each_member():
    choices = [lambda x: 2 * x, lambda x: x * jax.lax.psum(x, AXIS), jnp.ones_like]

    def run(switch):
        members = jax.vmap(jax.value_and_grad(lambda x, k: switch(k, choices, x)))
        mesh = Workers.devices(2).mesh
        specs = {"in_specs": (jax.P(AXIS), jax.P()), "out_specs": jax.P(AXIS)}
        mapped = jax.jit(jax.shard_map(members, mesh=mesh, **specs))
        return np.array(mapped(jnp.arange(8.0), jnp.array([-1, 1, 0, 7])))

    ours = run(lambda *args: branches.switch(*args, shares=(0.5, 0.25, 0.25)))
    np.testing.assert_array_equal(ours, run(jax.lax.switch))


# --- init in the middle of a round ---


@pytest.mark.release
@each_of(WITH_OWN_MODELS, "streaming_diloco", "low_precision_decentralized", *TAUGHT)
def test_workers_meet_after_an_init_at_their_own_weights(name):
    """They end as close together as after a common start."""
    train = simulation(CASES[name].chain(), 240)
    apart, targets = (0.05 * draw(seed, 4)[:, :8, :8] for seed in (0, 1))
    common = copies(apart.mean(0), 4)
    again, usual = (
        np.std(train(x, x, 0.1 * targets), 0).mean() for x in (apart, common)
    )
    assert again < 1.5 * usual + 1e-4


@pytest.mark.release
@pytest.mark.parametrize("owners", [0, (2, 2)])
def test_nodes_meet_after_an_init_at_their_own_weights(owners):
    workers = Workers.devices((2, 2))
    gossip = algorithms.low_precision_decentralized(
        axis_name=workers.axis_name, memory=Memory(owners=owners)
    )
    tx = optax.chain(optax.sgd(0.0), gossip)
    train = workers.spmd(
        lambda x: trainer(tx, 30)(x, tx.init(x), x), in_specs=workers.spec
    )
    apart = np.repeat(draw(0, 2), 2, 0)
    np.testing.assert_allclose(train(apart), copies(apart.mean(0), 4), atol=0.05)


def test_noloco_keeps_the_outer_model_of_each_worker():
    tx = algorithms.noloco(axis_name=AXIS, local_steps=2)
    step = jax.vmap(lambda x: tx.update(x, tx.init(x), x)[1].anchor, axis_name=AXIS)
    assert jax.jit(step)(jnp.array([1.0, 3.0])).tolist() == [1, 3]


@pytest.mark.release
@pytest.mark.parametrize("place", [jax.vmap, jax.pmap])
@pytest.mark.parametrize(
    ("message", "copy"),
    [
        (lambda x, copy: x - copy, [2, 2]),
        (lambda x, copy: 0.5 * jnp.sign(-copy + x), [2, 2]),
        (lambda x, copy: x, [1, 3]),
        (lambda x, copy: 2 * x - copy, [1, 3]),
        (lambda x, copy: jnp.sin(x) - jnp.sin(copy), [1, 3]),
        (lambda x, copy: x + x - copy, [1, 3]),
    ],
)
def test_an_own_method_keeps_different_starts_unless_it_sends_only_differences(
    message, copy, place
):
    def init(params):
        return {"copy": weights.worker_copy(params, AXIS)}

    def step(x, state, plan, client):
        return client.at_end(lambda x: client.mean(message(x, state["copy"])), x), state

    tx = weights.transform("own", init, step, AXIS, local_steps=2, model_copy="copy")
    first = place(lambda x: tx.update(x, tx.init(x), x)[1].inner, axis_name=AXIS)
    assert first(jnp.array([1.0, 3.0]))["copy"].tolist() == copy


def test_a_step_with_a_model_copy_may_branch_in_python_without_jit():
    def init(params):
        return {"count": 0, "copy": params}

    def step(x, state, plan):
        return state["copy"] if jnp.equal(state["count"], 0) else x, state

    tx = weights.transform("own", init, step, AXIS, model_copy="copy")
    first = jax.vmap(lambda x: tx.update(x, tx.init(x), x)[0], axis_name=AXIS)
    assert first(jnp.array([1.0, 3.0])).tolist() == [0, 0]


# --- derivatives through an update ---


def assert_no_derivative(function):
    jax.eval_shape(function, 1.0)
    for derivative in jax.grad, jax.grad, jax.jacfwd:  # the refusal comes again
        with pytest.raises(ValueError, match=r"derivative is zero.*stop_gradient"):
            jax.eval_shape(derivative(function), 1.0)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "make", "options", "count"),
    [
        ("compressed_mean", compressors.minmax_uint8, {}, 1),
        ("compressed_mean", compressors.minmax_uint8, {"plan": "ring"}, 1),
        ("ef21", lambda: compressors.topk(0.01), {}, 1),
        ("diloco", compressors.minmax_uint8, {"local_steps": 2}, 1),
        ("low_precision_decentralized", compressors.minmax_uint8, {}, 1),
        ("compressed_mean", compressors.identity, {}, 0),
    ],
)
def test_a_derivative_through_bytes_is_refused(name, make, options, count):
    entry = algorithms.REGISTRY[name]
    case = testing.Case(entry.factory, entry.placement, options)
    train = simulation(case.chain(compressor=make()), 2)
    x = copies(draw(0), 4)

    def stopped(scale):
        return scale * train(x, x, jax.lax.stop_gradient(scale) * x).sum()

    def total(scale):
        return train(x, x, scale * x).sum()

    assert jax.eval_shape(jax.grad(stopped), 1.0).shape == ()
    if count:
        assert_no_derivative(total)
    else:
        assert jax.eval_shape(jax.grad(total), 1.0).shape == ()


def test_a_meta_gradient_through_the_readmes_line_is_refused():
    exchange = algorithms.bytegrad(axis_name=AXIS)
    train = simulation(optax.chain(exchange, optax.adam(1e-3)), 1)
    x = copies(draw(0), 4)
    assert_no_derivative(lambda scale: train(x, x, scale * x).sum())


def test_a_derivative_through_the_exchange_of_a_gradient_call_is_refused():
    gradient = bagua_jax.grad(
        lambda w, x: jnp.mean((x @ w.T) ** 2),
        Workers.devices(4),
        exchange=compressors.blockwise(8, 128),
    )
    step = jax.jit(lambda scale: gradient(draw(0), scale * jnp.asarray(draw(1))).sum())
    assert_no_derivative(step)


# --- the registry's other contracts, for the manual's methods ---


@each_of(TAUGHT)
def test_a_taught_method_passes_check_algorithm(name):
    case = CASES[name]
    testing.check_algorithm(
        case.factory, case.placement, case.options, floor=0.3, workers=[3]
    )


@pytest.mark.release
@each_of(TAUGHT, "locodl")
def test_a_taught_method_keeps_weights_that_are_loaded_late(name):
    train = simulation(CASES[name].chain(), 12)
    loaded = copies(draw(0), 3)
    late, early = (train(x, loaded, draw(1, 3)) for x in (0 * loaded, loaded))
    np.testing.assert_array_equal(late, early)


@each_of([name for name in TAUGHT if CASES[name].own_params], "fednova")
def test_a_taught_method_learns_in_bfloat16(name):
    case = CASES[name]
    options = {"learning_rate": 0.002} if case.is_optimizer else {}
    train = simulation(case.chain(inner=optax.sgd(0.002), **options), 400)
    starts = (jnp.ones((3, 256), dtype) for dtype in ("bfloat16", "float32"))
    narrow, wide = (np.float64(train(x, x, 2 * x)).mean() for x in starts)
    assert wide > 1.3 and narrow == pytest.approx(wide, abs=0.02)
