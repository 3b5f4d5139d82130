"""A simulated worker computes what it would compute on its own device."""

import cudnn_on_cpu
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental import io_callback
from jax.experimental import pallas as pl
from jax.experimental.custom_partitioning import custom_partitioning
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, wire
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.system import target
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.training._per_worker import simulating

pytestmark = pytest.mark.quick

RNG = np.random.default_rng(0)
N, ROWS, LENGTH, WIDTH = 4, 3, 8, 16
PARAMS = {
    "w": np.float32(RNG.normal(size=(WIDTH, WIDTH)) / 4),
    "bias": np.float32(RNG.normal(size=(1, 2, LENGTH, LENGTH))),
}
BATCHES = np.float32(RNG.normal(size=(N, ROWS, LENGTH, WIDTH)))


@pytest.fixture(autouse=True)
def cudnn(monkeypatch):
    cudnn_on_cpu.install(monkeypatch.setattr)


@pytest.fixture
def all_are_large(monkeypatch):
    monkeypatch.setattr(simulating, "_LARGE_ON_CPUS", 1)


def attention(options):
    def layer(params, x):
        q = x.astype(jnp.bfloat16).reshape(len(x), LENGTH, 2, -1)
        given = options(params, x)
        out = jax.nn.dot_product_attention(q, q, q, implementation="cudnn", **given)
        return out.reshape(x.shape).astype(jnp.float32)

    return layer


def with_derivative_of_tanh(tanh):
    function = jax.custom_vjp(lambda x: tanh(x))
    function.defvjp(lambda x: (tanh(x),) * 2, lambda y, g: (g * (1 - y * y),))
    return lambda params, x: function(x)


def partitioned(x):
    def partition(mesh, args, result):
        return mesh, jnp.tanh, result.sharding, (args[0].sharding,)

    kernel = custom_partitioning(lambda x: jnp.tanh(x))
    kernel.def_partition(partition=partition, sharding_rule="b t w -> b t w")
    return kernel(x)


def ragged(params, x):
    sizes = jnp.array([LENGTH, (len(x) - 1) * LENGTH])
    experts = jnp.stack([params["w"], -params["w"]])
    return jax.lax.ragged_dot(x.reshape(-1, WIDTH), experts, sizes).reshape(x.shape)


def dropout(params, x):
    seed = jax.lax.stop_gradient(1e3 * abs(x[0, 0, 0])).astype(jnp.int32)
    return x * jax.random.bernoulli(jax.random.key(seed, impl="rbg"), shape=x.shape)


def like(x):
    return jax.ShapeDtypeStruct(x.shape, x.dtype, manual_axis_type=jax.typeof(x).mat)


def pallas_tanh(x):
    def body(given, out):
        out[...] = jnp.tanh(given[...])

    return pl.pallas_call(body, like(x), interpret=True)(x)


LAYERS = {
    "bias": attention(lambda p, x: {"bias": p["bias"].astype(jnp.bfloat16)}),
    "mask": attention(
        lambda p, x: {
            "mask": (x[:, None, None, :, 0] > -1) | np.eye(8, dtype=bool)[None, None]
        }
    ),
    "library": with_derivative_of_tanh(partitioned),
    "callback": with_derivative_of_tanh(
        lambda x: x * 0 + jax.pure_callback(np.tanh, like(x), x)
    ),
    "pallas": with_derivative_of_tanh(pallas_tanh),
    "ragged": ragged,
    "rbg": dropout,
}


def loss_of(layer):
    return lambda params, x: jnp.mean((layer(params, x @ params["w"]) - x) ** 2)


def each_alone(function, *rows):
    results = [jax.jit(function)(PARAMS, *own) for own in zip(*rows, strict=True)]
    return jax.tree.map(lambda *x: np.stack(x), *results)


def assert_close(found, expected):
    for x, y in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        np.testing.assert_allclose(x, y, rtol=0, atol=2e-3 * abs(y).max() + 1e-9)


def by_own_step(workers, loss):
    gradient = bagua_jax.grad(loss, workers.axis_name)
    return workers.spmd(gradient, (P(), workers.spec))(PARAMS, BATCHES)


def by_local_training(workers, loss):
    def train(params, x):
        return optax.tree.sub(params, jax.grad(loss)(params, x))

    alone = algorithms.local_sgd(local_steps=2, axis_name="workers")
    step = bagua_jax.local_training(
        train, alone, workers, params=lambda x: x, batch_axes=0, written_for="worker"
    )
    batch = np.concatenate(BATCHES)
    state = step(step.init(jax.tree.map(jnp.array, PARAMS), batch), batch)
    return jax.tree.map(lambda x, rows: x[None] - rows, PARAMS, state["each"])


