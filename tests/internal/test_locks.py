"""Test that work goes on, with one warning, on systems that cannot lock files."""

import errno
import fcntl
import os
import subprocess
import sys
import tempfile

import pytest

from bagua_jax._internal.system import locks
from bagua_jax.experiments._store import folders
from bagua_jax.processes import _sockets


@pytest.fixture(params=["no fcntl", errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def no_locks(request, monkeypatch):
    def flock(*_):
        raise OSError(request.param, os.strerror(request.param))

    monkeypatch.setattr(locks, "_warned", set())
    if request.param == "no fcntl":
        monkeypatch.setitem(sys.modules, "fcntl", None)
    else:
        monkeypatch.setattr(fcntl, "flock", flock)


def test_a_lock_excludes_others_until_its_file_is_closed(tmp_path):
    with open(tmp_path / "lock", "w") as second:
        with open(tmp_path / "lock", "w") as first:
            assert locks.lock(first, wait=True)
            with pytest.raises(BlockingIOError):
                locks.lock(second, wait=False)
        assert locks.lock(second, wait=False)


def test_run_folders_are_used_without_a_lock_and_warn_once(no_locks, tmp_path):
    with pytest.warns(UserWarning, match="going on without a lock") as caught:
        for name in "ab":
            with folders.locked(tmp_path / name):
                assert (tmp_path / name).is_dir()
    assert len(caught) == 1


def test_no_socket_folder_counts_as_abandoned(no_locks, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (other := tmp_path / "bagua-jax-other").mkdir()
    (other / "lock").touch()
    os.utime(other, (0, 0))
    with pytest.warns(UserWarning, match="are not removed"):
        _sockets._make_locked_folder()[1].close()
    assert other.exists()


@pytest.mark.release
def test_training_is_imported_without_the_modules_that_windows_lacks():
    program = (
        "import sys; sys.modules.update(fcntl=None, resource=None, pwd=None)\n"
        "import bagua_jax.experiments._train.train, bagua_jax.elastic\n"
        "import bagua_jax.asynchrony, bagua_jax.experiments.cli"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
