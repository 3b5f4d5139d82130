"""Every way in gives the same results on automatic and on explicit mesh axes."""

import contextlib
import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from exchanging import distance, draw, mesh_of, put, shardings_of
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from table import ONE_EACH, ids

import bagua_jax
from bagua_jax import Workers, algorithms, wire
from bagua_jax.algorithms import bytegrad, gradients
from bagua_jax.compressors import blockwise, cast, identity, topk
from bagua_jax.entries import algorithm

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*(is sharded as|bytes more|saves less than it could)"
)

PARAMS = {"up": draw(0, 32, 160), "down": draw(1, 160, 32), "gain": draw(2, 32)}
BATCHES = [8 * draw(seed, 8, 32) for seed in range(3)]
BOTH = ("data", "fsdp")
LAYOUTS = {  # the mesh, the axes of the batch, of FSDP and of tensors, and the workers
    "replicated": ({"data": 4}, "data", None, None, {}),
    "fsdp": ({"data": 4}, "data", "data", None, {}),
    "tensor": ({"data": 2, "model": 2}, "data", None, "model", {}),
    "hosts": ({"data": 2, "fsdp": 2}, BOTH, "fsdp", None, {"joined": None}),
    "joined": ({"data": 2, "fsdp": 2}, BOTH, "fsdp", None, {"joined": "fsdp"}),
    "three": (
        {"data": 2, "fsdp": 2, "model": 2},
        BOTH,
        "fsdp",
        "model",
        {"joined": "fsdp"},
    ),
    "unit": ({"data": 4, "fsdp": 1}, BOTH, "fsdp", None, {"joined": "fsdp"}),
    "nodes": ({"data": 4, "model": 2}, "data", "data", "model", {"nodes": 2}),
}
KINDS = {  # the axes, and whether the mesh is set
    "auto": (AxisType.Auto, False),
    "context": (AxisType.Auto, True),
    "explicit": (AxisType.Explicit, True),
    "named": (AxisType.Explicit, False),
}
EDITS = {
    "codec": lambda axis: blockwise(8, 32),
    "bytegrad": lambda axis: bytegrad(axis_name=axis, error_feedback="both"),
    "powersgd": lambda axis: algorithms.powersgd(axis_name=axis),
    "topk": lambda axis: algorithms.ef_sgd(topk(0.1), axis_name=axis),
    "spread": lambda axis: algorithms.qadam(1e-2, axis_name=axis, warmup_steps=2),
    "local": lambda axis: algorithms.diloco(axis_name=axis, local_steps=2),
}


def types(tree):
    return jax.tree.map(lambda x: jax.typeof(x).sharding.spec, tree)


@functools.cache
def train(layout, edit, kind):
    """Return the parameters after three steps, and the bytes between the workers."""
    sizes, rows, fsdp, model, naming = LAYOUTS[layout]
    axis_type, is_set = KINDS[kind]
    mesh = mesh_of(axis_type, **sizes)
    specs = {"up": P(fsdp, model), "down": P(model, fsdp), "gain": P()}
    params, batches = put(mesh, PARAMS, specs), put(mesh, BATCHES, P(rows))
    workers = Workers.on(mesh, rows, **naming)
    if (layout, edit) == ("hosts", "local"):
        workers = Workers.on(mesh, "data")
    exchange = EDITS[edit](workers.axis_name)
    shardings = shardings_of(mesh, specs, params)

    def out(*spec):
        sharding = P(rows, *spec) if is_set else NamedSharding(mesh, P(rows, *spec))
        return {"out_sharding": sharding} if mesh.explicit_axes else {}

    def loss_fn(p, x):
        hidden = jnp.tanh(jnp.dot(x, p["up"], **out(model)))
        y = jnp.dot(hidden, p["down"], **out()) * (1 + p["gain"][None])
        return jnp.mean((y - x) ** 2)

    def step(state, x):
        params, opt_state, feedback = state
        if edit == "local":
            loss, grads = jax.value_and_grad(loss_fn)(params, x)
        elif edit == "spread":
            loss, grads = bagua_jax.value_and_grad(loss_fn, workers)(params, x)
        else:
            options = {"exchange": exchange, "state": feedback, "shardings": shardings}
            take = bagua_jax.value_and_grad(loss_fn, workers, **options)
            loss, grads, feedback = take(params, x)
        updates, opt_state = tx.update(grads, opt_state, params)
        new = optax.apply_updates(params, updates), opt_state, feedback
        assert types((updates, new)) == types((params, state))
        return new, loss

    with jax.set_mesh(mesh) if is_set else contextlib.nullcontext():
        tx, feedback = optax.sgd(0.1), {}
        if edit == "spread":
            tx = bagua_jax.spread(exchange, workers)
        elif edit != "local":
            feedback = bagua_jax.exchange_state(exchange, workers, params)
        state = params, tx.init(params), feedback
        if edit == "local":
            options = {"params": lambda state: state[0], "batch_axes": 0}
            run = bagua_jax.local_training(step, exchange, workers, **options)
        else:
            run = jax.jit(step)
        for x in batches:
            state, loss = jax.block_until_ready(run(state, x))
        assert jnp.isfinite(jnp.mean(loss) + params["gain"]).all()  # on one mesh
        sent = wire.count(run.lower(state, x).compile())
        last = (run.average(state) if edit == "local" else state)[0]
        assert types(last) == types(params)
    owners = np.arange(mesh.size) // (mesh.size // workers.shape[0])
    return jax.device_get(last), sent.bytes_between(owners)


