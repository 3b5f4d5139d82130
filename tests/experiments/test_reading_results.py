"""Reading results runs no stored code, and ranks nothing that is not comparable."""

import csv
import json
import re
import sys
from pathlib import Path

import pytest

from bagua_jax import experiments
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import names
from bagua_jax.experiments._reports.quality import direction
from bagua_jax.experiments.config.messages import ConfigError, RunError

CODE = """
from typing import Any, NamedTuple

import optax

from bagua_jax import algorithms, compressors
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.experiments import tasks

open("has_run", "w").close()


class Model(NamedTuple):
    inner: Any


@algorithm("gradient", sampling=Sampling())
def method(compressor=compressors.topk(0.5), *, axis_name):
    return algorithms.ef_sgd(compressor, axis_name=axis_name)


@algorithm("optimizer")
def whole(learning_rate=0.01, *, axis_name):
    mean = algorithms.gradient_allreduce(axis_name=axis_name)
    return optax.chain(mean, optax.sgd(learning_rate))


def codec(ratio):
    return compressors.topk(ratio)


def task():
    plain = tasks.load("quadratic")
    return plain._replace(
        init=lambda key: Model(plain.init(key)),
        loss=lambda params, batch: plain.loss(params.inner, batch),
        evaluate=lambda params, test: plain.evaluate(params.inner, test),
    )
"""
SMALL = {"task": "quadratic", "workers": 2, "steps": 4, "eval_every": 1}
SGD = "gradient_allreduce"


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield tmp_path
    forget_their_code()


def forget_their_code():
    sys.modules.pop("their_code", None)
    for name in [x for x in REGISTRY if x.startswith("their_code:")]:
        del REGISTRY[name]


def train(*entries, **fields):
    config = SMALL | {"experiment": "e", "algorithms": [*entries]}
    return experiments.run(config, figures=False, **fields)


def sgd(label, rate):
    optimizer = {"name": "sgd", "learning_rate": rate}
    return {"name": SGD, "label": label, "optimizer": optimizer}


def rows(runs, **options):
    experiments.compare(runs, table="t.csv", **options)
    found = csv.DictReader(Path("t.csv").read_text("utf-8-sig").splitlines())
    return {row["run"]: row for row in found}


@pytest.mark.release
def test_no_way_of_reading_imports_what_a_stored_config_names(here, lab):
    Path("their_code.py").write_text(CODE)
    method = {"name": "their_code:method", "wait": {"first": 1}}
    entries = [method | {"compressor": f"their_code:codec({x})"} for x in (0.3, 0.6)]
    entries[1]["label"] = "other"
    fields = {"task": "their_code:task", "step_seconds": 1}
    trained = train(*entries, "their_code:whole", **fields)
    before = experiments.frame(trained).sort_values(["label", "step"])
    forget_their_code()
    Path("has_run").unlink()
    folder = str(trained[0].folder)
    Path("runs/mine.yaml").write_text((trained[0].folder / "config.yaml").read_text())

    for words, status in [
        (["compare", *map(str, Path("runs").iterdir())], 2),
        (["compare", "runs", "--best", "--by", "algorithm"], 0),
        (["report", "runs"], 0),
        (["export", folder], 0),
        (["compare", f"{folder}/config.yaml"], 2),
    ]:
        found, _, err = lab.main(*words)
        assert not Path("has_run").exists(), words
        assert found == status, err
        assert ("is not imported" in err) == bool(status)
    loaded = experiments.load("runs")
    after = experiments.frame(loaded).sort_values(["label", "step"])
    same = ["uplink_bytes", "rounds_so_far", "optimizer.learning_rate"]
    assert (
        after[same].reset_index(drop=True).equals(before[same].reset_index(drop=True))
    )
    assert [run.run.taking for run in loaded] == [1, 1, 2]
    assert len(experiments.compare(loaded).table) == 3
    with pytest.raises(RunError, match="`import their_code`"):
        loaded[0].model()
    assert not Path("has_run").exists()

    assert len(loaded[0].clients()) == 2 and Path("has_run").exists()  # it may import
    assert type(loaded[0].model()).__name__ == "Model"


def test_a_stored_config_cannot_call_a_library(here):
    with names._without_imports(), pytest.raises(ConfigError, match="is not imported"):
        tasks.load("numpy:save(file=made, arr=1)")
    assert not [*here.iterdir()]


@pytest.mark.release
def test_outdated_runs_are_left_out_by_name(here, lab):
    def table(label):
        lines = (f"{k % 7},{k % 3},{'ab'[label(k) % 2]}\n" for k in range(40))
        Path("t.tsv").write_text("x,z,y\n" + "".join(lines))

    fields = {"task": "table(path=t.tsv, label=y)", "batch_size": 4}
    table(lambda k: k % 3)
    train(sgd("old", 0.1), **fields)
    table(lambda k: k % 7)
    status, out, err = lab.main("compare", "runs")
    assert status == 0 and "old" in out and "t.tsv changed" in err
    train(sgd("new", 0.2), **fields)
    for command in "compare", "report":
        _, out, err = lab.main(command, "runs")
        assert re.search("outdated: old: t.tsv changed.* --outdated", err)
    assert "1 runs" in out and "2 runs" in lab.main("report", "runs", "--outdated")[1]
    with pytest.warns(UserWarning, match="t.tsv changed|differ in their data"):
        assert [*rows("runs", outdated=True)] == ["new", "old"]
    Path("t.tsv").unlink()  # as on another machine
    with pytest.warns(UserWarning, match="old: the task has made other data"):
        assert [*rows("runs")] == ["new"]


