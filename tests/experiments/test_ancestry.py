"""Test runs that start from another run's state, with another number of workers."""

import json
import re
from pathlib import Path

import numpy as np
import pytest

import bagua_jax
from bagua_jax.experiments._store import checkpoint, integrity

TASK = {"task": "breast_cancer"}  # its data do not depend on the number of workers
WEIGHTS = [{"name": "local_sgd", "local_steps": 4}]


def of(lab, output: str, label: str = "bytegrad") -> Path:
    return lab.folder(label, output)


@pytest.fixture
def parent(lab):
    status, _, complaint = lab.run(
        "--algorithms", "bytegrad", output="parent", workers=4, steps=20, **TASK
    )
    assert status == 0, complaint
    return of(lab, "parent")


def metrics(folder: Path) -> list[dict]:
    return [json.loads(x) for x in (folder / "metrics.jsonl").read_text().splitlines()]


@pytest.mark.release
@pytest.mark.parametrize("workers", [2, 3, 4])
def test_a_run_continues_with_another_number_of_workers(lab, parent, workers):
    changes = {"workers": workers, "steps": 10, **TASK}
    flags = ("--algorithms", "bytegrad", "--resume-from", str(parent))
    status, out, complaint = lab.run(*flags, output="child", **changes)
    assert status == 0, complaint
    assert "starts from step 20" in out and "trained on 4 workers" in out
    child = of(lab, "child")
    last, first = metrics(parent)[-1], metrics(child)[0]
    key = "eval/distance_to_optimum"
    moved = 1e-3 * (workers == 3)  # the optimum of their samples is another
    assert first[key] == pytest.approx(last[key], rel=moved, abs=0)
    assert [line["step"] for line in metrics(child)] == list(range(11))
    summary = json.loads((child / "summary.json").read_text())
    (own,) = summary["ancestors"]
    assert (own["run"], own["step"], own["workers"]) == (str(parent), 20, 4)

    status, out, _ = lab.run(*flags, output="child", **changes)  # the run has finished
    assert status == 0 and "finished before" in out
    flags = ("--algorithms", "bytegrad", "--resume-from", str(child))
    status, _, complaint = lab.run(
        *flags, output="grandchild", workers=8, steps=5, **TASK
    )
    assert status == 0, complaint
    summary = json.loads((of(lab, "grandchild") / "summary.json").read_text())
    assert [a["workers"] for a in summary["ancestors"]] == [4, workers]


@pytest.mark.release
def test_a_child_run_starts_from_the_mean_of_per_worker_parameters(lab, devices):
    status, _, complaint = lab.run(
        output="parent", algorithms=WEIGHTS, workers=4, steps=10, **TASK
    )
    assert status == 0, complaint
    parent = of(lab, "parent", "local_sgd")
    status, _, complaint = lab.run(
        *("--resume-from", str(parent)),
        output="child",
        algorithms=WEIGHTS,
        workers=8,
        steps=10,
        **TASK,
    )
    assert status == 0, complaint
    first = metrics(of(lab, "child", "local_sgd"))[0]
    last = metrics(parent)[-1]
    key = "eval/distance_to_optimum"
    assert first[key] == pytest.approx(last[key], rel=1e-6)
    assert first["consensus/distance_sq"] == 0


@pytest.mark.release
def test_an_interrupted_child_resumes_from_its_own_checkpoint(lab, parent):
    flags = ("--algorithms", "bytegrad", "--resume-from", str(parent))
    changes = {"workers": 2, "steps": 10, **TASK}
    assert lab.run(*flags, output="child", **changes)[0] == 0
    child = of(lab, "child")
    whole = (child / "metrics.jsonl").read_bytes()
    (child / "summary.json").unlink()
    status, out, complaint = lab.run(*flags, output="child", **changes)
    assert status == 0, complaint
    assert "continues after step" in out and "starts from step" not in out
    assert (child / "metrics.jsonl").read_bytes() == whole
    assert json.loads((child / "summary.json").read_text())["ancestors"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("changes", "flags", "message"),
    [
        ({}, ("--algorithms", "gradient_allreduce"), "the algorithm of .* is bytegrad"),
        ({"task": "quadratic"}, ("--algorithms", "bytegrad"), "the task of .* is"),
        (
            {"optimizer": {"name": "adam"}},
            ("--algorithms", "bytegrad"),
            "does not fit",
        ),
    ],
)
def test_incompatible_inputs_are_refused(lab, parent, changes, flags, message):
    status, _, complaint = lab.run(
        *flags,
        "--resume-from",
        str(parent),
        output="child",
        workers=2,
        **TASK | changes,
    )
    assert status in (1, 2)
    assert "resume_from: " in complaint
    assert re.search(message, complaint), complaint


