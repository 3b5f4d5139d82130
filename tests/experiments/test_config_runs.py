"""A config stands for exactly its runs, and an earlier run never wins in silence."""

import csv
import json
import pickle
import shutil
from pathlib import Path

import pytest
import yaml

from bagua_jax import experiments
from bagua_jax.experiments._cli.comparisons import config_runs
from bagua_jax.experiments.cli import main
from bagua_jax.experiments.runs.finished import Finished

SLIP, MEANT = 0.5, 0.1  # shares that top-k sends; the slip ends better
EARLIER = "runs of an earlier config"


def write(ratio, **fields) -> str:
    sparse = {"name": "ef_sgd", "label": "sparse", "compressor": f"topk({ratio})"}
    whole = {"experiment": "e", "task": "quadratic", "workers": 2, "steps": 4}
    whole |= {"algorithms": [sparse, "gradient_allreduce"]}
    whole |= {"sweep": {"optimizer.learning_rate": [0.1, 0.01]}} | fields
    Path("e.yaml").write_text(yaml.safe_dump({k: x for k, x in whole.items() if x}))
    return "e.yaml"


@pytest.fixture(scope="module")
def swept(tmp_path_factory, devices):
    """Return a folder in which a config was swept, corrected and swept again."""
    folder = tmp_path_factory.mktemp("corrected")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr("bagua_jax.experiments._reports.sweep._draw_figure", touch)
        patch.setattr("sys.argv", ["bagua-jax", "sweep", "e.yaml"])
        for ratio in SLIP, MEANT:
            assert main(["sweep", write(ratio)]) == 0
    return folder


def touch(table, path, config):
    path.touch()


@pytest.fixture
def lab(lab, swept, monkeypatch):
    shutil.copytree(swept, lab.root, dirs_exist_ok=True)
    monkeypatch.chdir(lab.root)
    return lab


def compare(lab, *words) -> tuple[list[str], str]:
    """Return the names of the table's rows, and the warnings."""
    status, _, err = lab.main("compare", *words, "--table", "t.csv")
    assert status == 0, err
    with open("t.csv", encoding="utf-8") as file:
        return [row["run"] for row in csv.DictReader(file)], err


@pytest.mark.release
def test_a_config_gives_its_runs_in_its_order(lab):
    labels = "sparse", "gradient_allreduce"
    rows = [f"{label}, rate {rate}" for label in labels for rate in (0.1, 0.01)]
    assert compare(lab, "e.yaml") == (rows, "")
    best = experiments.compare("e.yaml", best=True)
    assert [run.label for run in best] == [*labels]
    assert best[0].settings["algorithm.compressor"] == f"topk({MEANT})"
    assert {type(run) for run in best} == {Finished}
    status, out, err = lab.main("report", "e.yaml")
    assert (status, err) == (0, "") and "4 runs: runs/e/report.html" in out
    assert f"topk({SLIP})" not in Path("runs/e/report.html").read_text("utf-8")


@pytest.mark.release
def test_a_folder_keeps_all_runs_and_warns_once_if_an_earlier_one_wins(lab):
    rows, err = compare(lab, "runs/e")
    assert len(rows) == 6 and not err  # each is shown, so none is displaced
    rows, err = compare(lab, "runs/e", "--best")
    assert any(f"topk({SLIP})" in row for row in rows)
    assert err.count(EARLIER) == 1 and "`bagua-jax compare e.yaml`" in err
    assert not compare(lab, "runs/e", "--by", "ratio")[1]
    _, _, err = lab.main("report", "runs/e")
    assert err.count(EARLIER) == 1 and "`bagua-jax report e.yaml`" in err
    assert EARLIER in Path("runs/e/report.html").read_text("utf-8")


@pytest.mark.release
def test_python_warns_of_a_folder_but_not_of_chosen_runs(lab):
    loaded = experiments.load("runs/e")
    for source in "runs/e", loaded:
        with pytest.warns(UserWarning, match=r"experiments.compare\('e.yaml'") as said:
            experiments.compare(source, best=True)
        assert len(said) == 1
    experiments.compare([*loaded], best=True)
    assert type(pickle.loads(pickle.dumps(loaded))) is list


@pytest.mark.release
def test_only_a_sweep_of_the_same_label_makes_runs_earlier(lab):
    assert lab.main("sweep", "e.yaml", "--algorithms", "gradient_allreduce")[0] == 0
    assert EARLIER in compare(lab, "runs/e", "--best")[1]
    assert lab.main("sweep", write(SLIP))[0] == 0  # the first value is meant after all
    assert not compare(lab, "runs/e", "--best")[1]
    assert len(json.loads(Path("runs/e/sweep.json").read_text())["superseded"]) == 2


def test_missing_runs_are_named(lab):
    write(MEANT, sweep={"optimizer.learning_rate": [0.1, 0.2]})
    rows, err = compare(lab, "e.yaml")
    assert len(rows) == 2 and "2 of its 4 runs are missing" in err
    assert "sparse, rate 0.2, seed 0" in err and "`bagua-jax sweep e.yaml`" in err
    status, _, err = lab.main("report", write(MEANT, steps=5))
    assert status == 1 and "none of its runs has finished in runs/e" in err
    status, _, err = lab.main("compare", "typo.yaml")
    assert status == 2 and "typo.yaml" in err