def test_a_name_without_a_direction_has_none():
    words = "score q objective neg_log_loss loss_reduction accuracy_std weight_norm"
    assert {direction.sign(f"eval/{x}") for x in words.split()} == {0}


def scored(**fields):
    plain = tasks.load("quadratic")

    def evaluate(params, test):
        return {"score": -plain.evaluate(params, test)["excess_loss"]}

    return plain._replace(evaluate=evaluate, **fields)


RATES = {"optimizer.learning_rate": [1e-4, 0.1]}


@pytest.mark.release
def test_nothing_is_chosen_until_the_direction_is_known(here, capsys):
    runs = train(SGD, task=scored(), sweep=RATES | {"seed": [0, 1]})
    assert "Nothing is ranked" in capsys.readouterr().out
    folder = runs[0].folder.parent
    settings = json.loads((folder / "sweep.json").read_text())["settings"]
    assert [row["best"] for row in settings] == [False, False]
    assert "ended with the best" not in (folder / "report.html").read_text("utf-8")
    assert len(experiments.compare(runs, panel="learning_rate")) == 4
    assert not re.search(r"\*|Bold|first reaches", capsys.readouterr().out)
    for options in {"best": True}, {"until": -1.0}, {"metric": "best_score"}:
        with pytest.raises(ConfigError, match="score does not tell.*better='higher'"):
            experiments.compare(runs, **options)
    assert experiments.compare(runs, best=True, better="higher")[0].run.optimizer == (
        runs[-1].run.optimizer
    )


@pytest.mark.release
def test_a_task_states_the_direction(here):
    runs = train(SGD, task=scored(better="higher"), sweep=RATES)
    assert experiments.compare(runs, best=True) == runs[1:]
    assert experiments.compare(runs, best=True, better="lower") == runs[:1]


def test_a_run_that_never_improves_sets_no_target(here, capsys):
    runs = train(sgd("good", 0.1), sgd("idle", 1e-9))
    found = rows(runs)
    assert [x["steps to target"] for x in found.values()] == ["4", ""]
    assert re.search(r"idle .* not reached", capsys.readouterr().out)


def test_a_server_has_no_worst_worker(here):
    (run,) = train("fedavg", rounds=2, local_epochs=1)
    assert not any("_worker_m" in key for key in run.summary)
    old = {f"eval/excess_loss_worker_{end}": 1.0 for end in ("min", "max")}
    for each in run, run._replace(summary=run.summary | old):
        with pytest.raises(ConfigError, match="its server has the only model"):
            experiments.compare([each], metric="excess_loss_worker_min")


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*has no effect in a run")
def test_a_short_run_shows_the_bytes_that_it_sent(here, capsys):
    warm = {"name": "qadam", "learning_rate": 0.01, "warmup_steps": 100}
    runs = train(SGD, warm, {"name": "local_sgd", "local_steps": 8})
    out = capsys.readouterr().out
    assert "(warm-up only)" in out and "0 B (no whole round)" in out
    found = rows(runs, metric="bytes_per_worker").values()
    exact, *others = (float(row["final bytes_per_worker"]) for row in found)
    assert others == [exact, 0]


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*are numbered from 1")
def test_curves_of_other_programs_share_only_what_they_have(here, lab, capsys):
    Path("real.csv").write_text("step,loss,val_loss\n0,3,3\n50,2,2\n100,0.5,1\n")
    Path("train.csv").write_text("step,loss\n0,3\n10,0.1\n")
    Path("epochs.csv").write_text("epoch,loss,val_loss\n0,3,3\n1,1,1\n")
    Path("keras.json").write_text('{"loss": [3, 1], "val_loss": [3, 1]}')
    files = ["real.csv", "train.csv", "epochs.csv", "keras.json"]
    found = rows(files)
    costs = {k: (x["steps to target"], x["epochs to target"]) for k, x in found.items()}
    assert costs == {"real": ("100", ""), "epochs": ("", "2"), "keras": ("", "")}
    out = capsys.readouterr().out
    assert "evaluation: train. metric=" in out and "--against epochs" in out
    assert len(rows(files, metric="training_loss")) == 4
    assert rows("train.csv")["train"]["final training_loss"] == "0.1"
    assert rows("epochs.csv", panel="steps")["epochs"]["epochs to target"] == "2"
    for own in files, files[1:2]:
        assert lab.main("report", *own)[0] == 0
        assert "train ended with the best test" not in Path("report.html").read_text()
