"""Durable writes survive every simulated power cut, and careless ones do not."""

import errno
import os
import shutil

import pytest
from power_cuts import PowerCuts

from bagua_jax._internal.system import durable

pytestmark = pytest.mark.quick


def losses(tmp_path, write):
    """Write three generations, drop the older ones, and return the fates that hurt."""
    (tmp_path / "disk").mkdir()
    with PowerCuts(tmp_path / "disk") as disk:
        folder = tmp_path / "disk/a/b"
        durable.make_folders(folder)
        for k in range(3):
            write(folder / str(k), b"%d" % k * 100)
            if k and (old := folder / str(k - 1)):
                shutil.rmtree(old) if old.is_dir() else old.unlink()
            disk.promise(k)
    hurt = set()
    for cut in disk.cuts(tmp_path / "after"):
        found = {int(x.name): read(x) for x in cut.path.glob("a/b/[0-9]")}
        newest = max(found, default=-1)
        is_whole = not found or found[newest] == b"%d" % newest * 100
        is_kept = cut.promised is None or newest >= cut.promised
        if not (is_whole and is_kept):
            hurt.add(cut.kept)
    return hurt


def read(path):
    return b"".join(x.read_bytes() for x in [path, *path.rglob("*")] if x.is_file())


def by_replacing(path, data):
    with durable.replacing(path) as file:
        file.write(data)


def by_link(path, data):
    path.with_name("part").write_bytes(data)
    durable.link(path.with_name("part"), path)
    path.with_name("part").unlink()


def as_a_folder(path, data):
    (path.with_name("part") / "inner").mkdir(parents=True)
    (path.with_name("part") / "inner/data").write_bytes(data)
    durable.replace(path.with_name("part"), path)


def without_syncing_data(path, data):
    path.with_name("part").write_bytes(data)
    path.with_name("part").rename(path)
    durable.sync(path.parent)


def without_syncing_the_name(path, data):
    with open(path.with_name("part"), "wb") as file:
        file.write(data)
        durable.flush(file)
    path.with_name("part").rename(path)


@pytest.mark.parametrize("write", [by_replacing, by_link, as_a_folder])
def test_durable_writes_survive_every_power_cut(tmp_path, write):
    assert losses(tmp_path, write) == set()


def test_the_simulation_notices_a_missing_sync_of_data(tmp_path):
    hurt = losses(tmp_path, without_syncing_data)
    assert "names and half of the data" in hurt
    assert "everything" not in hurt


def test_the_simulation_notices_a_missing_sync_of_a_name(tmp_path):
    assert losses(tmp_path, without_syncing_the_name) == {"deletions only"}


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path, monkeypatch):
    def fail(code):
        def fsync(_):
            raise OSError(code, os.strerror(code))

        monkeypatch.setattr(os, "fsync", fsync)

    fail(errno.EINVAL)  # A file system that cannot sync is still usable.
    by_replacing(tmp_path / "file", b"old")
    fail(errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        by_replacing(tmp_path / "file", b"new")
    assert [x.read_bytes() for x in tmp_path.iterdir()] == [b"old"]