WAYS = {
    "simulate": lambda loss: by_own_step(Workers.simulate(N), loss),
    "nodes": lambda loss: by_own_step(Workers.simulate((2, 2)), loss),
    "shared": lambda loss: by_own_step(
        Workers.devices(N, devices=jax.devices()[:2]), loss
    ),
    "local": lambda loss: by_local_training(Workers.simulate(N), loss),
}


@pytest.mark.release_except("*-simulate", "bias-*")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("layer", LAYERS)
def test_each_worker_gets_its_own_gradient_of_any_model(layer, way):
    loss = loss_of(LAYERS[layer])
    if (layer, way) == ("rbg", "local"):  # there each worker draws its own masks
        expected = by_local_training(Workers.devices(N), loss)
    else:
        expected = each_alone(jax.grad(loss), BATCHES)
    assert_close(WAYS[way](loss), expected)


@pytest.mark.release
def test_a_model_that_communicates_runs_only_its_kernels_in_turn():
    def loss(params, x, mean):
        def layer(x, _):
            x = LAYERS["bias"](params, x @ params["w"])
            return x - mean(x.mean(0, keepdims=True)), None

        return jnp.mean(jax.lax.scan(layer, x, length=2)[0] ** 2)

    def of_worker(params, x):
        grads = bagua_jax.grad(loss, "workers")(params, x, mean)
        return jax.lax.pmean(grads, "workers")

    def mean(x):
        return jax.lax.pmean(x, "workers")

    workers = Workers.simulate(N)
    found = workers.spmd(of_worker, (P(), workers.spec))(PARAMS, BATCHES)
    whole = jax.jit(jax.grad(lambda p, x: loss(p, x, lambda x: x)))
    expected = whole(PARAMS, np.concatenate(BATCHES))
    for name, x in expected.items():  # bfloat16 rounds the two sums differently
        np.testing.assert_allclose(found[name], x, atol=0.02 * abs(x).max())


def test_ordered_effects_of_workers_happen_in_turn():
    seen = []

    def log_twice(x):
        for factor in (1, 10):
            io_callback(seen.append, None, factor * x, ordered=True)
        return x

    mapped = simulating.vmap(log_twice, (0,), 0, {"workers": 3})
    jax.block_until_ready(jax.jit(mapped)(jnp.arange(1, 4)))
    jax.effects_barrier()
    assert [*map(int, seen)] == [1, 10, 2, 20, 3, 30]


# --- large models ---


def deep(params, x):
    for _ in range(12):
        x = jnp.tanh(x @ params)
    return jnp.mean(x**2)


