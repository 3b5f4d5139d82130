"""``unreplicate`` makes one copy of a pmap state, of the devices of all processes."""

import os
import runpy
import socket
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import Workers, algorithms, data_parallel, unreplicate

RECIPE = str(Path(__file__).parents[2] / "docs" / "recipes" / "pmap.py")
on_devices = jax.pmap(lambda tree: tree)


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_floats_are_averaged_and_equal_leaves_keep_their_bits(n):
    rows = np.random.default_rng(n).normal(size=(n, 5000))
    same = np.float32([*rows[0], np.nan, -0.0, np.inf, 1e-42])
    own = {
        "float32": np.float32(rows),
        "bfloat16": rows.astype(jnp.bfloat16),
        "large": np.float16(6e4 + 100 * rows),
        "complex": np.complex64(rows * (1 + 2j)),
    }
    keys = jax.random.split(jax.random.key(1, impl="rbg"), n)
    state = {"same": np.stack([same] * n), "count": np.arange(n) + 5, "key": keys}
    one = unreplicate(on_devices(state | own) | {"name": "text"})
    assert np.asarray(one["same"]).tobytes() == same.tobytes()
    assert (one["count"], one["key"], one["name"]) == (5, keys[0], "text")
    for name, x in own.items():
        assert one[name].dtype == x.dtype
        found, x = (np.asarray(y).astype(complex) for y in (one[name], x))
        rtol = float(jnp.finfo(one[name].dtype).eps)
        np.testing.assert_allclose(found, x.mean(0), rtol=rtol)


@pytest.mark.quick
def test_numpy_keeps_its_64_bits():
    one = unreplicate([np.full(8, 0.1), np.full(8, 2**40), np.zeros((8, 0))])
    assert [x.tolist() for x in one] == [0.1, 2**40, []]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("state", "cause"),
    [
        ({"w": np.ones((8, 3)), "count": np.int32(1)}, r"state\['count'\] has .* \(\)"),
        ({"w": np.ones((3, 3)), "b": np.ones(3)}, r"length 8, but .* \(3,\)"),
    ],
)
def test_a_state_without_a_device_axis_is_refused(state, cause):
    for each in state, jax.device_put(state):
        with pytest.raises(ValueError, match=cause):
            unreplicate(each)


@pytest.mark.quick
def test_replicated_and_traced_arrays_are_refused():
    everywhere = jax.NamedSharding(Workers.devices(8).mesh, jax.P())
    with pytest.raises(ValueError, match="every device holds the whole arrays"):
        unreplicate(jax.device_put(np.arange(8.0), everywhere))
    with pytest.raises(ValueError, match="it is traced"):
        jax.jit(unreplicate)(np.ones(8))


@pytest.mark.quick
def test_a_starred_import_keeps_the_unreplicate_of_flax():
    names = {}
    exec("from flax.jax_utils import unreplicate\nfrom bagua_jax import *", names)
    assert names["unreplicate"] is not unreplicate


@pytest.mark.quick
def test_data_parallel_averages_only_a_state_with_a_worker_axis():
    tx = algorithms.local_sgd(axis_name="data", local_steps=2)

    @data_parallel(jax.make_mesh((4,), ("data",)), axis="data")
    def step(state, x):
        moves, opt = tx.update(x[0], state[1], state[0])
        return state[0] + moves, opt

    w = np.float32([0, 1, 2, 3])
    first = w, tx.init(w)
    later = step(first, np.eye(4, dtype="f4"))
    np.testing.assert_array_equal(step.loop.average(first)[0], w)
    np.testing.assert_array_equal(step.loop.average(later)[0], w + 0.25)


IN_EACH_PROCESS = """
import runpy, sys
from types import SimpleNamespace as Object
import jax, jax.numpy as jnp, numpy as np, pytest
from flax import serialization
import bagua_jax
from bagua_jax.training import _unreplicate

del sys.argv[0]
print("losses", *runpy.run_path(sys.argv[0])["losses"])

def of_device(_):
    k = jax.lax.axis_index("data")
    return {
        "w": jnp.float32(k), "by_host": jnp.bfloat16(k // 4), "same": 0.1,
        "in_one_host": jnp.bfloat16(k == 0), "count": k - 3, "flag": k > 3,
        "key": jax.random.key(k + 1),
    }

state = jax.pmap(of_device, "data")(np.zeros(4))
_unreplicate._SECONDS_TO_WARN = 0.01
client = _unreplicate.coordinator.store()[0]
if jax.process_index() == 0:
    _unreplicate.warning = Object(warn=lambda text: client.key_value_set("said", text))
else:
    assert "Every process" in client.blocking_key_value_get("said", 300_000)
one = bagua_jax.unreplicate(state)
assert one == {
    "w": 3.5, "by_host": 0.5, "same": np.float32(0.1), "in_one_host": 0.125,
    "count": -3, "flag": False, "key": jax.random.key(1),
}, one
mean = lambda w: bagua_jax.Models.of(w).mean()
for call in mean, jax.jit(mean):
    with pytest.raises(ValueError, match="only this process's models"):
        call(state["w"])
restored = serialization.from_bytes(state, serialization.to_bytes(state))
assert jax.pmap(lambda a, b: a["key"] == b["key"])(state, restored).all()
"""


@pytest.mark.release
def test_two_processes_get_the_mean_and_the_recipes_losses(tmp_path, monkeypatch):
    with socket.create_server(("localhost", 0)) as server:
        address = f"localhost:{server.getsockname()[1]}"
    command = [sys.executable, "-c", IN_EACH_PROCESS, RECIPE, tmp_path, address, "2"]
    settings = {"JAX_NUM_CPU_DEVICES": "4", "JAX_ENABLE_COMPILATION_CACHE": "false"}
    options = {"env": os.environ | settings, "stdout": subprocess.PIPE, "text": True}
    started = [subprocess.Popen([*command, k], **options) for k in "01"]
    try:
        said = [process.communicate(timeout=600)[0] for process in started]
    finally:
        for process in started:
            process.kill()
    assert [process.returncode for process in started] == [0, 0]
    monkeypatch.setattr(sys, "argv", [RECIPE, str(tmp_path / "alone")])
    expected = runpy.run_path(RECIPE)["losses"]
    assert len(expected) == 6  # the restart repeats no step
    assert expected[-1] < expected[0] / 2
    for text in said:
        (line,) = (x for x in text.splitlines() if x.startswith("losses"))
        np.testing.assert_allclose(np.float32(line.split()[1:]), expected, rtol=1e-2)
