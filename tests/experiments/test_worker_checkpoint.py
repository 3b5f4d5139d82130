"""Checkpoints of asynchronous workers are saved atomically and rejected if damaged."""

import builtins
import errno
import os
import random
import resource
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax.experiments._store import integrity
from bagua_jax.experiments._store.checkpoint import load_worker, save_worker
from bagua_jax.experiments.config.messages import RunError


def state(seed=0, dtype=jnp.float32):
    params = {"a/b": jax.random.normal(jax.random.key(seed), (3, 2), dtype), "c": ()}
    return params, optax.adam(0.1).init(params), jax.random.key(seed)


@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_a_checkpoint_round_trips_bit_for_bit(tmp_path, dtype):
    save_worker(tmp_path, 1, 10, state(1, dtype))
    save_worker(tmp_path, 1, 20, state(2, dtype))
    saved = load_worker(tmp_path, 1)
    assert saved.steps == 20
    found, expected = saved.state(state(0, dtype)), state(2, dtype)
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    words = [jax.random.key_data(tree[2]) for tree in (found, expected)]
    np.testing.assert_array_equal(*words)
    for x, y in zip(*map(jax.tree.leaves, (found[:2], expected[:2])), strict=True):
        assert x.dtype == y.dtype
        assert np.asarray(x).tobytes() == np.asarray(y).tobytes()


def test_a_checkpoint_of_another_worker_or_run_is_refused(tmp_path):
    marks = {"steps-1.jsonl": (3, "abc")}
    save_worker(tmp_path, 1, 10, state(), run="a", marks=marks)
    saved = load_worker(tmp_path, 1, "a")
    assert (saved.steps, saved.marks) == (10, {"steps-1.jsonl": [3, "abc"]})
    assert load_worker(tmp_path, 2, "a") is None
    with pytest.raises(RunError, match="worker 1 of run 'a'; this is worker 1 of run"):
        load_worker(tmp_path, 1, "b")
    (tmp_path / "saved-1.npz").rename(tmp_path / "saved-2.npz")
    with pytest.raises(RunError, match="to worker 1 of run 'a'; this is worker 2"):
        load_worker(tmp_path, 2, "a")


@pytest.mark.release
def test_every_kind_of_damage_raises_run_error(tmp_path):
    """Even a flipped bit in the zip directory raises RunError, not KeyError."""
    save_worker(tmp_path, 0, 10, state())
    path = tmp_path / "saved-0.npz"
    whole, draw = path.read_bytes(), random.Random(0)
    for at in range(0, len(whole), 2):
        harmed = bytearray(whole)
        harmed[at] ^= 1 << draw.randrange(8)
        for data in (harmed, whole[:at], whole[:at] + whole[at + 4 :], whole + b"\0"):
            path.write_bytes(data)
            with pytest.raises(RunError, match=r"saved-0\.npz cannot be read"):
                load_worker(tmp_path, 0)
    path.write_bytes(whole)
    with np.load(path) as file:  # NumPy reads it, too
        assert "about" in file.files


@pytest.mark.parametrize("harm", ["truncated", "altered", "empty"])
def test_the_error_for_a_damaged_checkpoint_names_the_file(tmp_path, harm):
    save_worker(tmp_path, 0, 10, state())
    path = tmp_path / "saved-0.npz"
    data = bytearray(path.read_bytes())
    if harm == "altered":
        values = np.asarray(state()[0]["a/b"]).tobytes()
        data[bytes(data).index(values) + 5] ^= 1
    path.write_bytes(data[: {"truncated": len(data) // 2, "empty": 0}.get(harm)])
    with pytest.raises(RunError, match=r"saved-0\.npz cannot be read.*--overwrite"):
        load_worker(tmp_path, 0)


def test_a_checkpoint_of_another_model_is_refused(tmp_path):
    save_worker(tmp_path, 0, 10, state())
    params, *rest = state()
    others = [{**params, "d": jnp.ones(2)}, params | {"a/b": jnp.ones((2, 3))}]
    others += [params | {"a/b": params["a/b"].astype(t)} for t in ("bfloat16", "int32")]
    for like in (*((other, *rest) for other in others), (params,)):
        with pytest.raises(RunError, match=r"saved-0\.npz does not fit .* leaf \["):
            load_worker(tmp_path, 0).state(like)


@pytest.mark.parametrize("at", [(np, "savez"), (os, "fsync")])
def test_a_full_disk_leaves_the_last_checkpoint_intact(tmp_path, monkeypatch, at):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(*at, full)
        with pytest.raises(
            OSError, match=r"step 10 .*No space left.*starts from the beginning"
        ):
            save_worker(tmp_path, 0, 10, state(1))
    save_worker(tmp_path, 0, 10, state(1))
    with monkeypatch.context() as patch:
        patch.setattr(*at, full)
        with pytest.raises(OSError, match=r"step 20 .*No space left.*is complete"):
            save_worker(tmp_path, 0, 20, state(2))
    assert [path.name for path in tmp_path.iterdir()] == ["saved-0.npz"]
    assert load_worker(tmp_path, 0).steps == 10


@pytest.fixture
def no_descriptor():
    """Use up all file descriptors, and yield a function that releases one."""
    state()  # JAX opens files when it starts
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    used = len(os.listdir("/dev/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (used + 50, limits[1]))
    taken = []
    try:
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        assert error.errno == errno.EMFILE
    yield lambda: os.close(taken.pop())
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    for descriptor in taken:
        os.close(descriptor)


def test_a_save_waits_for_a_free_file_descriptor(tmp_path, no_descriptor, monkeypatch):
    tried = []

    def counted(*arguments):
        tried.append(arguments)
        return builtins.open(*arguments)

    monkeypatch.setattr(integrity.durable, "open", counted, raising=False)
    saving = threading.Thread(target=save_worker, args=(tmp_path, 0, 10, state()))
    saving.start()
    while len(tried) < 3:
        assert saving.is_alive()
        saving.join(0.01)
    no_descriptor()
    saving.join(1200)
    assert load_worker(tmp_path, 0).steps == 10


def test_a_save_times_out_if_no_file_descriptor_becomes_free(
    tmp_path, no_descriptor, monkeypatch
):
    monkeypatch.setattr(integrity, "PATIENCE_S", 0.2)
    with pytest.raises(OSError, match=r"cannot be written .*: Too many open files"):
        save_worker(tmp_path, 0, 10, state())
    no_descriptor()