@pytest.mark.release
def test_runs_of_the_command_run_are_told_apart_too(lab):
    assert lab.main("run", "e.yaml", "--algorithms", "sparse")[0] == 0
    err = compare(lab, "runs/e", "--best")[1]  # the sweep's runs are still current
    assert err.count("in place of") == 1
    for ratio in SLIP, MEANT:
        assert lab.main("run", write(ratio, experiment="r", sweep=None))[0] == 0
    assert EARLIER in Path("runs/r/report.html").read_text("utf-8")
    assert EARLIER in compare(lab, "runs/r", "--best")[1]
    assert compare(lab, "e.yaml") == (["sparse", "gradient_allreduce"], "")
    rows, err = compare(lab, write(MEANT, experiment="r"))
    assert len(rows) == 2 and "these are the runs of `bagua-jax run`" in err


@pytest.mark.release
@pytest.mark.parametrize(
    "fields",
    [
        {"step_seconds": 0.1, "seconds": 1, "steps": None},
        {
            "step_seconds": 0.1,
            "rounds": 2,
            "steps": None,
            "algorithms": ["local_sgd(local_steps=2)"],
        },
        {"epochs": 0.1, "steps": None, "compute": "float64"},
        {"sweep": {"optimizer.learning_rate": "log(0.01, 0.1)"}},
    ],
    ids=["seconds", "rounds", "epochs", "random"],
)
def test_every_kind_of_sweep_is_found_again(lab, fields):
    path = write(MEANT, **{"algorithms": ["gradient_allreduce"]} | fields)
    trained = experiments.run(path)
    found = experiments.compare(path)
    assert sorted(x.folder for x in found) == sorted(x.folder for x in trained)


@pytest.mark.release
def test_a_random_sweep_has_the_draws_of_its_last_command(lab, monkeypatch):
    monkeypatch.setattr("bagua_jax.experiments._reports.sweep._draw_figure", touch)
    sweep = {"optimizer.learning_rate": "log(0.01, 0.1)"}
    path = write(MEANT, algorithms=["gradient_allreduce"], sweep=sweep)
    trained = experiments.run(path, draws=13)
    found = config_runs.read([Path(path)], pytest.fail).runs
    assert sorted(x.folder for x in found) == sorted(x.folder for x in trained)
    said = []
    config_runs.read([Path(write(MEANT, sweep=sweep))], said.append)
    assert "13 of its 26 runs are missing" in said[0] and "--draws 13`" in said[0]
    write(MEANT, algorithms=[{"name": "gradient_allreduce", "label": "x"}], sweep=sweep)
    assert len(config_runs.read([Path(path)], pytest.fail).runs) == 13


@pytest.mark.release
def test_runs_of_async_are_found_next_to_others(lab):
    entries = [{"name": "local_sgd", "local_steps": 2, "label": x} for x in "ab"]
    path = write(MEANT, algorithms=entries, steps=40, sweep=None)
    flags = "--algorithms a --exchange islands --seconds 2 --pace 0.2 0.2".split()
    assert lab.main("async", path, *flags)[0] == 0
    _, err = compare(lab, path)
    assert "1 of its 2 runs are missing: b" in err and "the config has 40" in err
    assert lab.main("run", path, "--algorithms", "b")[0] == 0
    rows, err = compare(lab, path)
    assert [row.partition(",")[0] for row in rows] == ["async-islands-a", "b"]
    assert "missing" not in err


def test_a_frame_has_no_value_for_a_replaced_argument(lab):
    run, *_ = experiments.load("runs/e")

    def first_row(name, **settings):
        fields = {
            k if "local_e" in k else f"algorithm.{k}": x for k, x in settings.items()
        }
        own = run._replace(settings=run.settings | {"algorithm.name": name} | fields)
        return experiments.frame([own]).iloc[0].dropna()

    outer = {"outer_learning_rate": 0.7, "outer_momentum": 0.9, "local_steps": 1}
    for name in "diloco", "eager_diloco", "edit", "streaming_diloco":
        kept = first_row(name, outer_optimizer=None, **outer)
        assert kept["algorithm.outer_learning_rate"] == 0.7
        row = first_row(name, **outer, **{"outer_optimizer.name": "adam"})
        assert not {"algorithm.outer_learning_rate", "algorithm.outer_momentum"} & {
            *row.index
        }
    assert "algorithm.local_steps" not in first_row("diloco", local_epochs=2, **outer)
    row = first_row("acco", learning_rate=0.5, inner_optimizer="sgd(0.1)")
    assert not {"algorithm.learning_rate", "optimizer.learning_rate"} & {*row.index}
    assert "algorithm.topk" not in first_row("demo", topk=32, compressor="sign")


def relabel():
    path = Path("e.yaml")
    path.write_text(path.read_text().replace("label: sparse", "label: top-k"))


def test_every_command_finds_the_runs_of_an_edited_label(lab, monkeypatch):
    monkeypatch.setattr("bagua_jax.experiments._reports.sweep._draw_figure", touch)
    before = config_runs.read([Path("e.yaml")]).runs
    folders = sorted(Path("runs/e").glob("*-s0"))
    relabel()
    after = config_runs.read([Path("e.yaml"), Path("e.yaml")], pytest.fail).runs
    assert [x.label for x in after] == ["top-k"] * 2 + ["gradient_allreduce"] * 2
    assert [x.metrics for x in after] == [x.metrics for x in before]
    status, out, _ = lab.main("sweep", "e.yaml", "--report-only")
    assert status == 0 and "4 finished" in out and "sparse" not in out
    assert sorted(Path("runs/e").glob("*-s0")) == folders


@pytest.mark.release
def test_a_run_under_an_edited_label_is_shown_once(lab):
    assert lab.main("run", write(MEANT, experiment="r", sweep=None))[0] == 0
    relabel()
    assert "finished, from runs/r/sparse-" in lab.main("run", "e.yaml", "--check")[1]
    assert compare(lab, "e.yaml") == (["top-k", "gradient_allreduce"], "")
    out = lab.main("run", "e.yaml")[1]
    assert "sparse *" not in out and "it is the same run as top-k-" in out
