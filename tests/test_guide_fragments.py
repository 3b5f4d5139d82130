"""Run the fragments of the guide to a user's loop in the scripts that they assume."""

import functools
import re
from typing import Any

import jax
import numpy as np
import optax
import pytest
from pages import Page
from test_your_script import CELLS, START, Script, loss_fn, rows

import bagua_jax
from bagua_jax.algorithms import bytegrad, local_sgd, powersgd

CHECKPOINTS = Page("docs/checkpoints.md")
LOCAL_TRAINING = Page("docs/local_training.md")
PER_WORKER = Page("docs/per_worker.md")
ADAM = "optax.adam(1e-3)"
RESTART = 33  # between two exchanges of DiLoCo


def run(code: str, **names: Any) -> dict[str, Any]:
    """Run a fragment with these variables, and return its variables."""
    names |= {"jax": jax, "np": np, "bagua_jax": bagua_jax}
    exec(code, names)
    return names


def workers_on(count: int) -> bagua_jax.Workers:
    mesh = jax.make_mesh((count,), ("data",), (jax.sharding.AxisType.Auto,))
    return bagua_jax.Workers.on(mesh, "data")


def batch_on(workers: bagua_jax.Workers) -> jax.Array:
    return jax.device_put(rows(0), jax.NamedSharding(workers.mesh, jax.P("data")))


def assert_close(found: Any, expected: Any) -> None:
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-6)


@pytest.fixture
def saver():
    with pytest.importorskip("orbax.checkpoint").StandardCheckpointer() as saver:
        yield saver


# --- checkpoints.md ---


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "cell"),
    [
        ("local-training", "diloco-jit"),
        ("data-parallel", "diloco-shard_map"),
        ("pmap", "diloco-pmap"),
        ("pmap-exact", "diloco-pmap"),
    ],
)
def test_the_next_run_resumes_from_the_checkpoint(
    name, cell, saver, tmp_path, monkeypatch
):
    flax = pytest.importorskip("flax")
    on_four = functools.partial(flax.jax_utils.replicate, devices=jax.devices()[:4])
    monkeypatch.setattr(flax.jax_utils, "replicate", on_four)  # tests have eight
    save, restore = re.split("# in the next run.*", CHECKPOINTS.code(name))
    first, second = (Script(*CELLS[cell], ADAM) for _ in range(2))
    state = first.train(first.place(first.first), 0, RESTART)
    names = {"saver": saver, "folder": tmp_path, "serialization": flax.serialization}
    names = run(save, **names, path=tmp_path / "state", state=state, step=first.step)

    del names["state"]
    names |= {"step": second.step, "initial_state": second.first}
    restored = run(restore, **names, batch=second.batch(0))["state"]
    expected = first.test_loss(first.train(state, RESTART, 64))
    found = second.test_loss(second.train(restored, RESTART, 64))
    assert found == (pytest.approx(expected, rel=0.02) if name == "pmap" else expected)


@pytest.mark.release
def test_nnx_resumes_exactly_with_the_state_of_its_exchange(saver, tmp_path):
    nnx = pytest.importorskip("flax.nnx")
    workers = workers_on(4)
    names = run(
        CHECKPOINTS.code("nnx"),
        nnx=nnx,
        optax=optax,
        NamedSharding=jax.NamedSharding,
        P=jax.P,
        mesh=workers.mesh,
        workers=workers,
        saver=saver,
        algorithm=powersgd(rank=1, axis_name="data"),
        make_model=lambda: nnx.Linear(64, 64, rngs=nnx.Rngs(0)),
        loss_fn=lambda model, x: ((model(x) - jax.numpy.sin(x)) ** 2).mean(),
    )
    batch = jax.random.normal(jax.random.key(0), (256, 64))
    batch = jax.device_put(batch, jax.NamedSharding(workers.mesh, jax.P("data")))

    def train(both):
        return [float(names["step"](*both, batch)) for _ in range(4)]

    both = names["make_model_and_optimizer"]()
    train(both)
    names["save"](tmp_path / "state", *both)
    expected = train(both)
    assert train(names["restore"](tmp_path / "state")) == expected
    forgetful = names["restore"](tmp_path / "state")
    forgetful[1].kept = names["make_model_and_optimizer"]()[1].kept
    assert train(forgetful) != expected


def test_numpy_saves_a_state_with_a_random_key(tmp_path):
    state = {"key": jax.random.key(7), "w": jax.numpy.arange(3.0)}
    names = run(CHECKPOINTS.code("numpy"), path=tmp_path / "state.npz", state=state)
    assert names["state"] is not state and names["state"]["key"] == state["key"]
    assert_close(names["state"]["w"], state["w"])


def test_a_plain_optimizers_state_becomes_that_of_the_chain():
    algorithm = bytegrad(axis_name="data")
    optimizer = optax.adam(1e-3)
    names = {"algorithm": algorithm, "restored_opt_state": optimizer.init(START)}
    found = run(CHECKPOINTS.code("add-the-algorithm"), **names, params=START)
    expected = optax.chain(algorithm, optimizer).init(START)
    assert jax.tree.structure(found["opt_state"]) == jax.tree.structure(expected)


