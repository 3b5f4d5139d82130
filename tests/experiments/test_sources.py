"""Runs notice that the user's own code or data have changed."""

import importlib
import json
import sys
from types import SimpleNamespace

import pytest

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._reuse import sources
from bagua_jax.experiments._setup import catalog

FILES = {
    "own_algo.py": """
import optax
from bagua_jax.algorithms import Entry, gradient_allreduce

def make(*, axis_name):
    from own_parts.scale import SCALE
    return optax.chain(gradient_allreduce(axis_name=axis_name), optax.scale(SCALE))

scaled = Entry(make, "gradient")
""",
    "own_parts/__init__.py": "",
    "own_parts/scale.py": "from .base import SCALE\n",
    "own_parts/base.py": "SCALE = 1.0\n",
    "own_parts/unused.py": "",
    "own_task.py": """
import pathlib
import numpy as np
from bagua_jax.experiments.tasks import quadratic

pathlib.Path("at_import.txt").read_text()

def task(file=""):
    for path in pathlib.Path("data").iterdir():
        path.read_bytes()
    with open("log.txt", "a") as log:
        log.write("loaded")
    def data(seed, workers):
        return quadratic().data(int(np.loadtxt(f"seed{seed}.txt")), workers)
    return quadratic()._replace(data=data)
""",
    **dict.fromkeys(("at_import.txt", "seed0.txt", "seed1.txt", "named.h5"), "1\n"),
    **{f"data/{i}.png": str(i) for i in range(3)},
}
ALGORITHMS = ["gradient_allreduce", "own_algo:scaled"]


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Write a file of the project, as if a new process were to read it."""

    def write(name: str, text: str) -> None:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        for module in [m for m in sys.modules if m.startswith("own_")]:
            del sys.modules[module]
        importlib.invalidate_caches()

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    for name, text in FILES.items():
        write(name, text)
    yield write
    write("end", "")


def digests() -> dict[str, str]:
    raw = {"experiment": "x", "task": "own_task:task(file=named.h5)"}
    experiment = config.parse_experiment(raw | {"algorithms": ALGORITHMS[1:]})
    run = catalog.written_out(experiment.algorithms[0], experiment)
    return sources.current(run, tasks.load(run.task))


@pytest.mark.parametrize(
    ("name", "text", "matters"),
    [
        ("own_parts/base.py", "SCALE = 0.5\n", True),
        ("own_parts/base.py", "# The scale.\r\nSCALE=1.0", False),
        ("own_parts/unused.py", "x = 1", False),
        ("at_import.txt", "2\n", True),
        ("seed0.txt", "2\n", True),
        ("seed1.txt", "2\n", False),
        ("named.h5", "2\n", True),
        ("data/1.png", "other", True),
        ("data/new.png", "new", True),
    ],
)
def test_a_change_is_noticed_if_the_run_uses_the_file(name, text, matters, write):
    before = digests()
    write(name, text)
    assert sources.differences(before, digests()) == name * matters


def test_many_files_share_one_digest(write):
    for i in range(60):
        write(f"data/{i}.png", str(i))
    before = digests()
    write("data/59.png", "other")
    assert len(before) < 10 and sources.differences(before, digests())


def test_an_edit_does_not_count_until_the_module_is_imported_again(write, tmp_path):
    before = digests()
    (tmp_path / "own_parts/base.py").write_text("SCALE = 0.5\n")
    assert digests() == before


def test_an_error_in_an_algorithm_names_the_users_line(write, lab):
    write("own_algo.py", FILES["own_algo.py"].replace("scale(SCALE)", "scale()"))
    status, _, err = lab.run("--check", algorithms=ALGORITHMS, where="simulate")
    assert status == 2 and "own_algo.py, line 7)" in err


def test_finished_runs_of_other_versions_are_named(write, tmp_path, monkeypatch):
    monkeypatch.setattr(sources, "stored", lambda digests: digests)
    runs = [SimpleNamespace(label="a", run=digests())]
    write("own_parts/base.py", "SCALE=1.0  # the same")
    assert sources.other_versions(runs) == []
    write("seed0.txt", "2\n")
    runs.append(SimpleNamespace(label="b", run=digests()))
    (line,) = sources.other_versions(runs)
    assert line.startswith("seed0.txt changed after runs of a began")
    monkeypatch.chdir(tmp_path / "data")
    assert sources.other_versions(runs) == [
        "the runs of a, b used 2 versions of seed0.txt."
    ]


@pytest.mark.release
def test_only_the_runs_of_an_edited_algorithm_are_repeated(write, lab):
    def run(*flags):
        status, out, err = lab.run(*flags, algorithms=ALGORITHMS, where="simulate")
        assert status == 0, err
        return out, lab.summary("scaled")["eval/excess_loss"]

    _, before = run()
    assert not (lab.folder() / "sources.json").exists()
    write("own_parts/base.py", "SCALE = 0.5\n")
    status, _, err = lab.main("compare", str(lab.folder("scaled")))
    assert status == 0 and "base.py changed after runs of scaled began" in err
    out, loss = run("--reuse")
    assert "base.py changed after the run began" in out and loss == before
    out, loss = run("--algorithms", "gradient_allreduce")
    assert "scaled *" not in out
    out, loss = run()
    assert "scaled: own_parts/base.py changed, so the run starts again" in out
    assert "gradient_allreduce: finished before" in out and loss != before
    (old,) = lab.root.glob("runs/small/replaced/*/summary.json")
    assert json.loads(old.read_text())["eval/excess_loss"] == before
    (lab.folder("scaled") / "sources.json").unlink()  # as an earlier version left it
    write("own_parts/base.py", "SCALE = 0.25\n")
    assert run()[0].count("finished before") == 2


@pytest.mark.release
def test_a_sweep_repeats_outdated_runs_or_all(write, lab):
    path = lab.config(task="own_task:task", where="simulate")

    def replaced(*flags) -> int:
        assert lab.main("sweep", path, "--grid", "seed=0,1", *flags)[0] == 0
        assert len([*lab.root.glob("runs/*/*/summary.json")]) == 2
        return len([*lab.root.glob("runs/*/replaced/*/summary.json")])

    assert replaced() == replaced() == 0
    write("seed1.txt", "2\n")
    assert (replaced("--reuse"), replaced(), replaced("--overwrite")) == (0, 1, 3)
