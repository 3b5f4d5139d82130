"""Later commands add runs to an experiment's comparison, if their settings match."""

import json
import shutil

import pytest

from bagua_jax.experiments import cli
from bagua_jax.experiments._reports import report
from bagua_jax.experiments._reports.settings import comparison
from bagua_jax.experiments._setup import catalog

MORE = {
    "steps": 4,
    "where": "simulate",
    "algorithms": [
        "gradient_allreduce",
        {"name": "bytegrad", "label": "byte"},
        {"name": "async_model_average", "local_steps": 2, "label": "late"},
    ],
}


def results(lab, output: str = "runs") -> dict:
    return json.loads((lab.root / output / "small/results.json").read_text())


def labels(lab) -> list[tuple[str, bool]]:
    return [(r["label"], r["earlier"]) for r in results(lab)["results"]]


@pytest.mark.release
def test_runs_of_separate_commands_join_one_comparison(lab):
    lab.draws = True
    status, out, _ = lab.run("--algorithms", "late", **MORE)
    assert status == 0 and "earlier" not in out
    assert labels(lab) == [("late", False)]
    status, out, _ = lab.run("--algorithms", "gradient_allreduce,byte", **MORE)
    assert status == 0
    # The results are in the order of the config, not in the order of the commands.
    assert labels(lab) == [
        ("gradient_allreduce", False),
        ("byte", False),
        ("late", True),
    ]
    assert "* from an earlier command" in out
    rows = [line.split()[:2] for line in out.splitlines() if " steps" not in line]
    assert ["late", "*"] in rows and ["byte", "*"] not in rows
    folders = {path.name for path in (lab.root / "runs/small").glob("*-s0")}
    assert {r["folder"] for r in results(lab)["results"]} == folders
    # Running the whole config trains nothing again, and marks no run as earlier.
    status, out, _ = lab.run(**MORE)
    assert labels(lab) == [
        ("gradient_allreduce", False),
        ("byte", False),
        ("late", False),
    ]
    assert out.count("finished before") == 3 and "earlier command" not in out


@pytest.mark.release
def test_figures_show_earlier_runs(lab, monkeypatch):
    drawn = []
    monkeypatch.setattr(
        report, "_draw_figures", lambda *a: drawn.append([r.label for r in a[2]]) or []
    )
    lab.run("--algorithms", "byte", **MORE)
    lab.run("--algorithms", "late", **MORE)
    assert drawn == [["byte"], ["byte *", "late"]]


OTHER_BYTE = [{"name": "gradient_allreduce", "label": "byte"}, "bytegrad"]
UNLIKE = {
    "steps 4, now 6": ["--steps", "6"],
    "seed 0, now 1": ["--seed", "1"],
    "task quadratic, now logistic": ["--task", "logistic"],
    "workers 4, now 2": ["--workers", "2"],
    "where simulate, now devices": ["--where", "devices"],
    "batch_size 16, now 8": ["--batch-size", "8"],
    "sharding label, now iid": ["--sharding", "iid"],
    "on_nan stop, now skip": ["--on-nan", "skip"],
    "optimizer.learning_rate 0.1, now 0.2": ["--optimizer.learning-rate", "0.2"],
    "algorithm.name bytegrad, now gradient_allreduce": [],
}


@pytest.mark.release
def test_runs_with_other_settings_are_named_and_left_out(lab):
    """Only one run is trained; the configs to compare it with are only resolved."""
    lab.run("--algorithms", "byte", **MORE)
    folder, output = lab.folder("byte").name, str(lab.root / "runs")
    for told, flags in UNLIKE.items():
        listed = {} if flags else {"algorithms": OTHER_BYTE}
        config = lab.config(output=output, **MORE | listed)
        wanted = "gradient_allreduce" if flags else "bytegrad"
        command = cli.parse(["run", config, *flags, "--algorithms", wanted])
        runs = catalog.resolve(command.experiment)
        found = comparison.gather(command.experiment, runs, [], command.listed)
        (left,) = found.left_out
        assert left.folder == folder and told in left.because
        assert found.results == [] and found.holds


