"""Test the workers' state: checkpoints, other numbers of workers, and changes."""

import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from local_steps import (
    ADAM,
    BATCHES,
    PARAMS,
    ROWS,
    bytes_between,
    descend,
    diloco,
    distance,
    make_mesh,
    put,
    start,
    train,
    trainer,
    wrap,
)

from bagua_jax import Workers, algorithms, compressors, saving, wire
from bagua_jax.training._local.arrays import pieces


def adam_step(state, x):
    grad = jax.grad(lambda w: jnp.mean((x @ w - x) ** 2))(state["params"])
    update, opt = ADAM.update(grad, state["opt"])
    return {"params": state["params"] + update, "opt": opt}, grad.sum()


def begin(shape, algorithm=None, **options):
    mesh = make_mesh(shape)
    step = wrap(adam_step, mesh, algorithm, **options)
    params = put(PARAMS["head"], mesh, P("fsdp"))
    first = {"params": params, "opt": ADAM.init(params)}
    return step, step.init(first, put(BATCHES[0], mesh, ROWS))


@pytest.mark.release
def test_orbax_resumes_in_mid_round_bit_for_bit_and_on_other_meshes(tmp_path):
    ocp = pytest.importorskip("orbax.checkpoint", exc_type=ImportError)
    algorithm = diloco(compressor=compressors.blockwise(8, 16))
    step, state = begin((4, 2), algorithm)
    state, *_ = train(step, state, BATCHES[:3])
    mean, exchange = jax.device_get((step.average(state), state["exchange"]))
    with ocp.StandardCheckpointer() as files:
        files.save(tmp_path / "3", state)
        files.wait_until_finished()
        right, *_ = train(step, state, BATCHES[3:])
        step, _ = begin((4, 2), algorithm)
        restored = files.restore(tmp_path / "3", step.abstract())
        assert distance(train(step, restored, BATCHES[3:])[0], right) == 0
        for shape in (2, 4), (3, 1):
            step, like = begin(shape, algorithm)
            state = step.resize(files.restore(tmp_path / "3", step.abstract(4)), like)
            assert distance(step.average(state), mean) < 1e-6
            velocity = state["exchange"].outer_state[0].trace
            assert distance(velocity, exchange.outer_state[0].trace[0]) == 0
            each = train(step, state, BATCHES[3:4])[0]["each"]["params"]
            assert np.ptp(np.asarray(each), 0).max() == 0  # the round has ended


def _flax(state, like):
    serialization = pytest.importorskip("flax.serialization", exc_type=ImportError)
    return serialization.from_bytes(like, serialization.to_bytes(state))


@pytest.mark.release_except("<lambda>1")
@pytest.mark.parametrize(
    "copy",
    [
        _flax,
        lambda state, like: pickle.loads(pickle.dumps(jax.device_get(state))),
        lambda state, like: saving.from_arrays(
            jax.device_get(saving.to_arrays(state)), like
        ),
    ],
)
def test_other_formats_resume_bit_for_bit(copy):
    step, like = begin((2, 1))
    state, *_ = train(step, step.average(like), BATCHES[:3])
    restored = copy(state, like)
    assert type(state) is dict
    assert distance(train(step, restored)[0], train(step, state)[0]) == 0


