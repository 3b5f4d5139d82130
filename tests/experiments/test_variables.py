"""A run is identified by the values that it used, and a secret is never stored."""

import os
import sys

import numpy as np
import pytest

from bagua_jax import experiments
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._digests import files
from bagua_jax.experiments._setup import catalog

pytestmark = [
    pytest.mark.quick,
    pytest.mark.filterwarnings("ignore:.*no effect on the own optimizer"),
]

BASE = {"experiment": "e", "task": "quadratic", "algorithms": ["gradient_allreduce"]}
TINY = {"workers": 2, "steps": 2, "batch_size": 4, "where": "simulate"}


def entry(name: str, **arguments) -> dict:
    return {"algorithms": [{"name": name, **arguments}]}


FIELDS = {  # each has X for the variable, and two values
    "compressor": (entry("ef_sgd", compressor="X"), "topk(0.1)", "sign"),
    "in a call": (entry("ef_sgd", compressor="topk(X)"), "0.1", "1/4"),
    "nested call": (entry("ef21", compressor="chain(topk(X))"), "0.1", "0.2"),
    "mapping": (entry("ef21", compressor={"name": "X"}), "topk", "sign"),
    "topology": (entry("decentralized", topology="X"), "ring", "complete"),
    "choice": (entry("bytegrad", error_feedback="X"), "worker", "both"),
    "number": (entry("local_sgd", local_steps="X"), "2", "4"),
    "memory": (entry("dgc", memory="Memory(decay=X)"), "0.9", "0.8"),
    "aggregator": (
        entry("compressed_mean", compressor="sign", aggregator="X"),
        "median",
        "mean",
    ),
    "own rate": (entry("qadam", learning_rate="X"), "cosine(0.1)", "0.01"),
    "outer": (entry("diloco", local_steps=2, outer_optimizer="X"), "adam(1)", "sgd(1)"),
    "of an entry": (entry("bytegrad", optimizer={"learning_rate": "X"}), "0.1", "0.2"),
    "rate": ({"optimizer": {"learning_rate": "X"}}, "0.1", "linear(0.1)"),
    "schedule": ({"optimizer": {"learning_rate": "cosine(X)"}}, "0.1", "0.2"),
    "optimizer": ({"optimizer": {"name": "X"}}, "adam", "lion"),
    "mask": ({"optimizer": {"name": "adamw", "mask": "X"}}, "matrices", "mine:mask"),
    "task": ({"task": "X"}, "digits", "logistic"),
    "column": ({"task": "table(path=t.csv, label=X)"}, "On", "age"),
    "model": ({"task": "images(path=a, model=X)"}, "cnn", "lenet"),
    "tokenizer": ({"task": "language", "tokenizer": "X"}, "a/gpt2", "b/gpt2"),
    "slowdown": ({"step_seconds": 1, "slowdown": "lognormal(X)"}, "1", "2"),
    "link": ({"step_seconds": 1, "link": "X"}, "10mbit", "1gbit"),
}


def run_of(fields: dict, value: str):
    text = configs.strict_yaml.write_yaml(BASE | fields)
    if value.startswith("$"):
        text = text.replace(": X\n", f': "{value}"\n')
    config = configs.parse_experiment(configs.read_yaml(text.replace("X", value)))
    return catalog.written_out(config.algorithms[0], config)


@pytest.mark.parametrize("name", FIELDS)
def test_a_variable_gives_the_run_of_its_value(name, monkeypatch):
    fields, *values = FIELDS[name]
    folders = set()
    for value in values:
        monkeypatch.setenv("VALUE", value)
        run = run_of(fields, "${VALUE}")
        assert run.identity == run_of(fields, value).identity
        folders.add(run.folder)
    assert len(folders) == 2


@pytest.mark.parametrize(
    "fields",
    [
        {"task": "X/t.csv"},
        {"task": "table(X)"},
        {"task": "table(path=X, test=X/b.csv)"},
        {"task": "language", "text": "X/*.txt"},
        {"task": "mine:task(login=X)"},
        {"start_from": "X"},
        {"sharding": "mine:split(login=X)"},
        entry("decentralized", topology="X/graph.csv"),
        entry("ef_sgd", compressor="mine:codec(login=X)"),
        entry("ef_sgd", compressor="chain({name: mine:codec, login: X})"),
        {"optimizer": {"name": "mine:optimizer", "login": "X"}},
    ],
    ids=str,
)
def test_paths_and_own_functions_keep_their_variables(fields, monkeypatch):
    monkeypatch.setenv("VALUE", os.path.abspath("made-up"))
    text = configs.dump(run_of(fields, "${VALUE}"))
    assert "${VALUE}" in text and "made-up" not in text


def test_a_value_with_a_comma_stays_one_argument(monkeypatch):
    monkeypatch.setenv("VALUE", "town, region")
    run = run_of({"task": "table(path=t.csv, label=X)"}, "${VALUE}")
    assert run.task == 'table(path=t.csv, label="town, region")'


@pytest.mark.release
def test_each_value_has_its_run_and_its_bytes_in_every_command(lab, monkeypatch):
    path = lab.config(
        **TINY,
        **entry("ef_sgd", compressor="${CODEC}"),
        optimizer="sgd",
        output=str(lab.root),
    )
    sent = []
    for codec in "topk(0.1)", "topk(0.5)":
        monkeypatch.setenv("CODEC", codec)
        (run,) = experiments.run(path, figures=False)
        assert run.settings["algorithm.compressor"] == codec
        sent.append(run.summary["wire"]["bytes_per_worker"])
    assert 3 * sent[0] < sent[1]
    assert lab.main("report", path)[1].startswith("1 runs")
    grid = "algorithms.ef_sgd.compressor.ratio=0.2,0.3"
    assert lab.main("sweep", path, "--grid", grid, "--check")[0] == 0
    monkeypatch.delenv("CODEC")
    assert "variable CODEC is not set" in lab.main("run", path)[2]
    assert len(experiments.load(lab.root / "small")) == 2