@pytest.mark.release
def test_runs_that_are_left_out_are_reported_with_the_reason(lab):
    lab.run("--algorithms", "byte", **MORE)
    earlier = lab.folder("byte").name
    status, out, _ = lab.run("--steps", "6", "--algorithms", "late", **MORE)
    assert status == 0 and labels(lab) == [("late", False)]
    left = {"folder": earlier, "because": "steps 4, now 6"}
    assert results(lab)["left_out"] == [left]
    assert f"not compared: {earlier}: steps 4, now 6" in " ".join(out.split())


@pytest.mark.release
def test_an_earlier_run_with_the_same_label_but_other_arguments_is_left_out(lab):
    lab.run("--algorithms", "late", **MORE)
    other = [
        {"name": "async_model_average", "local_steps": 3, "label": "late"},
        "bytegrad",
    ]
    for chosen in ("bytegrad", "late"):
        lab.run("--algorithms", chosen, **MORE | {"algorithms": other})
        (left,) = results(lab)["left_out"]
        assert left["because"] == "algorithm.local_steps 2, now 3"


def test_the_edit_of_an_entrys_own_optimizer_is_named(lab):
    for rate in 0.02, 0.03:
        entry = {"name": "gradient_allreduce", "optimizer": f"sgd({rate})"}
        lab.run(**MORE | {"algorithms": [entry]})
    (left,) = results(lab)["left_out"]
    assert left["because"] == "optimizer.learning_rate 0.02, now 0.03"


@pytest.mark.release
def test_only_one_of_two_unlisted_runs_with_the_same_label_is_compared(lab):
    for period in (2, 3):
        own = f"[{{name: async_model_average, local_steps: {period}, label: mine}}]"
        lab.run("--algorithms", own, **MORE)
    lab.run("--algorithms", "byte", **MORE)
    found = results(lab)
    assert [r["label"] for r in found["results"]] == ["byte", "mine"]
    assert ["label" in left["because"] for left in found["left_out"]] == [True]


@pytest.mark.release_except("metrics.jsonl")
@pytest.mark.parametrize("name", ["config.yaml", "summary.json", "metrics.jsonl"])
def test_damaged_and_foreign_folders_are_not_compared(lab, name):
    lab.run("--algorithms", "byte", **MORE)
    folder = lab.folder("byte")
    shutil.copytree(folder, folder.with_name("a-copy"))
    shutil.rmtree(folder / "copies")
    text = (folder / name).read_text()
    assert "4" in text
    (folder / name).write_text(text.replace("4", "5"))
    status, _, _ = lab.run("--algorithms", "late", **MORE)
    assert status == 0 and labels(lab) == [("late", False)]
    (left,) = results(lab)["left_out"]
    assert left["folder"] == folder.name and "cannot be compared" in left["because"]
    assert name in left["because"]


@pytest.mark.release
def test_a_folder_that_was_moved_is_compared(lab):
    lab.run("--algorithms", "byte", **MORE)
    shutil.move(lab.root / "runs", lab.root / "moved")
    lab.draws = True
    status, _, _ = lab.run("--algorithms", "late", output="moved", **MORE)
    assert status == 0
    found = results(lab, "moved")["results"]
    assert [r["label"] for r in found] == ["byte", "late"]


def test_claims_also_use_the_results_of_earlier_runs(lab):
    both = ["byte.steps == late.steps", "byte.steps == 5", "late.steps == 4"]
    changes = MORE | {"claims": [*both, "gradient_allreduce.steps > 0"]}
    status, _, _ = lab.run("--algorithms", "byte", **changes)
    assert status == 1  # a claim about "byte" does not hold
    status, out, _ = lab.run("--algorithms", "late", **changes)
    assert status == 0  # the failing claim is only about the earlier run
    judged = {c["claim"]: c["holds"] for c in results(lab)["claims"]}
    assert judged == dict(zip(both, (True, False, True), strict=True))
    assert "1 claims are not judged" in out


def test_a_failed_run_does_not_hide_earlier_ones(lab):
    wild = {"name": "gradient_allreduce", "label": "wild"}
    wild["optimizer"] = {"name": "sgd", "learning_rate": 1e30}
    changes = MORE | {"algorithms": ["bytegrad", wild]}
    lab.run("--algorithms", "bytegrad", **changes)
    status, out, _ = lab.run("--algorithms", "wild", **changes)
    assert status == 1 and "failed: wild" in out
    assert labels(lab) == [("bytegrad", True)]
    assert len(results(lab)["failures"]) == 1
