"""Workers on the user's own mesh, and train steps written for jax.jit."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, primitives
from bagua_jax.algorithms import (
    bytegrad,
    decentralized,
    gradient_allreduce,
    one_bit_adam,
)

WIDTH, HIDDEN, ROWS, STEPS = 8, 1000, 24, 3  # 8,000 parameters: several buckets
SGD = optax.sgd(0.01, momentum=0.9)
SPECS = {"in": P(None, "model"), "out": P("model")}


def grid(kind, shape=(2, 3), names=("model", "data")):
    """Return a mesh; by default the worker axis is the last of two axes."""
    devices = np.array(jax.devices()[: np.prod(shape)]).reshape(shape)
    return Mesh(devices, names, axis_types=(AxisType[kind],) * len(shape))


def params():
    rng = np.random.default_rng(1)
    draw = lambda *shape: rng.standard_normal(shape).astype(np.float32)  # noqa: E731
    return {"in": draw(WIDTH, HIDDEN), "out": draw(HIDDEN) / HIDDEN}


def batches():
    rng = np.random.default_rng(2)
    draw = lambda *shape: rng.standard_normal(shape).astype(np.float32)  # noqa: E731
    return [(draw(ROWS, WIDTH), draw(ROWS)) for _ in range(STEPS)]


def loss_fn(p, x, y):
    return jnp.mean((jnp.tanh(x @ p["in"]) @ p["out"] - y) ** 2)


def plain():
    """Train the reference on one device with whole batches."""
    p, state = params(), SGD.init(params())
    take = jax.jit(jax.value_and_grad(loss_fn))
    for x, y in batches():
        loss, grads = take(p, x, y)
        updates, state = SGD.update(grads, state)
        p = optax.apply_updates(p, updates)
    return p, float(loss)


def place(mesh, tree, specs):
    move = lambda x, spec: jax.device_put(x, NamedSharding(mesh, spec))  # noqa: E731
    return jax.tree.map(move, tree, specs)


def train_step(tx):
    def step(state, batch):
        p, opt_state = state
        loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(p, *batch)
        updates, opt_state = tx.update(grads, opt_state, p)
        return (optax.apply_updates(p, updates), opt_state), {"loss": loss}

    return step


def run(mesh, step, state):
    for batch in batches():
        state, out = step(state, place(mesh, batch, (P("data"), P("data"))))
    return state, float(out["loss"])


@pytest.mark.release_except("Explicit-True-set_mesh")
@pytest.mark.parametrize("within", ["plain", "set_mesh"])
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_data_parallel_with_gradient_allreduce_matches_plain_jax(kind, sharded, within):
    mesh = grid(kind)
    specs = SPECS if sharded else {"in": P(), "out": P()}
    expected, expected_loss = plain()
    around = jax.set_mesh(mesh) if within == "set_mesh" else contextlib.nullcontext()
    with around:
        exchange = gradient_allreduce(axis_name="data")
        if sharded:
            exchange = bagua_jax.sharded(exchange, SPECS, num_shards=2)
        tx = optax.chain(exchange, SGD)
        start = place(mesh, params(), specs)
        init = lambda p: (p, tx.init(p))  # noqa: E731
        decorate = bagua_jax.data_parallel(
            mesh, axis="data", init=init if sharded else None
        )
        step = decorate(train_step(tx))
        state = step.init(start) if sharded else init(start)
        (p, _), loss = run(mesh, step, state)
    assert abs(loss - expected_loss) < 1e-5
    assert step.loop.promoted == ()
    for leaf in p:
        np.testing.assert_allclose(p[leaf], expected[leaf], rtol=0, atol=2e-6)
        assert np.abs(expected[leaf] - params()[leaf]).max() > 1e-4
        assert p[leaf].sharding.mesh == mesh
        assert p[leaf].sharding.spec == specs[leaf]


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_an_eager_state_gets_its_missing_worker_axis(kind):
    mesh = grid(kind)
    tx = optax.chain(bytegrad(axis_name="data", error_feedback="both"), SGD)
    step = bagua_jax.data_parallel(mesh, axis="data")(train_step(tx))
    start = place(mesh, params(), {"in": P(), "out": P()})
    eager = start, tx.init(start)
    state, _ = run(mesh, step, eager)
    assert state[1][0].error.worker["in"].shape == (3, WIDTH, HIDDEN)
    assert set(step.loop.promoted) >= {"[1][0].error.worker['in']"}
    expected, _ = plain()
    np.testing.assert_allclose(state[0]["in"], expected["in"], rtol=0, atol=1e-2)
    # The same step function accepts the initial state again.
    again, _ = run(mesh, step, eager)
    np.testing.assert_array_equal(again[0]["in"], state[0]["in"])


def test_a_gossip_keeps_a_model_for_each_worker():
    mesh = grid("Auto", (4,), ("data",))
    tx = optax.chain(SGD, decentralized(axis_name="data"))
    step = bagua_jax.data_parallel(mesh, axis="data")(train_step(tx))
    start = place(mesh, params(), {"in": P(), "out": P()})
    state, _ = run(mesh, step, (start, tx.init(start)))
    assert state[0]["in"].shape == (4, WIDTH, HIDDEN)
    assert step.loop.average(state)[0]["in"].shape == (WIDTH, HIDDEN)
    found = bagua_jax.Workers.on(mesh, "data")
    assert step.workers == found and found.num_workers == 4


@pytest.mark.release
def test_an_eager_state_trains_like_one_from_step_init():
    """The results are equal even for an optimizer that branches on the step count.

    So are those of a step that scans over steps.
    """
    mesh = grid("Auto", (4,), ("data",))
    tx = one_bit_adam(1e-3, axis_name="data", warmup_steps=2)
    step = bagua_jax.data_parallel(mesh, axis="data")(train_step(tx))
    start = place(mesh, params(), {"in": P(), "out": P()})
    (eager, _), _ = run(mesh, step, (start, tx.init(start)))

    def scan(state, batch):
        batches = jax.tree.map(lambda x: x[None], batch)
        state, losses = jax.lax.scan(train_step(tx), state, batches)
        return state, jax.tree.map(lambda x: x[0], losses)

    scan = bagua_jax.data_parallel(mesh, axis="data")(scan)
    (scanned, _), _ = run(mesh, scan, (start, tx.init(start)))
    np.testing.assert_allclose(scanned["in"], eager["in"], atol=1e-6)
    init = lambda p: (p, tx.init(p))  # noqa: E731
    step = bagua_jax.data_parallel(mesh, axis="data", init=init)(train_step(tx))
    with pytest.raises(ValueError, match=r"make the state with step.init"):
        run(mesh, step, (start, tx.init(start)))
    (p, _), loss = run(mesh, step, step.init(start))
    assert np.isfinite(loss) and p["in"].shape == (WIDTH, HIDDEN)
    np.testing.assert_array_equal(p["in"], eager["in"])


def test_a_data_parallel_step_can_be_scanned():
    mesh = grid("Auto")
    tx = optax.chain(gradient_allreduce(axis_name="data"), SGD)
    step = bagua_jax.data_parallel(mesh, axis="data")(train_step(tx))
    stacked = jax.tree.map(lambda *x: np.stack(x), *batches())
    start = jax.tree.map(jnp.asarray, params())
    scanned = jax.jit(lambda state, xs: jax.lax.scan(step, state, xs))
    (p, _), out = scanned((start, tx.init(start)), stacked)
    expected, loss = plain()
    np.testing.assert_allclose(p["in"], expected["in"], rtol=0, atol=2e-6)
    assert abs(float(out["loss"][-1]) - loss) < 1e-5


def test_the_error_for_an_update_under_plain_jit_suggests_workers_on():
    tx = gradient_allreduce(axis_name="data")
    with pytest.raises(NameError, match=r"Workers.on\(mesh, 'data'\)"):
        jax.jit(tx.update)(params(), tx.init(params()))


@pytest.mark.parametrize("axis", ["workers", ("data", "node"), 3])
def test_an_axis_that_the_mesh_lacks_is_refused(axis):
    with pytest.raises(ValueError, match=r"Workers\.on: axis_name must be one of"):
        bagua_jax.data_parallel(grid("Auto"), axis=axis)


def test_worker_indices_follow_their_axes_in_any_mesh_order(devices):
    workers = Workers.on(
        grid("Explicit", (2, 2, 2), ("local", "model", "node")), "node"
    )
    assert workers.num_workers == 2 and workers.own.tolist() == [0, 1]
    pair = Workers.on(
        grid("Auto", (2, 2, 2), ("local", "model", "node")), ("node", "local")
    )
    assert pair.shape == (2, 2) and pair.own.tolist() == [0, 1, 2, 3]
    index = pair.spmd(lambda: primitives.axis_index(("node", "local")))()
    np.testing.assert_array_equal(index, np.arange(4))
    first = {d.id: k for k, d in enumerate(jax.devices())}
    shards = sorted(index.addressable_shards, key=lambda s: s.index[0].start or 0)
    standing = {(s.index[0].start or 0, first[s.device.id] % 2) for s in shards}
    assert standing == {(0, 0), (1, 0), (2, 1), (3, 1)}  # node is the last axis


# --- running inside jax.set_mesh ------------------------------------------------------

MESHES = {
    "its own": lambda: Workers.devices(2).mesh,
    "another name": lambda: grid("Auto", (2,), ("data",)),
    "another size": lambda: grid("Auto", (4,), ("data",)),
    "explicit": lambda: grid("Explicit", (2,), ("data",)),
    "explicit, its name": lambda: grid("Explicit", (2,), ("workers",)),
    "explicit, another size": lambda: grid("Explicit", (4,), ("data",)),
}


@pytest.mark.release_except("simulate-another size")
@pytest.mark.parametrize("name", MESHES)
@pytest.mark.parametrize("make", [Workers.simulate, Workers.devices])
def test_workers_run_under_any_mesh(make, name):
    """Programs also accept arrays that were created under that mesh."""
    workers, mesh = make(2), MESHES[name]()

    def mean(x):
        return primitives.c_fp_s(x, axis_name="workers")

    before = workers.spmd(mean, in_specs=workers.spec)
    plain_x = jnp.arange(4.0).reshape(2, 2)
    np.testing.assert_array_equal(before(plain_x), [1, 2])
    with jax.set_mesh(mesh):
        x = jnp.arange(4.0).reshape(2, 2)
        program = workers.spmd(mean, in_specs=workers.spec)
        for run, given in ((before, plain_x), (program, x), (program, x)):
            np.testing.assert_array_equal(run(given), [1, 2])
        assert workers.specs(mean, x, in_specs=workers.spec) == P()
        program.lower(x).compile()
    fresh = workers.spmd(mean, in_specs=workers.spec)
    np.testing.assert_array_equal(fresh(x), [1, 2])


def regression(tx, **options):
    """Return a step with a flag and keyword arguments, and its initial state."""

    def train_step(state, x, y, squared=True):
        params, opt_state = state
        distance = jnp.square if squared else jnp.abs
        loss_fn = lambda p: jnp.mean(distance(x @ p - y))  # noqa: E731
        loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), loss

    step = functools.partial(train_step, **options) if options else train_step
    params = jnp.zeros(3)
    mesh = jax.make_mesh((4,), ("data",))
    step = bagua_jax.data_parallel(mesh, axis="data")(step)
    return step, (params, tx.init(params))


def test_a_data_parallel_step_accepts_keyword_and_static_arguments(devices):
    tx = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(0.1))
    x, y = jnp.ones((8, 3)), jnp.full(8, 3.0)
    step, state = regression(tx)
    assert float(step(state, x, y=y)[1]) == float(step(state, y=y, x=x)[1]) == 9
    step, state = regression(tx, squared=False)
    assert float(step(state, x, y)[1]) == 3


def test_a_step_that_exchanges_nothing_is_refused(devices):
    """Without an exchange, four separate models each train on a quarter of the data."""
    step, state = regression(optax.sgd(0.1))
    batch = jnp.ones((8, 3)), jnp.arange(8.0)
    with pytest.raises(ValueError, match="communicates nothing.* leaf .* Chain a tran"):
        step(state, *batch)
    init = lambda state: bagua_jax.worker_local(state, "data")  # noqa: E731
    apart = bagua_jax.data_parallel(step.workers.mesh, axis="data", init=init)
    step = apart(step.__wrapped__)
    state, _ = step(step.init(state), *batch)
    assert state[0].shape == (4, 3)


def test_jax_errors_about_manual_axes_get_a_note_with_the_fix(devices):
    """JAX's errors mention types that users never wrote; our notes explain the fix."""

    def sharded(x):
        return jax.lax.with_sharding_constraint(x, P("data"))

    plateau = optax.contrib.reduce_on_plateau(patience=1)
    tx = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(0.1), plateau)

    def train(place, value):
        @bagua_jax.data_parallel(jax.make_mesh((4,), ("data",)), axis="data")
        def step(state, x):
            params, opt_state = state
            loss_fn = lambda p: jnp.mean((place(x) @ p - 1) ** 2)  # noqa: E731
            loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
            updates, opt_state = tx.update(grads, opt_state, params, value=value(loss))
            return (optax.apply_updates(params, updates), opt_state), loss

        params = jnp.zeros(3)
        return step((params, tx.init(params)), jnp.ones((8, 3)))[1]

    same = lambda x: x  # noqa: E731
    mean = lambda loss: jax.lax.pmean(loss, "data")  # noqa: E731
    assert float(train(same, mean)) == 1
    for arguments, cure in (
        ((same, same), "value=jax.lax.pmean(loss, 'data')"),
        ((sharded, mean), "Leave this axis out of shardings"),
    ):
        with pytest.raises(ValueError) as caught:
            train(*arguments)
        assert any(cure in note for note in caught.value.__notes__)