@pytest.mark.release
@pytest.mark.parametrize("kind", [*KINDS][1:])
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_results_and_bytes_are_those_of_automatic_axes(layout, edit, kind):
    right, most = train(layout, edit, "auto")
    found, sent = train(layout, edit, kind)
    moved = [optax.tree.sub(x, PARAMS) for x in (found, right)]
    assert distance(*moved) < 0.02  # a rounding may change a code
    assert sent <= most + 64


def beside_a_model_axis(step, kind=AxisType.Explicit):
    """Call ``step(params, grads)`` in a chain, with gradients that differ."""
    mesh = mesh_of(kind, data=4, model=2)
    specs = {"up": P(None, "model"), "down": P("model"), "gain": P()}

    def on_worker(params):
        index = 1.0 + jax.lax.axis_index("data")
        results = step(params, jax.tree.map(lambda x: index * x, params))
        return jax.tree.map(lambda x: x[None], bagua_jax.worker_local(results, "data"))

    names = {"axis_names": {"data"}, "in_specs": P(), "out_specs": P("data")}
    with jax.set_mesh(mesh):
        params = put(mesh, PARAMS, specs)
        return jax.device_get(jax.jit(jax.shard_map(on_worker, **names))(params))


def two_updates(make):
    def step(params, grads):
        tx = make(params)
        gradient_fn = lambda x: jax.tree.map(jnp.add, x, grads)  # noqa: E731
        state = tx.init(params)
        for _ in range(2):
            updates, new = tx.update(grads, state, params, gradient_fn=gradient_fn)
            assert types((updates, new)) == types((params, state))
            state = new
        return updates

    return step


@pytest.mark.release
@pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))
def test_every_algorithm_runs_beside_an_explicit_axis(row):
    step = two_updates(lambda _: row.make("data"))
    found, right = beside_a_model_axis(step), beside_a_model_axis(step, AxisType.Auto)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=0.02), found, right)


def own_mean(change):
    @algorithm("gradient")
    def flat_mean(*, axis_name):
        def step(grads, state, params, plan):
            mean = lambda x: (jax.lax.pmean(x, axis_name),)  # noqa: E731
            return plan.map(mean, change(grads))[0], state

        return gradients.transform("flat_mean", lambda _: (), step, axis_name)

    return flat_mean(axis_name="data")


def naming_the_axis(grads):
    return jax.reshard(grads | {"up": jax.reshard(grads["up"], P("model"))}, P())


def closing_over(params):
    one = 1 + 0 * params["gain"][0]
    return own_mean(lambda grads: optax.tree.scale(one, grads))


OWN = {
    "plain": lambda _: own_mean(lambda grads: grads),
    "names the axis": lambda _: own_mean(naming_the_axis),
    "closes over an array": closing_over,
    "flattened": lambda _: bagua_jax.flattened(own_mean(lambda x: x), "data"),
}


@pytest.mark.parametrize("name", OWN)
def test_a_custom_algorithm_runs_beside_an_explicit_axis(name):
    found = beside_a_model_axis(two_updates(OWN[name]))
    assert distance(jax.tree.map(lambda x: x[3] / 2.5, found), PARAMS) < 1e-6