@pytest.mark.release
def test_a_missing_or_damaged_parent_run_is_reported(lab, parent, tmp_path):
    flags = ("--algorithms", "bytegrad", "--resume-from")
    status, _, complaint = lab.run(
        *flags, str(tmp_path / "nowhere"), output="child", **TASK
    )
    assert status == 1 and "has no config.yaml" in complaint
    for seal in parent.glob("checkpoints/*/seal.json"):
        seal.write_text(seal.read_text().replace("a", "b", 1))
    status, _, complaint = lab.run(
        *flags, str(parent), output="other", workers=2, **TASK
    )
    assert status == 1
    assert "resume_from: the checkpoint" in complaint and "is damaged" in complaint


@pytest.mark.release
def test_an_altered_ancestry_file_is_reported(lab, parent):
    flags = ("--algorithms", "bytegrad", "--resume-from", str(parent))
    assert lab.run(*flags, output="child", workers=2, **TASK)[0] == 0
    child = of(lab, "child")
    path = child / "ancestry.json"
    path.write_text(path.read_text().replace('"step": 20', '"step": 21'))
    with pytest.raises(integrity.RunError, match="ancestry.json"):
        integrity.read_document(path, "")
    (child / "summary.json").unlink()
    status, _, complaint = lab.run(*flags, output="child", workers=2, **TASK)
    assert status == 1 and "ancestry.json" in complaint


ALGORITHMS = (
    {"name": "bytegrad", "error_feedback": "both"},
    {"name": "diana", "compressor": "randk(0.3, mask=private)"},
    {"name": "diloco", "local_steps": 3},
    {"name": "decentralized", "topology": "one_peer_exponential"},
    {"name": "signum"},
)
RATES = ("cosine(0.1, warmup_steps=6)", "linear(0.1)", "wsd(0.1, decay_steps=5)", 0.05)


def stopped_after(lab, monkeypatch, step, *flags, **changes):
    """Run a config, and stop it after the checkpoint of a step."""
    save = checkpoint.save

    def save_and_stop(folder, at, *args, **kwargs):
        save(folder, at, *args, **kwargs)
        if at == step:
            (folder / str(at + 1)).mkdir()  # the next checkpoint had begun
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "save", save_and_stop)
        assert lab.run(*flags, checkpoint_every=step, **changes)[0] == 130


@pytest.mark.release
@pytest.mark.parametrize("seed", range(10))
def test_a_run_that_is_stopped_and_continued_equals_the_whole_run(
    lab, monkeypatch, seed
):
    """Schedules, algorithms, places and the steps of two stops are drawn."""
    rng = np.random.default_rng(seed)
    algorithm, rate = ALGORITHMS[seed % 5], RATES[rng.integers(len(RATES))]
    first, second = sorted(rng.choice(np.arange(1, 14), 2, replace=False).tolist())
    label = algorithm["name"]
    own = {"learning_rate": rate} if label == "signum" else {}
    common = TASK | {
        "algorithms": [algorithm | own],
        "optimizer": {"name": str(rng.choice(["sgd", "adam"])), "learning_rate": rate},
        "where": str(rng.choice(["simulate", "devices"])),
        "seed": seed,
        "eval_every": 1,
    }
    assert lab.run(output="whole", steps=14, **common)[0] == 0
    stopped_after(lab, monkeypatch, first, output="a", steps=14, **common)
    flags = "--resume-from", str(of(lab, "a", label))
    stopped_after(
        lab, monkeypatch, second - first, *flags, output="b", steps=14 - first, **common
    )
    flags = "--resume-from", str(of(lab, "b", label))
    status, _, complaint = lab.run(*flags, output="c", steps=14 - second, **common)
    assert (status, complaint) == (0, "")
    assert lab.state(label, "c") == lab.state(label, "whole")
    continued = [x | {"step": x["step"] + second} for x in lab.lines(label, "c")[1:]]
    assert continued == lab.lines(label, "whole")[second + 1 :]