@pytest.mark.release_except("shapes0-float32")
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
@pytest.mark.parametrize("shapes", [(4, 3), ((4, 2), (2, 3))])
def test_resizing_keeps_the_course_of_a_linear_problem(shapes, dtype):
    def counting(state, x):
        seen = state["seen"] + jnp.sum(x > 0)
        moved = state["params"] + x.mean().astype(dtype)
        return {"params": moved, "seen": seen}, ()

    first = {"params": jnp.zeros(3, dtype), "seen": 2**25}
    rows = np.float32(np.arange(24) // 6 - 1)
    old, new = (
        wrap(counting, w, diloco(3, w.axis_name), batch_axes=0)
        for w in map(Workers.simulate, shapes)
    )
    state, *_ = train(old, first, [rows] * 4)
    like = new.init(first, rows)
    with pytest.raises(ValueError, match=r"must have the shape.*step\.resize"):
        new(state, rows)
    resized = new.resize(state, like)
    assert distance(new.resize(state, new.abstract()), resized) == 0
    assert new.average(resized)["seen"] == 2**25 + 4 * 12
    found, right = (
        step.average(train(step, s, [rows] * 2)[0])["params"]
        for step, s in ((new, resized), (old, state))
    )
    assert distance(found, right) < (1e-5 if dtype == jnp.float32 else 0.04)


def test_no_device_holds_more_than_its_shard_and_init_sends_nothing():
    step, state = begin((2, 4), diloco(compressor=compressors.blockwise(4, 16)))
    large = [x for x in jax.tree.leaves(state) if x.size > 100]
    shards = {x.addressable_shards[0].data.size for x in large}
    assert len(large) == 7 and shards == {PARAMS["head"].size // 4}
    shapes = jax.tree.map(
        lambda x: (x.shape, x.dtype, x.sharding), (state, step.abstract())
    )
    assert shapes[0] == shapes[1]


@pytest.mark.release_except("True")
@pytest.mark.parametrize("donate", [True, False])
def test_only_the_workers_state_is_donated(donate):
    mesh = make_mesh((2, 1))
    step = wrap(descend, mesh, batch_axes=0, donate=donate)
    first = put({"params": jnp.ones(2), "frozen": jnp.ones(2)}, mesh, P())
    state, _ = step(first, np.ones(2))
    mean = step.average(state)
    step(state, np.ones(2))
    assert state["each"]["params"].is_deleted() == donate
    assert distance(first, mean) == 0


def test_a_state_of_shapes_can_be_lowered_for_workers_without_devices():
    step = wrap(descend, Workers.abstract(64, "data"), diloco(10), batch_axes=0)
    state = {"params": jax.ShapeDtypeStruct((6400,), jnp.float32)}
    traced = step.trace(state, jax.ShapeDtypeStruct((64,), jnp.float32))
    lowered = traced.lower(lowering_platforms=("cuda",))
    sent = wire.intended(lowered).bytes_per_worker
    assert sent == pytest.approx(2 * 63 / 64 * 4 * 6400 / 10)


def test_mean_metrics_have_ordinary_shapes_and_cost_an_all_reduce():
    step, rows = (
        wrap(descend, make_mesh((2, 1)), batch_axes=0, metrics="mean"),
        np.arange(4.0),
    )
    state, mean = step({"params": jnp.ones(2)}, rows)
    assert mean.tolist() == 1.5 and bytes_between(step, state, rows)[0] == 4


@pytest.mark.release_except("where2")
@pytest.mark.parametrize("where", [2, (2, 1), (2, 2)])
def test_mean_metrics_do_not_average_different_rows(where):
    def train_step(state, x):
        rows, pairs = 2 * x, x @ x.T
        return state, {
            "rows": rows,
            "second": rows.T,
            "pairs": pairs,
            "mean": x.mean(0),
        }

    x = np.arange(32.0, dtype=np.float32).reshape(8, 4)  # 4 is also a worker's rows
    options = {"metrics": "mean", "written_for": "worker"}
    if where == 2:
        step, given = wrap(train_step, where, **options), x
    else:
        step = wrap(train_step, mesh := make_mesh(where), **options)
        given = put(x, mesh, P(("fsdp", "data")))
    found = jax.device_get(step({"params": jnp.ones(2)}, given)[1])
    right = train_step(None, x)[1]
    assert found.pop("pairs").shape == (2, 4, 4)
    for name in found:
        np.testing.assert_array_equal(found[name], right[name])


def test_mean_metrics_are_refused_if_a_step_for_one_worker_may_return_rows():
    def train_step(state, x):
        rows = x.reshape(4, 3)  # fails for the global batch
        return state, {"rows": rows[:, 0], "columns": rows.mean(0)}

    x, state = np.arange(24.0, dtype=np.float32).reshape(8, 3), {"params": jnp.ones(2)}
    with pytest.raises(ValueError, match=r"output of shape \(4,\)"):
        wrap(train_step, 2, metrics="mean")(state, x)
    found = wrap(train_step, 2, metrics="each")(state, x)[1]
    np.testing.assert_array_equal(found["rows"].ravel(), x[:, 0])


# --- changes between steps ---

ROWS_OF_TWO = np.float32([2, 6])


def tracked(state, x):
    new, mean = descend(state, x)
    return new | {"total": state["total"] + state["rate"] * mean}, mean


@pytest.fixture(params=[2, (2, 2)])
def in_mid_round(request):
    where = request.param
    step = wrap(tracked, where if where == 2 else make_mesh(where), batch_axes=0)
    state = {
        "params": {"a": jnp.zeros(()), "b": jnp.zeros(())},
        "total": 0,
        "rate": 1.0,
    }
    for _ in range(3):
        state, _ = step(state, ROWS_OF_TWO)
    return step, state, jax.device_get(state)


@pytest.mark.release_except("in_mid_round1")
def test_replace_changes_leaves_and_keeps_each_workers_others(in_mid_round):
    step, state, before = in_mid_round
    state = step.replace(state, lambda s: s | {"total": 0, "rate": 3 * s["rate"]})
    assert distance(state["exchange"], before["exchange"]) == 0
    assert distance(state["each"]["params"], before["each"]["params"]) == 0
    assert step(state, ROWS_OF_TWO)[0]["each"]["total"].tolist() == [6, 18]


@pytest.mark.release_except("in_mid_round1")
def test_an_edit_starts_the_algorithm_again_only_for_its_weights(in_mid_round):
    step, state, before = in_mid_round
    factors = {"a": 2.0, "b": 1.0}
    state = step.replace(
        state, lambda s: s | {"params": optax.tree.mul(factors, s["params"])}
    )
    edited = optax.tree.mul(factors, before["each"]["params"])
    old, new = before["exchange"], state["exchange"]
    assert distance(state["each"]["params"], edited) == 0
    assert distance(new.anchor, old.anchor | {"a": edited["a"].mean()}) < 1e-6
    assert distance(new.outer_state[0].trace, old.outer_state[0].trace | {"a": 0}) == 0
    assert new.count == old.count


@pytest.mark.release_except("2")
def test_a_restored_model_starts_the_algorithm_again(in_mid_round):
    step, state, before = in_mid_round
    state = step.replace(state, lambda s: s | {"params": s["params"] | {"a": 9.0}})
    model = {"a": 9, "b": before["each"]["params"]["b"].mean()}
    assert distance(state["each"]["params"], model) < 1e-6
    assert distance(state["exchange"].anchor, model) < 1e-6
    assert distance(state["exchange"].outer_state[0].trace, {"a": 0, "b": 0}) == 0
    assert state["each"]["total"].tolist() == [6, 18]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda s: s | {"rate": s["total"]}, r"state\['rate'\] is stored once"),
        (lambda s: s | {"total": np.zeros(2)}, r"must keep the shape \(\)"),
        (lambda s: s["params"], "must return the whole state"),
    ],
)
def test_changes_that_do_not_fit_are_refused(change, words):
    step = wrap(tracked, 2)
    state = step.init(
        {"params": 0.0 * jnp.ones(()), "total": 0, "rate": 1.0}, ROWS_OF_TWO
    )
    with pytest.raises(ValueError, match=words):
        step.replace(state, change)