FORMS = {
    "replicated": lambda mesh, state: put(mesh, state),
    "numpy": lambda mesh, state: jax.device_get(state),
    "refs": lambda mesh, state: jax.tree.map(jax.new_ref, put(mesh, state)),
}


@pytest.mark.quick
@pytest.mark.release_except("explicit-replicated", "named-numpy")
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_state_is_placed_on_entry(kind, form):
    axis_type, is_set = KINDS[kind]
    mesh = mesh_of(axis_type, data=2)
    workers = Workers.on(mesh, "data")
    exchange = algorithms.ef_sgd(cast("bfloat16"), axis_name="data")
    loss_fn = lambda w, x: jnp.mean(jnp.sin(x * w[None]))  # noqa: E731
    w, x = put(mesh, PARAMS["gain"]), put(mesh, BATCHES[0], P("data"))

    @jax.jit
    def step(state, w, x):
        return bagua_jax.grad(loss_fn, workers, exchange=exchange, state=state)(w, x)

    with jax.set_mesh(mesh) if is_set else contextlib.nullcontext():
        _, state = step(bagua_jax.exchange_state(exchange, workers, w), w, x)
        right = step(state, w, x)
        given = FORMS[form](mesh, state)
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            found = step(given, w, x)
        if form == "refs":
            found = found, {name: ref[...] for name, ref in given.items()}
    assert distance(found, right) == 0
    assert form != "numpy" or not said


def test_each_worker_runs_on_explicit_axes():
    mesh = mesh_of(AxisType.Explicit, data=4)
    workers = Workers.on(mesh, "data")
    tx = bagua_jax.spread(algorithms.gradient_allreduce(axis_name="data"), workers)
    loss_fn = lambda w, x: jnp.mean(jnp.sin(x * w[None]))  # noqa: E731

    @jax.jit
    @bagua_jax.each_worker(workers)
    def step(w, state, x):
        return tx.update(bagua_jax.grad(loss_fn, workers)(w, x), state, w)[0]

    right = jax.grad(loss_fn)(PARAMS["gain"], BATCHES[0])
    with jax.set_mesh(mesh):
        w, x = put(mesh, PARAMS["gain"]), put(mesh, BATCHES[0], P("data"))
        assert distance(step(w, tx.init(w), x), right) < 1e-5


def convolved(w, x):
    numbers = "NWC", "WIO", "NWC"
    w = jax.reshard(w, P()) if jax.typeof(w).sharding.mesh.explicit_axes else w
    h = jax.lax.conv_general_dilated(x, w, (1,), "SAME", dimension_numbers=numbers)
    return jnp.mean(jnp.tanh(h) ** 2)


def resharded(w, x):
    if jax.typeof(w).sharding.mesh.explicit_axes:
        w = jax.reshard(w, P(None, None, "fsdp"))
        x = jax.reshard(x, P("data"))
    return jnp.mean(jnp.tanh(x @ w[0]) ** 2) + jnp.mean(w**2)


@pytest.mark.release
@pytest.mark.parametrize("way", ["codec", "sharded", "spread", "models"])
@pytest.mark.parametrize("loss_fn", [convolved, resharded])
def test_a_gradient_has_its_parameters_type_on_explicit_axes(loss_fn, way):
    mesh = mesh_of(AxisType.Explicit, data=2, fsdp=2)
    workers, sgd = Workers.on(mesh, "data"), optax.sgd(1.0, momentum=0.5)
    w, x = draw(0, 3, 8, 8), draw(1, 8, 6, 8)
    right = -jax.grad(loss_fn)(w, x)
    with jax.set_mesh(mesh):
        w, x = put(mesh, w, P(None, "fsdp")), put(mesh, x, P(BOTH))
        lossless = algorithms.compressed_mean(identity(), axis_name="data")
        by_shard = bagua_jax.sharded(lossless, w.sharding)
        tx, options = sgd, {"exchange": topk(1.0) if way == "codec" else by_shard}
        if way in ("spread", "models"):
            tx, options = bagua_jax.spread(optax.chain(by_shard, sgd), workers), {}
        if way == "sharded":
            options["state"] = bagua_jax.exchange_state(by_shard, workers, w)
        if way == "models":
            w = bagua_jax.Models(w, workers)
        take = bagua_jax.value_and_grad(loss_fn, workers, **options)
        step = jax.jit(lambda w, state, x: tx.update(take(w, x)[1], state, w)[0])
        found = step(w, tx.init(w), x)
        assert distance(found.mean() if way == "models" else found, right) < 1e-5