def step_of(loss, algorithm, form):
    tx = optax.chain(optax.adam(0.01), algorithm)

    def train(state, x):
        grads = bagua_jax.grad(loss, "workers")(state[0], x)
        updates, opt_state = tx.update(grads, state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    def in_a_scan(state, x):
        return jax.lax.scan(lambda s, _: (train(s, x), None), state, length=2)[0]

    def init(params):
        params = bagua_jax.worker_local(params, "workers")
        return params, tx.init(params)

    return init, {"plain": train, "jit": jax.jit(train), "scan": in_a_scan}[form]


LOSSES = {
    "own": deep,
    "mean": jax.jit(lambda params, x: jax.lax.pmean(deep(params, x), "workers")),
}


@pytest.mark.release
@pytest.mark.parametrize("form", ["plain", "jit", "scan"])
@pytest.mark.parametrize("loss", LOSSES)
def test_a_large_model_needs_the_activations_of_one_worker(loss, form):
    def temporaries(n):
        workers = Workers.simulate(n)
        algorithm = algorithms.diloco(axis_name="workers", local_steps=3)
        init, step = step_of(LOSSES[loss], algorithm, form)
        params = jax.ShapeDtypeStruct((32, 32), jnp.float32)
        x = jax.ShapeDtypeStruct((n, 8192, 32), jnp.float32)
        state = jax.eval_shape(workers.spmd(init), params)
        specs = workers.specs(init, params), workers.spec
        compiled = workers.spmd(step, specs).lower(state, x).compile()
        return compiled.memory_analysis().temp_size_in_bytes

    assert temporaries(16) < 1.5 * temporaries(2)


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_turns_change_no_number_and_counters_stay_shared(n, monkeypatch):
    def trained():
        workers = Workers.simulate(n)
        algorithm = algorithms.diloco(axis_name="workers", local_steps=2)
        init, step = step_of(deep, algorithm, "jit")
        step = workers.spmd(step, (workers.specs(init, start), workers.spec))
        state = workers.spmd(init)(start)
        for _ in range(3):
            state = step(state, x)
        return state[0], optax.tree.get_all_with_path(state[1], "count")[0][1]

    start = np.float32(RNG.normal(size=(72, 72)) / 8)
    x = np.float32(RNG.normal(size=(n, 5, 72)))
    at_once, _ = trained()
    monkeypatch.setattr(simulating, "_LARGE_ON_CPUS", 1)
    in_turn, count = trained()
    np.testing.assert_allclose(in_turn, at_once, atol=2e-4)
    assert count.shape == () and count == 3


@pytest.mark.release
def test_a_simulation_in_turn_has_a_derivative(all_are_large):
    workers = Workers.simulate((2, 2))
    x = BATCHES[:, 0]
    losses = workers.spmd(deep, (P(), workers.spec))
    found = jax.grad(lambda w: losses(w, x).sum())(PARAMS["w"])
    expected = jax.grad(lambda w: sum(deep(w, own) for own in x))(PARAMS["w"])
    np.testing.assert_allclose(found, expected, atol=1e-6)


def loops_in(function, *args):
    equations = forms.all_equations(jax.make_jaxpr(function)(*args).jaxpr)
    return sum(eqn.primitive.name == "scan" for eqn in equations)


def test_the_device_decides_which_models_are_large():
    def loops(rows):
        mapped = simulating.vmap(jax.grad(deep), (None, 0), 0, {"workers": 8})
        x = jax.ShapeDtypeStruct((8, rows, WIDTH), jnp.float32)
        return loops_in(mapped, PARAMS["w"], x)

    assert [loops(32), loops(2**13), loops(2**14)] == [0, 0, 1]  # up to 23 MB
    with target.planning_for(80 * 10**9):
        assert [loops(2**14), loops(2**20)] == [0, 1]
    with target.planning_for(10**8):  # all workers' activations would not fit
        assert loops(2**13) == 1


@pytest.mark.release_except("powersgd*", "low_precision_decentralized")
@pytest.mark.parametrize("row", survey.SURVEY, ids=survey.label)
def test_no_algorithm_has_a_kernel(row):
    params = {"w": jax.ShapeDtypeStruct((64, 128), jnp.float32)}
    workers = Workers.simulate(8)
    step, args, specs = survey.program(row.algorithm, row.options, params, workers)
    traced = workers.spmd(step, specs).trace(*args)
    assert not any(map(simulating._has_kernel, traced.jaxpr.eqns))


# --- bytes ---


def test_bytes_of_a_simulation_are_refused_with_a_cure_that_works():
    def lowered(workers):
        mean = workers.spmd(lambda x: jax.lax.pmean(x, "workers"), workers.spec)
        return mean.lower(jnp.ones((N, 100)))

    simulated = lowered(Workers.simulate(N))
    with pytest.raises(ValueError, match=r"wire.count: .* simulates .*Workers.devices"):
        wire.count(simulated.compile())
    with pytest.raises(ValueError, match="wire.intended: .* simulates"):
        wire.intended(simulated)
    cured = lowered(Workers.devices(N, "workers", jax.devices("cpu")))
    assert wire.count(cured.compile()).bytes_per_worker == 600


@pytest.mark.release
@pytest.mark.parametrize("way", ["local_training", "exchange"])
def test_bytes_of_a_simulated_wrapper_are_refused(way):
    workers = Workers.simulate(N)
    params, x = PARAMS["w"], BATCHES[:, 0]
    if way == "exchange":
        codec = compressors.blockwise(8, 128)
        take = bagua_jax.value_and_grad(deep, workers, exchange=codec)
        lowered = jax.jit(take).lower(params, x)
    else:
        step = bagua_jax.local_training(
            lambda w, x: w - jax.grad(deep)(w, x),
            algorithms.local_sgd(local_steps=2, axis_name="workers"),
            workers,
            params=lambda w: w,
            batch_axes=0,
        )
        lowered = step.lower(step.init(jnp.array(params), x), x)
    with pytest.raises(ValueError, match="simulates"):
        wire.count(lowered.compile())


def test_simulated_workers_that_do_not_communicate_send_nothing():
    workers = Workers.simulate(N)
    alone = workers.spmd(jnp.sin, workers.spec).lower(jnp.ones((N, 100))).compile()
    assert wire.count(alone).bytes_per_worker == 0
