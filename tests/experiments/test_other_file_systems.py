"""Runs on models of file systems that ignore case, or that have several drives."""

import builtins
import io
import ntpath
import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from bagua_jax import experiments
from bagua_jax._internal.system import paths

pytestmark = pytest.mark.quick

TINY = {"where": "simulate", "workers": 2, "steps": 2, "batch_size": 4}


def ignore_case(top: Path, patch) -> None:
    """Match the folders in ``top`` in any case; as in Wine, a rename keeps the case."""
    listdir = os.listdir

    def on_disk(path):
        if not isinstance(path, str | Path) or top not in Path(path).parents:
            return path
        first, *rest = Path(path).relative_to(top).parts
        names = {name.lower(): name for name in listdir(top)}
        return str(Path(top, names.get(first.lower(), first), *rest))

    def wrapped(act):
        return lambda *args, **options: act(*map(on_disk, args), **options)

    for name in "stat lstat open mkdir listdir scandir unlink rename replace".split():
        patch.setattr(os, name, wrapped(getattr(os, name)))
    for module in io, builtins:
        patch.setattr(module, "open", wrapped(module.open))


def test_a_label_in_another_case_renames_the_run(lab, monkeypatch):
    def run(label):
        method = {"name": "gradient_allreduce", "label": label}
        status, out, err = lab.run(algorithms=[method], **TINY)
        assert status == 0, err
        return out

    run("sgd")
    with monkeypatch.context() as patch:
        ignore_case(lab.root / "runs/small", patch)
        out = run("SGD")
    assert "finished before" in out
    assert {*re.findall(r"(?im)^(sgd(?: \*)?) +\d", out)} == {"SGD"}
    (found,) = experiments.load(lab.root / "runs")
    assert found.folder.name[:3] == found.summary["label"] == found.run.label == "SGD"


@pytest.mark.release
def test_data_on_another_drive_are_trained_on_and_compared(lab, monkeypatch):
    table = lab.root / "table.csv"
    relpath = os.path.relpath

    def on_one_drive(path, start=os.curdir):
        if Path(path) == table:
            raise ValueError("path is on mount 'D:', start on mount 'C:'")
        return relpath(path, start)

    monkeypatch.setattr(os.path, "relpath", on_one_drive)
    table.write_text("a,y\n" + "".join(f"{k / 7},{k % 2}\n" for k in range(60)))
    assert lab.run(task=str(table), **TINY)[0] == 0
    assert ": finished" in lab.run("--check", task=str(table), **TINY)[1]
    table.write_text(table.read_text() + "0.5,1\n")
    assert f"{table} changed" in lab.run("--check", task=str(table), **TINY)[1]


def test_paths_of_windows(monkeypatch):
    monkeypatch.setattr(paths, "os", SimpleNamespace(path=ntpath))
    files = [r"C:\a\x", r"c:\a\b\y", r"D:\z"]
    assert [paths.relative(x, r"C:\a") for x in files] == ["x", r"b\y", r"D:\z"]
    assert paths.by_common_folder(files) == {r"C:\a": files[:2], r"D:\z": files[2:]}


def test_no_other_module_assumes_one_drive():
    modules = Path(experiments.__file__).parents[1].rglob("*.py")
    found = [x for x in modules if re.search(rb"\b(rel|common)path\b", x.read_bytes())]
    assert found == [Path(paths.__file__)]
