"""Compare ``local_training`` with a loop over workers, on many kinds of meshes."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from local_steps import (
    BATCHES,
    PARAMS,
    PLAIN,
    ROWS,
    bytes_between,
    diloco,
    distance,
    make_mesh,
    put,
    reference,
    start,
    train,
    trainer,
    wrap,
)

from bagua_jax import Workers


@functools.cache
def right(n):
    return reference(PLAIN, start(), BATCHES, n)


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 3, 8])
def test_simulated_workers_equal_the_loop(n):
    state, metrics, _ = train(wrap(PLAIN, n), start())
    assert distance(state["each"], right(n)) < 1e-5
    assert state["each"]["step"].shape == metrics["step"].shape == ()
    assert metrics["loss"].shape == (n,)


@pytest.mark.release
@pytest.mark.parametrize("shape", [(2, 2), (4, 1)])
def test_devices_equal_the_loop_and_send_only_exchanges(shape):
    mesh = make_mesh(shape)
    step, first, n = wrap(trainer(mesh), mesh), start(mesh), shape[0]
    state, _, batch = train(step, first)
    assert distance(state["each"], right(n)) < 1e-5
    shard = sum(x.addressable_shards[0].data.nbytes for x in first["params"].values())
    assert bytes_between(step, state, batch) == (0, pytest.approx(shard * (n - 1) / n))
    mean = step.average(state)
    assert distance(mean, jax.tree.map(lambda x: x.mean(0), right(n))) < 1e-5
    assert mean["params"]["head"].sharding == first["params"]["head"].sharding


def _tensor_parallel():
    mesh = make_mesh((2, 2, 2), ("data", "fsdp", "model"))
    specs = {
        "layers": P(None, "fsdp", "model"),
        "head": P(("fsdp", "model")),
        "bias": P("model"),
    }
    return wrap(trainer(mesh), mesh), start(mesh, specs), BATCHES, ROWS


def _time_first():
    mesh = make_mesh()
    step = wrap(lambda s, x: PLAIN(s, x.T), mesh)
    return step, start(mesh), BATCHES.mT, P(None, ROWS[0])


def _workers_second():
    mesh, order = make_mesh(), np.arange(96).reshape(2, 2, 24).transpose(1, 0, 2)
    return (
        wrap(PLAIN, mesh),
        start(mesh),
        BATCHES[:, order.ravel()],
        P(("fsdp", "data")),
    )


def _mesh_of_one_worker():
    one, mesh = make_mesh((1, 2)), make_mesh((2, 1, 2), ("w", "data", "fsdp"))
    step = wrap(trainer(one), Workers.on(mesh, "w"), diloco(axis_name="w"))
    return step, start(one), BATCHES, P(("w", "fsdp"))


def _ignored_axis():
    mesh = make_mesh((2, 2, 2), ("w", "data", "fsdp"))
    step = wrap(trainer(mesh), Workers.on(mesh, "w"), diloco(axis_name="w"))
    return step, start(mesh), BATCHES, P(("w", *ROWS[0]))


def _nodes_with_fsdp():
    mesh = make_mesh()
    return (
        wrap(PLAIN, Workers.on(mesh, ROWS[0], joined=None)),
        start(mesh),
        BATCHES,
        ROWS,
    )


def _host_batches():
    workers = Workers.devices(2, "data")
    return wrap(PLAIN, workers, batch_axes=0), start(), BATCHES, None


@pytest.mark.release
@pytest.mark.parametrize(
    "make",
    [
        _tensor_parallel,
        _time_first,
        _workers_second,
        _mesh_of_one_worker,
        _ignored_axis,
        _nodes_with_fsdp,
        _host_batches,
    ],
)
def test_other_layouts_equal_the_loop(make):
    step, first, batches, spec = make()
    state, _, batch = train(step, first, batches, spec)
    assert distance(state["each"], right(2)) < 1e-5
    assert bytes_between(step, state, batch)[0] == 0
    assert step.average(state)["step"] == 5


def linear(f, rate=1.0):
    """Return a step for the model ``f(x, w)``."""

    @jax.jit
    def train_step(state, x):
        grad = jax.grad(lambda w: jnp.mean(jnp.tanh(f(x, w)) ** 2))(state["params"])
        return {"params": state["params"] - rate * grad}, grad.sum()

    return train_step


FIRST = {"params": PARAMS["head"]}


@pytest.mark.release_except("devices")
@pytest.mark.parametrize("make", [Workers.simulate, Workers.devices])
def test_a_node_is_one_worker_and_its_devices_share_the_exchange(make):
    workers = make((2, 4))
    step = wrap(
        linear(jnp.dot), workers, diloco(axis_name=workers.axis_name), batch_axes=0
    )
    state, _, batch = train(step, FIRST)
    assert distance(state["each"], reference(linear(jnp.dot), FIRST, BATCHES, 2)) < 1e-5
    if workers.mesh:
        quarter = FIRST["params"].nbytes / 4
        assert bytes_between(step, state, batch) == (0, pytest.approx(quarter / 2))


def test_joined_axes_are_one_axis_of_workers():
    mesh = make_mesh()
    mapped = jax.shard_map(jnp.dot, mesh=mesh, in_specs=(ROWS, P()), out_specs=ROWS)
    step = wrap(linear(mapped), Workers.on(mesh, ROWS[0], joined="data"))
    state, _, batch = train(
        step, put(FIRST, mesh, P()), [put(x, mesh, ROWS) for x in BATCHES]
    )
    assert distance(state["each"], reference(linear(jnp.dot), FIRST, BATCHES, 4)) < 1e-5
    assert bytes_between(step, state, batch)[0] == 0


def test_a_mesh_with_explicit_axes():
    mesh = make_mesh(kind=AxisType.Explicit)
    train_step = linear(functools.partial(jnp.dot, out_sharding=ROWS))
    with jax.set_mesh(mesh):
        step = wrap(train_step, mesh)
        state, total, batch = train(step, put(FIRST, mesh, P("fsdp")))
        assert jnp.isfinite(total.mean() + state["each"]["params"].sum())
        assert bytes_between(step, state, batch)[0] == 0
        train_step(step.average(state), batch)
    assert distance(state["each"], reference(linear(jnp.dot), FIRST, BATCHES, 2)) < 1e-5


@pytest.mark.release_except("simulated")
@pytest.mark.parametrize("kind", ["plain", "closure", "out_sharding", "simulated"])
def test_explicit_axes_with_fewer_rows_in_a_worker_than_workers(kind):
    mesh, rows = make_mesh((4,), ("data",), AxisType.Explicit), BATCHES[:2, :8]
    with jax.set_mesh(mesh):
        eye = put(np.eye(48, dtype=np.float32), mesh, P())
        key = put(jax.random.key(0), mesh, P())
        f = {
            "closure": lambda x, w: x @ eye @ w + 0 * jax.random.normal(key),
            "out_sharding": functools.partial(jnp.dot, out_sharding=P("data")),
        }.get(kind, jnp.dot)
        step = wrap(linear(f), 4 if kind == "simulated" else mesh, noise="all")
        state, *_ = train(step, put(FIRST, mesh, P()), rows, P("data"))
        state = step.replace(state, lambda s: {"params": -s["params"]})
        mean = -step.average(state)["params"]
    assert distance(mean, reference(linear(jnp.dot), FIRST, rows, 4)["params"]) < 1e-5


def test_a_state_that_is_sharded_over_the_workers_is_copied_with_a_warning():
    mesh = make_mesh()
    with pytest.warns(UserWarning, match="each device holds 2,304 bytes more"):
        state, *_ = train(wrap(linear(jnp.dot), mesh), put(FIRST, mesh, ROWS))
    assert distance(state["each"], reference(linear(jnp.dot), FIRST, BATCHES, 2)) < 1e-5


def test_in_shardings_that_need_the_global_batch():
    mesh, rows = make_mesh((2, 1)), BATCHES[:2, :2]
    shardings = NamedSharding(mesh, P()), NamedSharding(mesh, ROWS)
    train_step = jax.jit(linear(jnp.dot).__wrapped__, in_shardings=shardings)
    state, *_ = train(wrap(train_step, mesh), FIRST, rows)
    assert distance(state["each"], reference(linear(jnp.dot), FIRST, rows, 2)) < 1e-5


def _halve(x):
    return lax.while_loop(lambda c: c > 1, lambda c: c / 2, jnp.abs(x).sum())


OPERATIONS = {
    "convolution": lambda x, w: lax.conv(
        x[..., None, None], w[..., None, None], (1, 1), "SAME"
    ),
    "ragged_dot": lambda x, w: lax.ragged_dot(
        x, jnp.stack([w, 2 * w]), jnp.array([3, len(x) - 3])
    ),
    "while": lambda x, w: x @ w * _halve(x),
    "cond": lambda x, w: lax.cond(x[0, 0] > 0, jnp.sin, jnp.cos, x @ w),
    "platform": lambda x, w: lax.platform_dependent(
        x @ w, cpu=jnp.sin, default=jnp.cos
    ),
    "solve": lambda x, w: jnp.linalg.solve(w + 3 * jnp.eye(48), x.T),
}
SHARDS = {
    "all_gather": lambda x, w: x @ w @ lax.all_gather(x, ROWS[0], tiled=True).T / 9,
    "axis_index": lambda x, w: x @ w * lax.axis_index("data") + lax.axis_index("fsdp"),
    "ppermute": lambda x, w: x * lax.ppermute(x @ w, "data", [(0, 1)]),
    "one_sum": lambda x, w: x * lax.psum(x @ w, "fsdp"),
    "pmax": lambda x, w: x @ w / lax.pmax(x.max(), ROWS[0]),
}


@pytest.mark.release_except("cond-False")
@pytest.mark.parametrize("is_simulated", [False, True])
@pytest.mark.parametrize("name", [*OPERATIONS, *SHARDS])
def test_operations_stay_inside_a_worker(name, is_simulated):
    mesh, f = make_mesh(), OPERATIONS.get(name)
    f = f or jax.shard_map(
        SHARDS[name], mesh=mesh, in_specs=(ROWS, P()), out_specs=ROWS
    )
    step = wrap(linear(f), 2 if is_simulated else mesh, written_for="worker")
    state, _, batch = train(step, put(FIRST, mesh, P("fsdp")), BATCHES[:2])
    assert distance(state["each"], reference(linear(f), FIRST, BATCHES[:2], 2)) < 1e-5
    if not is_simulated and name != "cond":  # its branches have no known shares
        assert bytes_between(step, state, batch)[0] == 0


def test_a_collective_that_cannot_run_inside_a_worker_is_refused_with_a_cure():
    def swap(x, w):
        return x * lax.all_to_all(x @ w, ROWS[0], 1, 0, tiled=True).reshape(x.shape)

    def step_on(mesh, axis):
        f = jax.shard_map(swap, mesh=mesh, in_specs=(ROWS, P()), out_specs=ROWS)
        workers, algorithm = Workers.on(mesh, axis), diloco(axis_name=axis)
        return linear(f), wrap(linear(f), workers, algorithm, written_for="worker")

    plain, step = step_on(make_mesh(), "data")
    with pytest.raises(ValueError, match="Add an axis for the workers to the mesh"):
        train(step, FIRST)
    _, step = step_on(make_mesh((2, 2, 2), ("w", "data", "fsdp")), "w")
    state, *_ = train(step, FIRST, BATCHES[:2], P(("w", *ROWS[0])))
    assert distance(state["each"], reference(plain, FIRST, BATCHES[:2], 2)) < 1e-5
