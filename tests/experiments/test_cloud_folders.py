"""Buckets in the place of folders, no home, failed writes, and tuners' configs."""

import errno
import os
import sys
from collections import UserDict, UserList
from pathlib import Path
from types import SimpleNamespace

import jax.numpy as jnp
import pytest

from bagua_jax import Workers, experiments, saving
from bagua_jax._internal.system import busy_files, local_folders
from bagua_jax.asynchrony import stores
from bagua_jax.experiments import cli
from bagua_jax.experiments._cli.python_calls import config_values
from bagua_jax.experiments._store import checkpoint, integrity
from bagua_jax.experiments.config.messages import ConfigError

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def loop():
    return Workers.simulate(2).loop(lambda: jnp.ones(3), lambda w: w + 1, inputs=())


@pytest.mark.parametrize(
    "line",
    [
        "run quadratic --output",
        "run quadratic --resume-from",
        "sweep quadratic --grid seed=0,1 --output",
        "launch -n 2 -- run quadratic --output",
        "launch -n 2 -- calibrate --output",
        "compare runs --table",
        "report",
    ],
)
def test_commands_refuse_a_bucket(line, capsys):
    assert cli.main([*line.split(), "gs://bucket/a.csv"]) == 2
    assert "the address gs://bucket/a.csv. Mount" in capsys.readouterr().err
    assert not os.listdir()


@pytest.mark.parametrize("address", ["s3://bucket/1", Path("abfss://bucket/1")])
def test_functions_refuse_a_bucket(address, loop, monkeypatch):
    monkeypatch.setenv("RESULTS", str(address))
    for call in (
        lambda: experiments.run("quadratic", output=address),
        lambda: experiments.run("quadratic", output="${RESULTS}"),
        lambda: saving.save(address, loop.init(), loop),
        lambda: saving.restore(address, loop),
        lambda: stores.Folder(address),
    ):
        with pytest.raises((ValueError, ConfigError), match="://bucket/1. Mount"):
            call()
    assert not os.listdir()


def test_the_local_folder_that_an_address_became_still_opens(loop):
    saving.save("./s3:/bucket/1", loop.init(), loop)
    with pytest.warns(UserWarning, match="local folder ./s3:, and not in a bucket"):
        assert saving.restore("s3://bucket/1", loop).tolist() == [1, 1, 1]


@pytest.mark.parametrize("path", ["C://runs", r"C:\runs", "runs/12:/a", "lr:0.1/a"])
def test_other_paths_may_have_a_colon(path, monkeypatch):
    monkeypatch.setenv("BAGUA_JAX_CACHE", path)
    assert local_folders.cache() == Path(path)


def test_without_a_home_there_is_no_cache(monkeypatch):
    for name in "HOME", "XDG_CACHE_HOME", "BAGUA_JAX_CACHE":
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    with pytest.warns(UserWarning, match="not cached.* set BAGUA_JAX_CACHE"):
        assert local_folders.cache() is None


@pytest.mark.parametrize("name", ["ENOSPC", "EDQUOT", "EROFS", "ENOSYS", "EIO"])
def test_space_is_blamed_only_if_the_system_does(name, monkeypatch):
    def refuse(*paths):
        raise OSError(getattr(errno, name), "the cause")

    monkeypatch.setattr(os, "replace", refuse)
    for advice, write in {
        "space": lambda: integrity.write_text(Path("a"), ""),
        "room": lambda: checkpoint.save(Path("b"), 1, jnp.ones(1), {}, keep=1),
    }.items():
        with pytest.raises(OSError, match="the cause") as raised:
            write()
        assert (advice in str(raised.value)) == (name in ("ENOSPC", "EDQUOT"))


def test_a_runs_files_wait_for_a_virus_scanner(monkeypatch):
    replace = os.replace
    denials = [PermissionError(errno.EACCES, "Access is denied")]

    def deny_once(*paths):
        if denials:
            raise denials.pop()
        replace(*paths)

    monkeypatch.setattr(busy_files, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(os, "replace", deny_once)
    integrity.write_text(Path("a"), "text\n")
    assert integrity.read_text(Path("a")) == "text\n" and os.listdir() == ["a"]


def test_the_containers_of_hydra_and_ml_collections_are_read(monkeypatch):
    class ConfigDict:
        def to_dict(self):
            return {"name": "bytegrad"}

    module = SimpleNamespace(ConfigDict=ConfigDict)
    monkeypatch.setitem(sys.modules, "ml_collections", module)
    config = UserDict(algorithms=UserList(["qadam", ConfigDict()]))
    expected = {"algorithms": ["qadam", {"name": "bytegrad"}]}
    assert config_values.Writer().write(config) == expected
