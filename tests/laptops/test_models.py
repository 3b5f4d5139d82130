"""Imitate single rules of Windows, macOS and Colab. ``tour.py`` is for real systems."""

import itertools
import os
import platform
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from bagua_jax import planning, processes
from bagua_jax._internal.system import busy_files, windows
from bagua_jax.asynchrony import stores
from bagua_jax.asynchrony.hub import Hub
from bagua_jax.experiments import cli
from bagua_jax.experiments._store import moving

pytestmark = pytest.mark.quick

TINY = "quadratic --steps 4 --workers 2 --algorithms gradient_allreduce"


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def on_windows(monkeypatch):
    monkeypatch.setattr(windows, "sys", SimpleNamespace(platform="win32"))


@pytest.fixture
def moved(monkeypatch):
    """Refuse to rename a lock or its folder, as NTFS does; list the other names."""
    names = []
    replace = os.replace

    def on_ntfs(source, target):
        if Path(source).name == ".lock" or Path(source, ".lock").exists():
            raise PermissionError(13, "Access is denied")
        names.append(Path(source).name)
        replace(source, target)

    monkeypatch.setattr(os, "replace", on_ntfs)
    monkeypatch.setattr(os, "rename", on_ntfs)
    return names


@pytest.mark.release
@pytest.mark.parametrize(
    "line", [f"run {TINY} --no-figures", f"sweep {TINY} --grid seed=0"]
)
def test_a_run_starts_again_on_a_drive_of_windows(moved, line):
    assert cli.main(line.split()) == 0
    (summary,) = Path().glob("runs/*/*/summary.json")
    first = summary.read_bytes()
    assert cli.main([*line.split(), "--overwrite"]) == 0
    (kept,) = Path().glob("runs/*/replaced/*/summary.json")
    assert kept.read_bytes() == first != summary.read_bytes()


def test_progress_moves_before_what_describes_it(moved):
    Path("run/checkpoints").mkdir(parents=True)
    for name in (".lock", "config.yaml", "metrics.jsonl", "summary.json"):
        Path("run", name).touch()
    moving.move(Path("run"), Path("aside"))
    assert moved == ["summary.json", "checkpoints", "metrics.jsonl", "config.yaml"]
    assert os.listdir("run") == [".lock"]


@pytest.mark.parametrize(
    "line",
    [
        "launch -n 2 -- run quadratic",
        "launch --elastic 1:2 -- run quadratic",
        "async quadratic",
        "sweep quadratic --grid seed=0..1 --launcher processes",
        "sweep quadratic --grid seed=0..1 --launcher slurm",
        "doctor --connect 127.0.0.1",
    ],
)
def test_processes_are_refused_on_windows_before_any_work(on_windows, line, capsys):
    assert cli.main(line.split()) == 2
    (said,) = capsys.readouterr().err.splitlines()
    assert "WSL" in said and not os.listdir()


def test_programs_get_the_same_refusal(on_windows):
    with pytest.raises(ValueError, match="WSL"):
        Hub("store", "127.0.0.1:29500", b"s" * 32)
    with pytest.raises(ValueError, match="WSL"):
        processes.start(2)


@pytest.mark.parametrize("system", ["Darwin", "Windows", "Linux"])
def test_a_compiler_is_advised_only_where_it_exists(system, monkeypatch):
    monkeypatch.setattr(platform, "system", lambda: system)
    monkeypatch.setitem(planning.compiling._PLUGINS, "cuda", ("absent",))
    advice = "pip install" if system == "Linux" else "only for Linux"
    with pytest.raises(planning.MissingCompiler, match=advice):
        planning.compiling._versions(planning.Cluster.parse("1x8:h100"))


@pytest.mark.parametrize("is_stale", [False, True])
def test_doctor_compares_the_gpu_plugin_with_jaxlib(is_stale, monkeypatch, capsys):
    needed = metadata.version("jaxlib")
    version = "0.7.2" if is_stale else needed
    folder = Path(f"jax_cuda12_plugin-{version}.dist-info")
    folder.mkdir()
    (folder / "METADATA").write_text(f"Name: jax-cuda12-plugin\nVersion: {version}\n")
    monkeypatch.syspath_prepend(Path.cwd())
    monkeypatch.setattr(processes.devices, "are_cpus", lambda: False)
    assert cli.main(["doctor"]) == is_stale
    said = capsys.readouterr().out
    assert (f'pip install "jax[cuda12]=={needed}"' in said) == is_stale
    assert ("will compute on GPUs" in said) != is_stale


def test_a_store_waits_for_a_file_that_another_learner_has_open(monkeypatch):
    def busy_at_first(act):
        answers = itertools.cycle([True, False])

        def on_ntfs(*args):
            if os.path.exists(args[0]) and next(answers):
                raise PermissionError(13, "Sharing violation")
            return act(*args)

        return on_ntfs

    store = stores.Folder("store")
    with monkeypatch.context() as patch:
        patch.setattr(busy_files, "sys", SimpleNamespace(platform="win32"))
        patch.setattr(stores, "_read", busy_at_first(stores._read))
        for name in ("link", "replace", "unlink"):
            patch.setattr(os, name, busy_at_first(getattr(os, name)))
        assert store.put("blob", b"old", once=True) and store.put("blob", b"new")
        assert store.get("blob") == b"new"
        store.drop("blob")
        assert os.listdir("store") == []
        patch.setattr(busy_files, "_PATIENCE_S", 0)
        with pytest.raises(PermissionError):
            store.put("blob", b"late")
