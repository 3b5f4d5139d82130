"""In a real kernel, "Run All" trains only what has changed."""

import json
import os

import pytest

nbclient = pytest.importorskip("nbclient")
nbformat = pytest.importorskip("nbformat")

TASK = """
import jax.numpy as jnp, numpy as np
from bagua_jax.experiments.tasks import Data, Task

def make_task():
    rows = np.full((16, 1), 2.0, np.float32)
    loss = lambda x, batch: jnp.mean((x - batch) ** 2) / 2
    data = lambda seed, n: Data(rows, np.zeros(16, int), rows)
    return Task("mean", lambda key: jnp.zeros(1), loss, data, lambda x, _: {"x": x[0]})

task = make_task()
"""
METHOD = """
import jax, optax
from bagua_jax.algorithms import local_sgd
from bagua_jax.entries import Sampling, algorithm

@algorithm("weight", "local steps", sampling=Sampling())
def mine(*, axis_name, local_steps: int = 1):
    average = local_sgd(axis_name=axis_name, local_steps=local_steps)
    return optax.chain(optax.scale(1.0), average)
"""
TOOLS = """
import json, os, pathlib
from bagua_jax import experiments

def train(**fields):
    config = {"workers": 4, "batch_size": 4, "rounds": 2}
    runs = experiments.run(config, figures=False, **fields)
    with open("told", "a") as file:
        print(json.dumps([[x.summary["eval/x"], x.timing] for x in runs]), file=file)

def edit(old, new):
    path = pathlib.Path("lib.py")
    later = path.stat().st_mtime + 5
    path.write_text(path.read_text().replace(old, new))
    os.utime(path, (later, later))
"""
SWEEPS = """
grid = {"optimizer.learning_rate": [0.1, 0.2]}
train(task=task, algorithms=["local_sgd(local_steps=1)", mine], sweep=grid)
clients = {"experiment": "clients", "participation": 2, "local_epochs": 1}
train(task=task, algorithms=["local_sgd", mine], sweep=grid, **clients)
"""


def kernel(folder, *cells) -> tuple[list, str]:
    """Return the result and the measured times of each call's runs, and the output."""
    (folder / "told").write_text("")
    book = nbformat.v4.new_notebook()
    book.cells = [*map(nbformat.v4.new_code_cell, [TOOLS, *cells])]
    env = os.environ | {"BAGUA_JAX_CACHE": str(folder), "IPYTHONDIR": str(folder)}
    client = nbclient.NotebookClient(book, kernel_name="python3", startup_timeout=300)
    client.execute(cwd=str(folder), env=env)
    text = "".join(x.get("text", "") for cell in book.cells for x in cell.outputs)
    return [*map(json.loads, (folder / "told").read_text().splitlines())], text


def after_two_steps(rate, target=2):
    return pytest.approx(target * (1 - (1 - rate) ** 2), rel=1e-5)


@pytest.mark.release
def test_a_restart_trains_nothing_and_an_edit_only_its_method(tmp_path):
    first, _ = kernel(tmp_path, TASK, METHOD, SWEEPS)
    edit = METHOD.replace("1.0", "2.0")
    later, text = kernel(tmp_path, TASK, METHOD, SWEEPS, edit, SWEEPS)
    assert later[:2] == first
    for before, after in zip(first, later[2:], strict=True):
        assert after[:2] == before[:2]
        assert [x for x, _ in after[2:]] == [*map(after_two_steps, (0.2, 0.4))]
    assert text.count("mine, 2 of its runs: the method changed") == 2
    assert "warning" not in text.lower()


@pytest.mark.release
def test_autoreload_keeps_a_method_usable_and_stores_no_old_result(tmp_path):
    (tmp_path / "lib.py").write_text(TASK + METHOD)
    train = "train(task=lib.task, algorithms=[lib.mine])"
    load = "%load_ext autoreload\n%autoreload 2\nimport lib"
    edits = "edit('1.0', '3.0')", train, "edit('2.0', '6.0')", train
    first, _ = kernel(tmp_path, load, train, *edits)
    assert first[1][0][0] == after_two_steps(0.3)
    later, _ = kernel(tmp_path, "import lib", train)
    assert later[0][0][0] == after_two_steps(0.3, target=6)
