"""``compare`` compares like with like, and says what stands behind each name."""

import json
import pickle
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure
from pages import Page

from bagua_jax import experiments
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._reports.html import page
from bagua_jax.experiments._reports.other_logs.curves_from_files import read_curves
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments._setup.networks import network_of
from bagua_jax.experiments.runs.finished import Finished

RATE = "optimizer.learning_rate"
LOCAL = "algorithm.local_steps"
quick = pytest.mark.quick


@pytest.fixture
def made(tmp_path):
    """Make a run of 20 steps with the loss ``needs / step``, or with these metrics."""

    def make(needs, settings=None, label="a", seed=0, **metrics):
        usual = {"task": "t", "where": "simulate", "seed": seed}
        usual |= {"optimizer.name": "sgd", "algorithm.name": "local_sgd"}
        ends = {f"eval/{name}": x for name, x in metrics.items()}
        lines = [{"step": k} | (ends or {"eval/loss": needs / k}) for k in range(1, 21)]
        summary = {"label": label, "steps": 20, "diverged": False, "wire": None}
        fields = usual | (settings or {})
        return Finished(tmp_path / "e/r", fields, summary | lines[-1], lines, [], None)

    return make


@pytest.fixture
def compare(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(Figure, "savefig", lambda *_, **__: None)
    monkeypatch.setattr(seeds, "experiments_of", lambda _: "e")
    monkeypatch.setattr(decisions, "cautions", lambda _: [])

    def call(runs, panel="steps", **options):
        latex, csv = files = tmp_path / "t.tex", tmp_path / "t.csv"
        result = experiments.compare(runs, panel=panel, table=files, **options)
        return SimpleNamespace(
            runs=result,
            legend=[x.get_text() for y in result.figure.legends for x in y.texts],
            latex=latex.read_text("utf-8"),
            csv=pd.read_csv(csv),
            out=" ".join(capsys.readouterr().out.split()),
        )

    return call


@quick
def test_tuned_fields_are_named_in_cells_and_legends(made, compare):
    needs = {(4, 2): 2, (4, 8): 1, (16, 2): 1, (16, 8): 2}
    runs = [made(x, {"workers": n, LOCAL: h}) for (n, h), x in needs.items()]
    seen = compare(runs, "workers", best=True)
    assert seen.legend == ["a, local steps 8 / 2"]
    assert re.search("local steps 8.*&.*local steps 2", seen.latex)
    panels = compare(runs, "steps/workers", best=True).runs.figure.axes
    inside = [panel.get_legend().texts[0].get_text() for panel in panels]
    assert inside == ["local steps 8", "local steps 2"]
    seen = compare(runs[:2], best=True, legend={"a": r"A $\beta_1$"})
    assert seen.legend == [r"A $\beta_1$, local steps 8"]
    assert r"A $\beta_1$, local steps 8 &" in seen.latex


@quick
@pytest.mark.parametrize(("first", "error"), [(0, 0.0), (3, np.sqrt(2 / 3))])
def test_the_error_of_a_gain_pairs_equal_seeds(made, compare, first, error):
    runs = [made(2 * x, label="fedavg", seed=x) for x in (1, 2, 3)]
    runs += [made(x, seed=first + x) for x in (1, 2, 3)]
    table = compare(runs, "speedup:algorithm", until=1).runs.table
    np.testing.assert_allclose(table[["mean", "error"]], [[1, 0], [2, error]])


@quick
def test_no_gain_crosses_to_another_partition(made, compare):
    runs = [made(4, {"sharding": "iid"}, "fedavg")]
    runs += [made(2, {"sharding": x}) for x in ("iid", "label")]
    for by in "sharding", "algorithm":
        gains = compare(runs, by=by, until=1).csv.filter(regex="^gain")
        np.testing.assert_equal(gains.to_numpy().T, [[1, 2, np.nan]])


@quick
def test_a_baseline_with_other_workers_is_named_in_full(made, compare):
    runs = [made(8, {"workers": 1}, "fedavg"), made(2, {"workers": 4})]
    for further in [], [made(1, {"workers": 8})]:
        seen = compare(runs + further, "algorithm", until=1)
        assert "a, workers 4 2 (4x)" in seen.out
        assert "gain over fedavg, workers 1." in seen.out


@quick
@pytest.mark.parametrize("options", [{}, {"until": 0.55}, {"better": "higher"}])
def test_a_validation_metric_chooses_for_a_test_metric(made, compare, options):
    runs = [
        made(0, {RATE: 1}, val_accuracy=0.7, accuracy=0.6),
        made(0, {RATE: 2}, val_accuracy=0.8, accuracy=0.5),
    ]
    seen = compare(runs, best=True, metric="accuracy", **options)
    assert seen.runs == runs[1:] and "by final val accuracy" in seen.out
    assert "steps to target" in seen.csv


@quick
def test_a_target_allows_only_for_rounding():
    for percent in range(50, 100):
        values = (np.float32([-1, 0]) + 100 * percent) / np.float32(10_000)
        values = values.astype(float)
        assert [*costs.reaches(values, "eval/top1", percent / 100)] == [False, True]
        rest = (100 - percent) / 100
        assert [*costs.reaches(1 - values, "eval/error", rest)] == [False, True]
    assert not costs.reaches(np.array([0.3 + 1e-12]), "eval/loss", 0.3).any()


@quick
@pytest.mark.parametrize("whole", [1, 100])
def test_a_target_in_percent_gets_the_unit_of_the_records(made, compare, whole):
    runs = [made(0, accuracy=float(np.float32(0.95 * whole)), loss=1.0)]
    row = compare(runs, until="95%").csv.iloc[0]
    assert (row["target"], row["steps to target"]) == (0.95 * whole, 1)
    with pytest.raises(ConfigError, match="not a percentage"):
        compare(runs, until="95%", metric="loss")


@quick
def test_seeds_that_miss_are_counted_and_diverged_runs_have_no_cost(made, compare):
    runs = [made(x, seed=x) for x in (1, 2, 30)] + [made(1, label="b")]
    runs[-1].summary["diverged"] = True
    seen = compare(runs, until=1)
    assert "reached by 2 of 3" in seen.out and seen.csv["steps to target"].isna().all()
    assert "[3 seeds]" in compare(runs, "algorithm").out


@quick
def test_further_seeds_do_not_make_a_worse_rate_the_best(made, compare):
    runs = [made(1, {RATE: 1}), *(made(2, {RATE: 2}, seed=x) for x in range(3))]
    seen = compare(runs, best=True)
    assert seen.runs == runs[:1] and "on the shared ones" in seen.out


@quick
def test_a_filter_keeps_an_algorithm_that_does_not_use_the_field(made, compare):
    runs = [made(1, {LOCAL: h}) for h in (1, 8)]
    runs.append(made(1, {LOCAL: 1, "algorithm.name": "decentralized"}, "gossip"))
    assert compare(runs, by="local_steps=8").runs == runs[1:]


@quick
def test_python_gets_the_drawn_curves_and_a_list(made, compare):
    runs = [made(x, seed=x) for x in (1, 3)]
    result = compare(runs).runs
    (line,) = result.figure.axes[0].lines
    np.testing.assert_equal(result.table[["x", "mean"]].to_numpy(), line.get_xydata())
    np.testing.assert_allclose(result.table["error"], 1 / np.arange(1, 21))
    assert pickle.loads(pickle.dumps(result)) == runs
    with pytest.warns(UserWarning, match="empty between 80 and 100"):
        compare(runs, ylim=(80, 100))


@quick
def test_the_page_gives_no_advice_on_a_rate_that_has_lost(made, compare, monkeypatch):
    monkeypatch.setattr(
        page, "ended_above", lambda run: f"rose at {run.settings[RATE]}"
    )
    table = Standings.of(costs.align([made(x, {RATE: x}) for x in (1, 2)]), "eval/loss")
    assert re.findall(r"rose at \d", page._opening(table, "")) == ["rose at 1"]


@quick
@pytest.mark.parametrize("order", ["alpha", "global_round"])
def test_a_file_keeps_a_curve_for_each_field_and_seed(tmp_path, compare, order):
    rows = pd.MultiIndex.from_product(
        [["a", "b"], [0.1, 1], [0, 1], [1, 2, 3]],
        names=["method", "alpha", "seed", "global_round"],
    ).to_frame(index=False)
    rows["lr"] = 1 / rows.global_round
    rows["test_loss"] = rows.alpha + rows.seed + (rows.method == "b")
    rows.sort_values(order, kind="stable").to_csv(tmp_path / "results.csv")
    table = compare(tmp_path / "results.csv", "alpha").runs.table
    assert [*table.line] == [*"aabb"] and [*table.seeds] == [2] * 4
    np.testing.assert_allclose(table["mean"], [0.6, 1.5, 1.6, 2.5])


@quick
def test_merged_cells_hold_for_their_whole_curves(tmp_path):
    text = "alpha,seed,step,val_loss 1,0,1,9 ,,2,1 ,1,1,8 ,,2,2 5,0,1,7 ,,2,3"
    (tmp_path / "merged.csv").write_text(text.replace(" ", "\n"))
    ends = {
        (run.settings["file.alpha"], run.settings["seed"]): run.summary["eval/loss"]
        for run in read_curves(tmp_path / "merged.csv")
    }
    assert ends == {(1, 0): 1, (1, 1): 2, (5, 0): 3}


@quick
def test_the_job_that_resumes_a_curve_is_no_field(tmp_path):
    rows = {
        "job": [7, 7, 7, 8, 8],
        "step": [1, 2, 3, 3, 4],
        "val_loss": [5, 4, 3, 2, 1],
    }
    pd.DataFrame(rows).to_csv(tmp_path / "log.csv", index=False)
    with pytest.warns(UserWarning, match="repeats a step"):
        assert len(read_curves(tmp_path / "log.csv")) == 1


@quick
def test_networks_are_read_as_people_type_them():
    typed, plain = (str(network_of(x, 4)).splitlines()[1:] for x in ("1GbE", "1gbit"))
    assert typed == plain
    for text in "100mb", "2,5 Gbit/s":
        with pytest.raises(ConfigError, match=r"'\. Write a bandwidth"):
            network_of(text, 4)


@pytest.mark.release
def test_more_samples_take_more_time_in_every_report(lab, compare):
    entries = [
        {"name": "gradient_allreduce", "label": "small"},
        {"name": "gradient_allreduce", "label": "twice", "accumulate": 2},
        {"name": "gradient_allreduce", "label": "whole", "batch_size": "full"},
    ]  # a batch has 16 of a worker's 64 samples
    fields = {"where": "simulate", "algorithms": entries, "steps": 2}
    status, out, err = lab.run("--clock", "100gbit:1", **fields)
    assert status == 0 and "a step of small" in " ".join(out.split()), err
    folder = lab.root / "runs/small"
    took = json.loads((folder / "results.json").read_bytes())["virtual_time"]["seconds"]
    assert [*took.values()] == pytest.approx([2, 4, 8], 1e-3)
    text = (folder / "report.html").read_text("utf-8")
    assert re.findall(r'"work": (\d)', text) == [*"124"] and "a ring on wan" in text

    lab.run(where="simulate", algorithms=["fedavg"], rounds=2, local_epochs=3)
    seen = compare(folder, "time:algorithm", network="100GbE", compute="500ms")
    assert sorted(seen.runs.table["mean"]) == pytest.approx([0.5, 1, 2, 6], 1e-3)
    assert "this is an assumption" in seen.out and "ring and tree" in seen.out


@pytest.mark.release
def test_tune_charges_a_larger_batch(lab):
    path = lab.config(where="simulate", output=str(lab.root), workers=2)
    flags = "--network 100gbit --compute 1 --grid batch_size=32,8".split()
    status, out, err = lab.main("tune", path, *flags)
    assert status == 0 and "batch 8, which has the fewest" in " ".join(out.split()), err
    rows = json.loads((lab.root / "small/tune.json").read_bytes())["settings"]
    assert [x["step_seconds"] for x in rows] == pytest.approx([1, 4], 1e-3)


@pytest.mark.release
def test_the_frame_has_the_used_rate_and_the_costs_so_far(lab):
    local = {"name": "local_sgd", "local_steps": 4, "warmup_steps": 4}
    signum = {"name": "signum", "learning_rate": 0.01}
    lab.run(where="simulate", algorithms=[local, signum])
    runs = experiments.load(lab.root / "runs")
    rows = experiments.frame(runs).set_index(["label", "step"])
    assert {*rows.loc["signum", RATE]} == {0.01} and not rows.diverged.any()
    assert rows.loc["signum", "optimizer.name"].isna().all()
    rows = rows.loc["local_sgd"].loc[[2, 8, 12]]
    assert [*rows.rounds_so_far] == [2, 5, 6] and [*rows.epochs_so_far] == [0.5, 2, 3]
    seconds = sum(stretch["seconds"] for stretch in runs[0].timing)
    assert rows.seconds_so_far[12] == pytest.approx(seconds)


@pytest.mark.release
def test_the_python_examples_of_the_manual_run(lab, monkeypatch):
    page = Page("docs/sweeps.md")
    config, task, examples = map(
        page.code, ["ratio.yaml", "held_out.py", "from-python"]
    )
    monkeypatch.chdir(lab.root)
    monkeypatch.syspath_prepend(lab.root)
    Path("held_out.py").write_text(task)
    config = config.replace("task: digits", "task: held_out:task")
    config = config.replace("steps: 150", "steps: 10").replace("0..2", "0")
    Path("ratio.yaml").write_text(config.replace("0.001, 0.003, ", ""))
    assert lab.main("sweep", "ratio.yaml")[0] == 0
    _, out, _ = lab.main("compare", "runs", "--panel", "ratio", "--metric", "accuracy")
    assert "val_accuracy chooses" in out
    names = {}
    exec(examples, names)
    assert len(names["result"].table) == 5 and Path("restyled.png").exists()
