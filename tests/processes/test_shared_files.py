"""One host finds what another has written, under a model of the caches of NFS."""

import fcntl
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import jax.numpy as jnp
import nfs_client
import numpy as np
import pytest
from two_processes import run_two

from bagua_jax import Workers, saving
from bagua_jax.asynchrony import Folder, Island
from bagua_jax.elastic import _copy_files
from bagua_jax.experiments._store import folders
from bagua_jax.experiments.config.messages import RunError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the model needs /proc")


@pytest.fixture
def elsewhere(tmp_path, monkeypatch):
    """Mount ``tmp_path``; return a function that makes a call on a second host."""
    nfs_client.mount(tmp_path, monkeypatch.setattr)
    with ThreadPoolExecutor(1) as host:
        yield lambda *call: host.submit(*call).result()


CHECKPOINTS = """
import sys
from pathlib import Path
import jax, jax.numpy as jnp, nfs_client, numpy as np
from bagua_jax import Workers, processes, saving
from bagua_jax.experiments._store import checkpoint, folders

address, index, top = sys.argv[1:]
jax.distributed.initialize(address, 2, int(index))
nfs_client.mount(top)
workers = Workers.devices()
loop = workers.loop(
    lambda: jnp.zeros(5000), lambda x: x + 1 + jax.lax.axis_index("workers"), inputs=()
)
state = loop.step(loop.init())
hashed, plain_hash = set(), checkpoint._hash
checkpoint._hash = lambda path: hashed.add(path.name) or plain_hash(path)
run = Path(top, "run")
for _ in range(2):  # the second time after --overwrite
    assert checkpoint.restore(run / "checkpoints", state, {}, say=print)[0] == 0
    checkpoint.save(run / "checkpoints", 3, state, {}, keep=1)
    step, first, _ = checkpoint.restore(run / "checkpoints", state, {}, say=print)
    assert not (run / "saved").exists()
    saving.save(run / "saved", state, loop)
    for restored in first, saving.restore(run / "saved", loop):
        assert step == 3 and (processes.fetch(restored).T == [1, 2]).all()
    processes.from_first(lambda: str(folders.put_aside(run)))
print("hashed", *hashed)
"""


def test_two_hosts_save_and_restore_and_each_hashes_its_own_file(tmp_path):
    said = run_two(["-c", CHECKPOINTS], str(tmp_path), devices=1)
    assert all(f"hashed {k}-of-2.npz\n" in said[k] for k in range(2))


def test_a_checkpoint_is_found_by_a_host_that_has_looked_too_early(tmp_path, elsewhere):
    loop = Workers.simulate(2).loop(lambda: jnp.ones(3), lambda x: x, inputs=())
    for name in "ab":
        assert not (tmp_path / name).exists()
        elsewhere(saving.save, tmp_path / name, 2 * loop.init(), loop)
        assert not (tmp_path / name).exists()  # the model has a cache
        if name == "a":
            assert saving.restore(tmp_path / name, loop).tolist() == [2, 2, 2]
    with pytest.raises(ValueError, match="holds a checkpoint already"):
        saving.save(tmp_path / "b", loop.init(), loop)


@pytest.mark.parametrize("system", ["NFS", "GPFS"])
def test_a_lock_holds_between_hosts(tmp_path, elsewhere, monkeypatch, system):
    if system == "GPFS":
        monkeypatch.setattr(fcntl, "flock", lambda *_: None)  # it sees only one host
    run = tmp_path / "run"

    def enter():
        with folders.locked(run):
            return (run / "summary.json").exists()

    assert not elsewhere(enter)
    folders.put_aside(run)
    with folders.locked(run):
        with pytest.raises(RunError, match="another process is working"):
            elsewhere(enter)
        (run / "summary.json").touch()
    assert elsewhere(enter)


def test_a_store_shows_what_was_missing_a_moment_ago(tmp_path, elsewhere):
    assert not (tmp_path / "store").exists()
    theirs = elsewhere(Folder, tmp_path / "store")
    ours = Folder(tmp_path / "store")

    def written_late(name):
        assert ours.get(name) is None
        elsewhere(theirs.put, name, b"theirs")

    written_late("0/a")
    assert ours.names("0") == ["a"]
    written_late("0/b")
    assert ours.get("0/b") == b"theirs"
    written_late("0/c")
    ours.drop("0/c")
    assert ours.names("0") == ["a", "b"]


def test_islands_on_two_hosts_merge_every_round(tmp_path, elsewhere):
    def learn(k):
        options = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "lease_s": 300.0}
        options |= {"learner": k, "local_steps": 1, "first_quorum": 2}
        with Island(tmp_path / "store", jnp.zeros(5000), **options) as island:
            params = island.params
            for _ in range(3):
                params = island.step(params + 1 + 2 * k)
            return params

    with ThreadPoolExecutor(2) as hosts:
        np.testing.assert_allclose([*hosts.map(learn, range(2))], 6)


def test_elastic_copies_of_another_host_are_left_alone(
    tmp_path, elsewhere, monkeypatch
):
    monkeypatch.setenv(_copy_files.FOLDER, str(tmp_path))
    theirs = elsewhere(_copy_files.make_folder)
    monkeypatch.setattr(socket, "gethostname", lambda: "second")
    monkeypatch.setattr(_copy_files, "_is_process_alive", lambda pid: False)
    abandoned = _copy_files.make_folder()
    _copy_files.make_folder()
    assert theirs.exists() and not abandoned.exists()
