"""Runs that are batched into one program give the same results as separate runs.

Runs that cannot be batched are trained separately.
"""

import numpy as np
import pytest

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import load, tasks
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._train import batched, loop
from bagua_jax.training._per_worker import simulating

SMALL = {
    "where": "simulate",
    "workers": 3,
    "steps": 10,
    "optimizer": {"name": "adamw", "learning_rate": 0.1, "weight_decay": 0.1},
}
GRID = ("--grid", "seed=0..1", "optimizer.weight_decay=0.0,0.2")


def sweep(lab, output: str, *grid: str, **changes) -> tuple[int, str]:
    output = str(lab.root / output)
    argv = ("sweep", lab.config(output=output, **SMALL | changes))
    status, out, _ = lab.main(*argv, *(grid or GRID))
    return status, out


def runs(lab, output: str) -> dict[str, bytes]:
    """Return the records of each run, keyed by the name of its folder."""
    paths = (lab.root / output).rglob("metrics.jsonl")
    own = {p.parent.name: p.read_bytes() for p in paths if p.parent.name != "copies"}
    assert own
    return own


@pytest.mark.release
@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "bytegrad", "error_feedback": "both"},
        {"name": "decentralized", "topology": "one_peer_exponential"},
        {"name": "async_model_average", "local_steps": 3, "staleness": 2},
    ],
    ids=lambda own: own["name"],
)
def test_a_batched_run_matches_the_same_run_trained_alone(lab, algorithm):
    status, out = sweep(lab, "runs", algorithms=[algorithm], workers=4, per_node=2)
    assert status == 0 and "programs" not in lab.sweep_logs()
    together = load(lab.root / "runs")
    assert len(together) == 4
    for run in together[::3]:  # these two differ in seed and weight decay
        output = ("--output", str(lab.root / "alone" / run.folder.name))
        assert lab.main("run", str(run.folder / "config.yaml"), *output)[0] == 0
        (alone,) = load(output[1])
        assert run.settings == alone.settings
        assert run.summary.keys() == alone.summary.keys()
        assert run.summary["wire"] == alone.summary["wire"]
        assert len(run.metrics) == len(alone.metrics)
        for ours, theirs in zip(run.metrics, alone.metrics, strict=True):
            assert ours.keys() == theirs.keys()
            found, due = ([*own.values()] for own in (ours, theirs))
            np.testing.assert_allclose(found, due, rtol=1e-5, atol=1e-9)


@pytest.mark.release
def test_interrupted_batched_runs_resume(lab, monkeypatch):
    assert sweep(lab, "whole")[0] == 0
    gather, calls = loop._gather, []

    def interrupted(*args):
        calls.append(args)
        if len(calls) == 3:  # after the checkpoint of step 4
            raise KeyboardInterrupt
        return gather(*args)

    with monkeypatch.context() as patch:
        patch.setattr(loop, "_gather", interrupted)
        assert sweep(lab, "cut")[0] == 130
    assert not [*(lab.root / "cut").rglob("summary.json")]
    status, out = sweep(lab, "cut")
    assert status == 0 and "programs" not in lab.sweep_logs()
    assert runs(lab, "cut") == runs(lab, "whole")
    for log in (lab.root / "cut").rglob("log.txt"):
        assert "continues after step 4" in log.read_text()


@pytest.mark.release
def test_runs_that_cannot_be_batched_are_split_and_the_reason_is_shown(
    lab, monkeypatch
):
    # float() needs a concrete value, so the learning rate cannot be a traced input.
    text = (
        "import optax\ndef own(learning_rate): return optax.sgd(float(learning_rate))"
    )
    (lab.root / "of_floats.py").write_text(text)
    monkeypatch.syspath_prepend(lab.root)
    grid = ("--grid", "seed=0..1", "optimizer.learning_rate=0.1,0.3")
    own = {"name": "of_floats:own"}
    status, out = sweep(lab, "runs", *grid, optimizer=own, steps=4)
    assert status == 0
    assert "gradient_allreduce: 4 runs in 2 programs: " in lab.sweep_logs()
    assert "programs" not in out and len(load(lab.root / "runs")) == 4

    monkeypatch.setattr(simulating, "_MAX_PARAMETERS_ON_CPUS", 1)
    status, out = sweep(lab, "large", steps=4)
    assert status == 0
    assert "4 runs take turns in one program: a model" in lab.sweep_logs()
    assert len(load(lab.root / "large")) == 4


@pytest.mark.parametrize(
    ("batch_size", "steps", "alone"),
    [(64, 10**6, True), (64, 10, False), (4, 10**6, False)],
)
def test_only_long_runs_with_large_batches_are_not_batched_with_other_runs(
    lab, batch_size, steps, alone
):
    sizes = {"workers": 16, "batch_size": batch_size, "steps": steps}
    own = config.load(lab.config(task="digits", where="simulate", **sizes))
    run = catalog.written_out(own.algorithms[0], own)
    assert bool(batched.cannot_batch_reason(run, tasks.load("digits"))) == alone