def test_a_stored_variable_never_gets_the_value_of_today(lab, monkeypatch):
    monkeypatch.setenv("CODEC", "sign")
    path = lab.config(**TINY, **entry("ef_sgd", compressor="${CODEC}"))
    stored = catalog.as_stored(*configs.load(path).algorithms, configs.load(path))
    assert stored.algorithm.arguments["compressor"] == "${CODEC}"


# --- the user's own functions ---

MINE = """
import jax, jax.numpy as jnp, numpy as np
from bagua_jax.experiments.tasks import Data, Task

def task(target: str = "0", login: str = "", shown: str = "", path: str = ""):
    rows = np.full((16, 1), float(target), np.float32)
    if path:
        open(path, "rb").close()
    on_host = lambda x: np.float32(shown) + 0 * x
    show = lambda x: jax.pure_callback(on_host, x, x) if shown else x
    return Task(
        "one number",
        lambda key: jnp.zeros(1),
        lambda p, batch: ((p[None] - batch) ** 2).mean() / 2,
        lambda seed, workers: Data(rows, np.arange(16) % 2, rows),
        lambda p, test: {"value": show(p[0] / 0.75)},
    )
"""


@pytest.fixture
def value_of(lab, monkeypatch):
    """Return a function that trains ``of_variables:task``, as a process of its own."""
    monkeypatch.chdir(lab.root)
    monkeypatch.syspath_prepend(lab.root)
    (lab.root / "of_variables.py").write_text(MINE)

    def train(arguments: str, **variables: str) -> tuple[float, str]:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr("bagua_jax.experiments._reuse.verdicts._turns", {})
        task = f"of_variables:task({arguments})"
        status, out, err = lab.run(**TINY, task=task, optimizer="sgd(0.5)")
        assert status == 0, err
        return lab.summary()["eval/value"], out

    yield train
    sys.modules.pop("of_variables", None)


@pytest.mark.release
@pytest.mark.parametrize("argument", ["target", "shown"])  # in the data; on the host
def test_another_value_for_an_own_function_trains_again(value_of, argument):
    assert value_of(f"{argument}=${{V}}", V="1")[0] == 1
    assert "finished before" in value_of(f"{argument}=${{V}}", V="1")[1]
    value, out = value_of(f"{argument}=${{V}}", V="2")
    assert value == 2 and "${V} changed, so the run starts again" in out


@pytest.mark.release
def test_a_password_of_any_name_is_not_stored_and_may_be_renewed(value_of, lab):
    value_of("login=${WHO}", WHO="made-up-1")
    assert "finished before" in value_of("login=${WHO}", WHO="made-up-2")[1]
    stored = [x for x in (lab.root / "runs").rglob("*") if x.is_file()]
    assert not any(b"made-up" in path.read_bytes() for path in stored)


@pytest.mark.release
def test_a_variable_may_name_another_ancestor(lab, monkeypatch):
    folders = [
        experiments.run(BASE | TINY, steps=steps, output=lab.root)[0].folder
        for steps in (4, 1)
    ]
    first = []
    for folder in folders:
        monkeypatch.setenv("BASE", str(folder))
        (run,) = experiments.run(BASE | TINY, start_from="${BASE}", output=lab.root)
        first.append(run.metrics[0]["eval/excess_loss"])
    assert first[0] < first[1]


# --- files that are compared only in parts ---


@pytest.fixture
def table(lab, monkeypatch):
    """A table that counts as large, with a column that the task ignores."""
    monkeypatch.setattr(files, "_MAX_HASHED_BYTES", 64)
    monkeypatch.setattr(files, "_BLOCK_BYTES", 16)
    rows = np.random.default_rng(0).normal(size=40).round(2)
    lines = [f"n{k:02},{x},{int(x > 0)}" for k, x in enumerate(rows)]
    path = lab.root / "t.csv"
    path.write_text("\n".join(["note,a,kind", *lines]))
    return path


@pytest.mark.release
def test_a_large_file_with_another_time_is_asked_about_once(lab, table):
    fields = TINY | {"task": f"table(path={table}, ignore=[note])", "sharding": "iid"}
    assert lab.run(**fields)[0] == 0
    assert "finished before" in lab.run(**fields)[1]
    before = files.of_file(str(table))
    table.write_text(table.read_text().replace("n05", "m05"))
    os.utime(table, (1e9, 1e9))  # an older file may be moved into its place
    assert files.of_file(str(table)) == before
    status, _, err = lab.run(**fields)
    assert status == 1 and "t.csv has another time" in err and "--reuse" in err
    assert "another time" in "".join(lab.main("compare", str(lab.folder()))[1:])
    assert lab.run("--reuse", **fields)[0] == 0
    assert "finished before" in lab.run(**fields)[1]


@pytest.mark.release
def test_the_time_does_not_matter_if_all_data_are_compared(value_of, table):
    value_of("path=t.csv")
    os.utime(table, (1e9, 1e9))
    assert "finished before" in value_of("path=t.csv")[1]
