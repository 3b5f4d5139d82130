"""Test saving a loop's state and restoring it on other meshes and across processes."""

import json
import os
import re
import socket
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from jax.sharding import AxisType, NamedSharding, PartitionSpec

import bagua_jax
from bagua_jax import Workers, saving
from bagua_jax._internal.old_versions import formats
from bagua_jax.algorithms import compressed_mean, one_bit_adam
from bagua_jax.algorithms.one_bit_adam import OneBitAdamState
from bagua_jax.compressors import topk
from bagua_jax.processes import shard_files

KEY = jax.random.key(0)


def loop_of(workers):
    """Build a loop with every kind of state: error feedback, momentum and a key."""
    axis = workers.axis_name
    exchange = compressed_mean(topk(0.1), axis_name=axis, plan="scatter_reduce")
    tx = optax.chain(exchange, optax.sgd(0.1, 0.9))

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


@pytest.mark.release
def test_a_checkpoint_restores_on_other_devices_and_on_fewer_workers(devices, tmp_path):
    loop = loop_of(Workers.devices(4))
    state, _ = loop.step(loop.init(KEY), batch(4))
    saving.save(tmp_path / "1", state, loop)
    kept = jax.tree.map(jnp.copy, state)  # a step donates its state
    _, ours = loop.step(state, batch(4))

    others = loop.on(Workers.devices(4, devices=devices[4:]))
    same = saving.restore(tmp_path / "1", others, KEY)
    for a, b in zip(jax.tree.leaves(kept), jax.tree.leaves(same), strict=True):
        if jnp.issubdtype(a.dtype, jax.dtypes.prng_key):
            a, b = map(jax.random.key_data, (a, b))
        np.testing.assert_array_equal(a, b)
    assert same[0]["in"].devices() == set(devices[4:])
    np.testing.assert_array_equal(others.step(same, batch(4))[1], ours)

    fewer = loop.on(Workers.devices(2))
    state = saving.restore(tmp_path / "1", fewer, KEY)
    np.testing.assert_array_equal(state[0]["in"], kept[0]["in"])
    assert np.isfinite(fewer.step(state, batch(2))[1]).all()


@pytest.mark.release
def test_a_data_parallel_checkpoint_restores_on_more_devices(devices, tmp_path):
    """A state saved from a `data_parallel` step on 4 devices is restored on 8.

    The state has per-worker error-feedback buffers. In the template, which comes from
    an eager ``tx.init``, they have no worker axis.
    """
    exchange = compressed_mean(topk(0.5), axis_name="data", plan="all_gather")
    tx = optax.chain(exchange, optax.sgd(0.1))
    x = batch(4).reshape(64, 8)

    def step_on(n):
        @bagua_jax.data_parallel(jax.make_mesh((n,), ("data",)), axis="data")
        def train_step(state, x):
            params, opt_state = state
            loss_fn = lambda p: jnp.mean((x @ p - 1) ** 2)  # noqa: E731
            loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
            updates, opt_state = tx.update(grads, opt_state, params)
            return (optax.apply_updates(params, updates), opt_state), loss

        return train_step

    start = jnp.zeros(8), tx.init(jnp.zeros(8))
    four, eight = step_on(4), step_on(8)
    state, _ = four(start, x)
    saving.save(tmp_path / "1", state, four.loop)
    eight.lower(start, x)
    restored = saving.restore(tmp_path / "1", eight.loop, start)
    np.testing.assert_array_equal(restored[0], state[0])
    np.testing.assert_allclose(eight(restored, x)[1], four(state, x)[1], rtol=1e-6)


def test_a_newer_format_is_refused_with_the_version_that_wrote_it(tmp_path):
    loop = loop_of(Workers.simulate(2))
    saving.save(tmp_path / "1", loop.init(KEY), loop)
    path = tmp_path / "1" / "workers.json"
    stored = json.loads(path.read_text())
    assert stored["format"] == formats.FORMAT
    del stored["format"], stored["version"]
    path.write_text(json.dumps(stored))  # as versions before format 3 wrote it
    saving.restore(tmp_path / "1", loop, KEY)
    path.write_text(json.dumps(stored | {"format": 99, "version": "8.7"}))
    with pytest.raises(ValueError, match=r"bagua-jax 8\.7 in format 99.*Upgrade: pip"):
        saving.restore(tmp_path / "1", loop, KEY)


@pytest.mark.release_except("3")
@pytest.mark.parametrize("workers", [2, 3])
def test_a_checkpoint_with_older_fields_loads(tmp_path, workers):
    """A state with an older set of fields loads, also on another number of workers."""

    def init():
        params = jnp.arange(3.0)
        return params, tx.init(params)

    tx = one_bit_adam(0.1, axis_name="workers")
    loop = Workers.simulate(2).loop(init, lambda state: state)
    params, state = loop.init()
    mu = jnp.array([5.0, 6.0, 7.0])
    earlier = OneBitAdamState(jnp.array(4), mu, state.nu, state.error)  # without a key
    saving.save(tmp_path / "1", (params, earlier), loop)
    other = loop.on(Workers.simulate(workers))
    _, found = saving.restore(tmp_path / "1", other)
    assert type(found) is OneBitAdamState and found.count == 4
    np.testing.assert_array_equal(found.mu, mu)
    assert found.key == jax.random.key(0)