@pytest.mark.release
def test_a_schedule_and_a_constant_rate_continue_each_other(lab):
    def train(output, steps, rate, parent=None):
        flags = ("--resume-from", str(lab.folder(output=parent))) if parent else ()
        optimizer = {"name": "adam", "learning_rate": rate}
        changes = {"where": "simulate", "optimizer": optimizer, "steps": steps}
        assert lab.run(*flags, output=output, **changes)[0] == 0
        return checkpoint.newest(lab.folder(output=output) / "checkpoints")[1]

    decays = "wsd(0.125, decay_steps=4)"
    train("a", 3, "wsd(0.125, end=0.125)")
    train("b", 3, 0.125, "a")
    found, whole = train("c", 4, decays, "b"), train("whole", 10, decays)
    np.testing.assert_allclose(found[".params"], whole[".params"], rtol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize(
    ("rate", "words"),
    [
        ("cosine(0.1)", "made for 4 steps"),
        ("optax:linear_schedule(0.1, 0.0, 5)", "rate is 0 from step 6 to 8"),
    ],
)
@pytest.mark.filterwarnings("always::UserWarning")
def test_a_continuation_that_differs_from_one_run_warns(lab, rate, words):
    common = {"where": "simulate", "steps": 4, "optimizer": {"learning_rate": rate}}
    assert lab.run(output="parent", **common)[0] == 0
    flags = "--resume-from", str(lab.folder(output="parent"))
    status, _, complaint = lab.run(*flags, **common)
    assert status == 0 and "warning: resume_from: " in complaint and words in complaint
    assert lab.lines()[0]["eval/excess_loss"] != lab.lines()[-1]["eval/excess_loss"]


@pytest.mark.release
def test_a_schedule_that_has_ended_is_not_resumed(lab):
    rate = "optax:linear_schedule(0.1, 0.0, 2)"
    common = {"where": "simulate", "steps": 2, "optimizer": {"learning_rate": rate}}
    assert lab.run(output="parent", **common)[0] == 0
    flags = "--resume-from", str(lab.folder(output="parent"))
    for _ in range(2):
        status, _, complaint = lab.run(*flags, **common)
        assert status == 1 and "would learn nothing" in complaint


@pytest.mark.release
@pytest.mark.filterwarnings("always::UserWarning")
def test_a_run_that_an_earlier_version_resumed_asks_to_be_repeated(lab, parent):
    flags = ("--algorithms", "bytegrad", "--resume-from", str(parent))
    assert lab.run(*flags, output="child", **TASK)[0] == 0
    path, key = of(lab, "child") / "ancestry.json", metrics(of(lab, "child"))[0]["run"]
    ancestors = integrity.glance(path)["ancestors"]
    integrity.write_document(path, {"ancestors": ancestors}, key)
    path = path.with_name("environment.json")
    path.write_text(path.read_text().replace(bagua_jax.__version__, "0.5.0"))
    assert "repeated batches" in lab.run(*flags, output="child", **TASK)[2]
    assert lab.run(*flags, "--overwrite", output="child", **TASK)[::2] == (0, "")


@pytest.mark.release
def test_a_resumed_run_can_begin_to_store_only_its_own_parts(lab):
    def run(output, parent=None, workers=4, **more):
        flags = ["--resume-from", str(of(lab, parent))] if parent else []
        entry = {"name": "bytegrad", "error_feedback": "both", **more}
        fields = {"algorithms": [entry], "workers": workers, "steps": 10, **TASK}
        status, _, complaint = lab.run(*flags, output=output, **fields)
        if status:
            return complaint
        return metrics(of(lab, output))[-1]["eval/distance_to_optimum"]

    run("first")
    small = run("small", "first", memory={"owners": [4]})
    assert small == pytest.approx(float(run("default", "first")), rel=1e-6)
    assert "this run needs that too" in run("back", "small")
    assert "Resume twice" in run("both", "first", 2, memory={"owners": [2]})