def sgd_step(params, count, batch):
    loss, grads = jax.value_and_grad(loss_fn)(params, batch)
    return optax.tree.add_scale(params, -0.5, grads), count + 1, loss


def local_steps(workers: bagua_jax.Workers, period: int) -> dict[str, Any]:
    """Take one local step, as the page does for a step with several arguments."""
    return run(
        LOCAL_TRAINING.code("several-arguments"),
        train_step=sgd_step,
        algorithm=local_sgd(local_steps=period, axis_name="data"),
        workers=workers,
        params=jax.tree.map(jax.numpy.array, START),
        opt_state=jax.numpy.int32(0),
        batch=batch_on(workers),
    )


@pytest.mark.release
def test_local_training_resumes_on_fewer_workers_from_their_mean(saver, tmp_path):
    old = local_steps(workers_on(4), period=8)
    saver.save(tmp_path / "state", old["state"])
    saver.wait_until_finished()
    workers = workers_on(2)
    step = bagua_jax.local_training(
        sgd_step, old["algorithm"], workers, params=lambda state: state[0]
    )
    names = run(
        CHECKPOINTS.code("resize-local-training"),
        step=step,
        initial_state=(START, np.int32(0)),
        batch=batch_on(workers),
        saver=saver,
        path=tmp_path / "state",
    )
    assert_close(step.average(names["state"]), (old["params"], 1))
    assert step(names["state"], names["batch"])[1].shape == (2,)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:Sharding info not provided")
def test_an_exchange_resumes_on_fewer_workers_with_their_mean_error(saver, tmp_path):
    algorithm = powersgd(rank=4, axis_name="data")

    def exchange(workers, state):
        grad_fn = bagua_jax.value_and_grad(
            loss_fn, workers, exchange=algorithm, state=state
        )
        return jax.jit(grad_fn)(START, batch_on(workers))[1:]

    four = workers_on(4)
    two = workers_on(2)
    _, state = exchange(four, bagua_jax.exchange_state(algorithm, four, START))
    saver.save(tmp_path / "state", state)
    saver.wait_until_finished()
    names = run(
        CHECKPOINTS.code("resize-exchange"),
        algorithm=algorithm,
        workers=two,
        params=START,
        old_state=saver.restore(tmp_path / "state"),
    )
    # PowerSGD is linear, so its result depends only on the workers' mean error.
    assert_close(exchange(two, names["algorithm_state"])[0], exchange(four, state)[0])


# --- local_training.md ---


def test_a_step_with_several_arguments_returns_them_as_one_state():
    names = local_steps(workers_on(4), period=1)
    expected = sgd_step(START, 0, rows(0))[:2]
    assert_close((names["params"], names["opt_state"]), expected)


@pytest.mark.release
def test_an_nnx_step_trains_copies_of_its_objects():
    nnx = pytest.importorskip("flax.nnx")

    def objects():
        model = nnx.Linear(64, 4, use_bias=False, rngs=nnx.Rngs(0))
        return model, nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)

    @nnx.jit
    def train_step(model, optimizer, batch):
        loss, grads = nnx.value_and_grad(lambda m: (m(batch) ** 2).mean())(model)
        optimizer.update(model, grads)
        return loss

    workers = workers_on(4)
    batch = batch_on(workers)
    model, optimizer = objects()
    names = run(
        LOCAL_TRAINING.code("nnx"),
        nnx=nnx,
        train_step=train_step,
        algorithm=local_sgd(local_steps=1, axis_name="data"),
        workers=workers,
        model=model,
        optimizer=optimizer,
        batch=batch,
        batches=[batch],
    )
    assert_close(nnx.state(model), nnx.state(objects()[0]))
    train_step(model, optimizer, rows(0))
    assert_close(nnx.state(names["model"]), nnx.state(model))


def test_the_examples_of_a_process_are_divided_among_its_workers():
    names = {"NamedSharding": jax.NamedSharding, "P": jax.P, "own_examples": rows(0)}
    found = run(LOCAL_TRAINING.code("own-examples"), **names, mesh=workers_on(4).mesh)
    assert [x.data.shape for x in found["batch"].addressable_shards] == [(8, 64)] * 4


# --- per_worker.md ---


def test_each_worker_gets_its_own_dropout_key():
    def draw(key):
        return jax.random.bits(run(PER_WORKER.code("dropout"), key=key)["dropout_key"])

    on_workers = jax.vmap(draw, in_axes=None, axis_name="data", axis_size=4)
    assert len(set(on_workers(jax.random.key(0)).tolist())) == 4


def test_token_weights_give_the_gradient_of_the_whole_batch():
    def masked_loss(params, batch):
        return (batch["mask"] * (batch["x"] @ params) ** 2).sum() / batch["mask"].sum()

    grad_fn = run(PER_WORKER.code("token-weights"), loss_fn=masked_loss)["grad_fn"]

    @bagua_jax.data_parallel(workers_on(4).mesh, axis="data")
    def step(params, batch):
        loss, grads = grad_fn(params, batch)
        return params - jax.lax.pmean(grads, "data"), loss

    params = jax.numpy.array(START[0][:, 0])
    batch = {"x": rows(0), "mask": np.float32(np.arange(32) < 25)}
    expected = params - jax.grad(masked_loss)(params, batch)
    assert_close(step(params, batch)[0], expected)