def test_missing_checkpoints_and_mismatched_loops_are_refused(tmp_path):
    loop = loop_of(Workers.simulate(2))
    with pytest.raises(ValueError, match="restore: there is no complete checkpoint"):
        saving.restore(tmp_path, loop, KEY)
    with pytest.raises(ValueError, match="axis must be 'workers', .* got 'data'"):
        loop.on(Workers.simulate(3, "data"))
    saving.save(tmp_path / "1", loop.init(KEY), loop)
    other = Workers.simulate(2).loop(lambda: jnp.ones(2), lambda x: x)
    with pytest.raises(ValueError, match=r"restore: leaf .* is .* in like, but"):
        saving.restore(tmp_path / "1", other)


def test_arrays_are_read_with_another_sharding_and_every_dtype(devices, tmp_path):
    mesh = [
        jax.make_mesh((n,), ("x",), devices=devices[:n], axis_types=(AxisType.Auto,))
        for n in (2, 4)
    ]
    rows, whole = PartitionSpec("x"), PartitionSpec()
    values = {
        "rows": (np.arange(48.0, dtype=np.float32).reshape(8, 6), rows, rows),
        "gathered": (jnp.arange(8, dtype=jnp.bfloat16), rows, whole),
        "int4": (jnp.arange(-4, 4).astype(jnp.int4), whole, rows),
        "scalar": (np.int32(7), whole, whole),
    }

    def placed(where, k):
        return {
            name: jax.device_put(x[0], NamedSharding(where, x[k]))
            for name, x in values.items()
        }

    shard_files.write(tmp_path / "1", placed(mesh[0], 1))
    like = placed(mesh[1], 2)
    for found in (
        shard_files.read(tmp_path / "1", like),
        shard_files.read(tmp_path / "1"),
    ):
        for name, x in like.items():
            assert found[name].dtype == x.dtype
            np.testing.assert_array_equal(found[name], x)
    found = shard_files.read(tmp_path / "1", like)
    assert all(found[name].sharding == x.sharding for name, x in like.items())

    (file,) = (tmp_path / "1").iterdir()
    content = bytearray(file.read_bytes())
    content[content.index(np.float32(47).tobytes())] ^= 1
    file.write_bytes(content)
    with pytest.raises(ValueError, match="0-of-1.npz is damaged: Bad CRC-32"):
        shard_files.read(tmp_path / "1")
    file.rename(file.with_name("0-of-2.npz"))
    with pytest.raises(ValueError, match="has 1 of 2 files"):
        shard_files.read(tmp_path / "1")


def test_a_checkpoint_that_orbax_wrote_opens(tmp_path, monkeypatch):
    """Versions up to file format 3 saved checkpoints with Orbax."""
    loop = loop_of(Workers.simulate(2))
    state = loop.init(KEY)
    saving.save(tmp_path / "1", state, loop)
    with ocp.StandardCheckpointer() as checkpointer:
        arrays = saving.to_arrays(state)
        checkpointer.save(tmp_path / "1" / "state", arrays, force=True)
    assert (tmp_path / "1" / "state" / "manifest.ocdbt").exists()
    found = saving.restore(tmp_path / "1", loop, KEY)
    for path, x in saving.to_arrays(found).items():
        np.testing.assert_array_equal(x, arrays[path])
    monkeypatch.setitem(sys.modules, "tensorstore", None)
    cure = r"earlier version wrote, needs tensorstore.*bagua-jax\[experiments\]"
    with pytest.raises(ImportError, match=cure):
        saving.restore(tmp_path / "1", loop, KEY)


PROGRAM = """
import sys
import jax
from bagua_jax import Workers, processes, resize, saving
address, rank, folder = sys.argv[1:]
jax.distributed.initialize(address, 2, int(rank))
from test_checkpoints import KEY, batch, loop_of

loop = loop_of(Workers.devices())
state, _ = loop.step(loop.init(KEY), loop.workers.stack(batch(4)[loop.workers.own]))
saving.save(folder, state, loop)
state = saving.restore(folder, loop, KEY)

one_each = loop.on(Workers.devices(2, devices=jax.devices()[::2]))
like = one_each.init(KEY)
resized = resize(state, loop.specs, like, workers=2)
restored = saving.restore(folder, one_each, KEY)
for state in resized, restored:
    x = one_each.workers.stack(batch(2)[one_each.workers.own])
    _, loss = one_each.step(state, x)
    print("loss", one_each.workers.rows(loss).tolist(), flush=True)
"""


@pytest.mark.release
def test_two_processes_save_and_restore_with_fewer_workers(tmp_path):
    """Two processes resize from two workers each to one, and match a single process."""
    with socket.create_server(("localhost", 0)) as server:
        address = f"localhost:{server.getsockname()[1]}"
    settings = {
        "JAX_NUM_CPU_DEVICES": "2",
        "JAX_PLATFORMS": "cpu",
        "JAX_ENABLE_COMPILATION_CACHE": "false",
        "PYTHONPATH": os.pathsep.join([os.path.dirname(__file__), *sys.path]),
    }
    command = [sys.executable, "-c", PROGRAM, address]
    started = [
        subprocess.Popen(
            [*command, str(rank), str(tmp_path / "1")],
            env=os.environ | settings,
            stdout=subprocess.PIPE,
            text=True,
        )
        for rank in range(2)
    ]
    try:
        said = [process.communicate(timeout=1200)[0] for process in started]
    finally:
        for process in started:
            process.kill()

    loop = loop_of(Workers.simulate(2))
    state = saving.restore(tmp_path / "1", loop, KEY)
    _, expected = loop.step(state, batch(2))
    for rank, text in enumerate(said):
        losses = [float(x) for x in re.findall(r"loss \[([^\]]*)\]", text)]
        np.testing.assert_allclose(losses, [expected[rank]] * 2, rtol=1e-5)