def test_workers_on_two_joined_mesh_axes_match_single_device_training(devices):
    """Workers that span two mesh axes give the results of the one-device program."""
    mesh = grid("Auto", (2, 2, 2), ("replica", "data", "model"))
    pair = "replica", "data"
    workers = Workers.on(mesh, pair, joined="data")
    tx = optax.chain(gradient_allreduce(axis_name="data"), SGD)
    tx = bagua_jax.spread(tx, workers)

    @jax.jit
    def step(p, opt_state, x, y):
        loss, grads = bagua_jax.value_and_grad(loss_fn, workers)(p, x, y)
        updates, opt_state = tx.update(grads, opt_state, p)
        return optax.apply_updates(p, updates), opt_state, loss

    p = place(mesh, params(), SPECS)
    opt_state = tx.init(p)
    for batch in batches():
        p, opt_state, loss = step(p, opt_state, *place(mesh, batch, (P(pair), P(pair))))
    expected, expected_loss = plain()
    assert abs(float(loss) - expected_loss) < 1e-5
    for leaf in p:
        np.testing.assert_allclose(p[leaf], expected[leaf], rtol=0, atol=2e-6)


def test_a_pair_of_axes_warns_that_it_means_a_hierarchy(devices):
    mesh = grid("Auto", (2, 2), ("replica", "data"))
    with pytest.warns(UserWarning, match="a hierarchy: .*joined='data'"):
        assert Workers.on(mesh, ("replica", "data")).shape == (2, 2)
    assert Workers.on(mesh, ("replica", "data"), joined=None).shape == (2, 2)
    with pytest.raises(ValueError, match="needs adjacent axes"):
        Workers.on(mesh, ("data", "replica"), joined="data")
    mesh = grid("Explicit", (2, 2), ("replica", "data"))
    assert Workers.on(mesh, ("replica", "data"), joined="data").shape == (4,)
