"""State copies in host memory are used only if complete, and restore exactly."""

import os
import re
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import compressed_mean
from bagua_jax.compressors import topk
from bagua_jax.elastic import _copy_files
from bagua_jax.elastic._copies import Copies, Copy
from bagua_jax.elastic._copy_files import Mark, newest

KEY = jax.random.key(0)


def loop_of(workers):
    """Return a loop with replicated, per-worker, key, bfloat16 and scalar leaves."""
    axis = workers.axis_name
    exchange = compressed_mean(topk(0.1), axis_name=axis, plan="scatter_reduce")
    tx = optax.chain(exchange, optax.sgd(0.1, 0.9, accumulator_dtype=jnp.bfloat16))

    def init(key):
        params = {"in": jax.random.normal(key, (8, 700)) / 3, "out": jnp.zeros(700)}
        return params, tx.init(params), key

    def step(state, x):
        params, opt_state, key = state
        loss_fn = lambda p: jnp.mean((jnp.tanh(x @ p["in"]) @ p["out"] - 1) ** 2)  # noqa: E731
        loss, grads = bagua_jax.value_and_grad(loss_fn, axis)(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state, key), loss

    example = jnp.ones((workers.num_workers, 16, 8))
    return workers.loop(init, step, init_args=(KEY,), inputs=(example,))


def batch(n: int):
    return np.random.default_rng(0).standard_normal((4, 16, 8)).astype(np.float32)[:n]


def values(state):
    return [
        np.asarray(x, np.float32) for x in bagua_jax.saving.to_arrays(state).values()
    ]


@pytest.mark.release
def test_training_resumes_from_a_copy_bit_for_bit_and_on_fewer_workers(
    devices, tmp_path, caplog
):
    workers = Workers.devices(4)
    loop = loop_of(workers)
    state, _ = loop.step(loop.init(KEY), batch(4))
    Copies(tmp_path, 2, workers).write(7, state, {"at": 3})
    before = values(state)
    _, loss = loop.step(state, batch(4))  # donates the state

    copy = Copy(tmp_path, newest(tmp_path))
    assert newest(tmp_path) == Mark(2, 7)
    assert copy.about == {0: {"at": 3}} and copy.lost == ()
    with jax.log_compiles(), caplog.at_level("WARNING"):
        same = copy.state(loop, KEY)
        jax.block_until_ready(loop.step(copy.state(loop, KEY), batch(4)))
    compiled = re.findall(r"Compiling (?:jit\()?(\w+)", caplog.text)
    assert not {"init", "step"} & set(compiled), compiled
    for a, b in zip(before, values(same), strict=True):
        np.testing.assert_array_equal(a, b)
    np.testing.assert_array_equal(loop.step(same, batch(4))[1], loss)

    fewer = loop.on(Workers.devices(2))
    state = copy.state(fewer._replace(init=pytest.fail), KEY)
    np.testing.assert_array_equal(state[0]["in"], np.reshape(before[0], (8, 700)))
    assert np.isfinite(fewer.step(state, batch(2))[1]).all()


def touch(folder, world, step, ranks, count=3):
    for rank in ranks:
        (folder / f"{world}.{step}.{rank}-of-{count}").write_bytes(b"")


def test_a_copy_is_complete_once_all_processes_have_written_it(tmp_path):
    assert newest(tmp_path) is None
    touch(tmp_path, 1, 10, (0, 1, 2))
    touch(tmp_path, 1, 20, (0, 2))
    (tmp_path / "1.writing").write_bytes(b"half")
    assert newest(tmp_path) == (1, 10)
    # The copy of a later world (group of workers) is newer, despite its smaller step.
    touch(tmp_path, 2, 5, (0, 1), count=2)
    assert newest(tmp_path) == (2, 5)


def test_a_process_keeps_the_newest_complete_copy_and_later_ones(tmp_path):
    workers = Workers.simulate(2)
    ours = Copies(tmp_path, 2, workers)
    ours._count, ours._peers = 2, {0, 1}  # the other process writes nothing
    touch(tmp_path, 1, 70, range(4), count=4)  # a copy from an earlier, larger world
    for step in range(3):
        ours.write(step, {"x": jnp.full((2, 5), step)})
    assert newest(tmp_path) == (1, 70)
    touch(tmp_path, 2, 1, (1,), count=2)
    ours.write(9, {"x": jnp.zeros((2, 5))})
    names = sorted(path.name for path in tmp_path.iterdir())
    theirs = {"1.70.1-of-4", "2.1.1-of-2"}
    assert names == sorted({"2.1.0-of-2", "2.2.0-of-2", "2.9.0-of-2", *theirs})


def test_an_overwritten_file_is_truncated(tmp_path):
    workers = Workers.simulate(1)
    ours = Copies(tmp_path, 1, workers)
    for step, size in enumerate((9000, 5000, 10)):
        ours.write(step, {"x": jnp.full((1, size), step)})
    assert (tmp_path / "1.2.0-of-1").stat().st_size < 1000
    (x,) = Copy(tmp_path, Mark(1, 2)).arrays({}).values()
    np.testing.assert_array_equal(x, np.full((1, 10), 2))


def test_a_copy_lists_the_workers_of_a_lost_process(tmp_path):
    workers = Workers.simulate(4)
    ours = Copies(tmp_path, 1, workers)
    ours._count = 2
    ours.write(1, {"x": jnp.arange(8.0).reshape(4, 2)})
    assert Copy(tmp_path, Mark(1, 1)).lost == (2, 3)


@pytest.mark.skipif(sys.platform != "linux", reason="looks for dead processes")
def test_folders_of_dead_processes_are_removed():
    code = "from bagua_jax.elastic import _copy_files as x; print(x.make_folder())"
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    left = said.stdout.strip()
    assert os.path.isdir(left)
    own = _copy_files.make_folder()
    other = _copy_files.make_folder()
    assert not os.path.isdir(left) and own.is_dir()
    own.rmdir(), other.rmdir()