@pytest.mark.release_except("bfloat16-where1")
@pytest.mark.parametrize("where", [4, (4, 1)])
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_small_moves_of_narrow_parameters_add_up(where, dtype):
    step = wrap(
        lambda w, x: (w - x.mean().astype(w.dtype), ()),
        where if where == 4 else make_mesh(where),
        algorithms.local_sgd(axis_name="data", local_steps=1),
        params=lambda w: w,
        batch_axes=0,
    )
    unit = float(jnp.finfo(dtype).eps)
    state, *_ = train(step, dtype(1.5), [np.float32([unit, 0, 0, 0])] * 40)
    assert float(step.average(state)) == 1.5 - 10 * unit


@pytest.mark.release
def test_a_state_with_many_arrays_starts_in_several_programs(monkeypatch):
    mesh = make_mesh()
    first, x = start(mesh), put(BATCHES[0], mesh, ROWS)
    whole = wrap(trainer(mesh), mesh).init(first, x)
    monkeypatch.setattr(pieces, "_RESULTS", 5)
    step = wrap(trainer(mesh), mesh)
    state = step.init(first, x)
    for a, b in zip(jax.tree.leaves(state), jax.tree.leaves(whole), strict=True):
        assert a.sharding == b.sharding and jax.typeof(a) == jax.typeof(b)
        np.testing.assert_array_equal(a, b)
    step(state, x)
    assert distance(step.init(first, x), whole) == 0  # the step has donated only copies
