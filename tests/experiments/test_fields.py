"""Every field that changes the step does so in every loop, or is refused there."""

import dataclasses
import json

import pytest

from bagua_jax.experiments._cli import asynchronous
from bagua_jax.experiments._config import Conditions
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._setup import own_fields
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._setup.data.feed import feed
from bagua_jax.experiments._train.asynchronous.worker import Trainer
from bagua_jax.experiments.config.messages import RunError

VALUES = {
    "workers": 2,
    "participation": 2,
    "per_node": 2,
    "sharding": "iid",
    "step_seconds": 0.3,
    "slowdown": "stragglers(1, 5)",
    "link": "1mbit",
    "local_epochs": 2,
    "weighting": "size",
    "client_optimizer": "reset",
    "personal": "Dense_0",
    "batch_size": 8,
    "global_batch_size": 32,
    "accumulate": 2,
    "compute": "bfloat16",
    "clip_before": 0.01,
    "clip_after": 0.01,
    "seed": 1,
    "optimizer": {"name": "sgd", "learning_rate": 0.02, "weight_decay": 0.1},
}
"""A value for each field that changes the step. A new field gets a row here."""

OTHERS = {
    *("task", "steps", "epochs", "tokens", "rounds", "seconds"),  # what, and how long
    *("resume_from", "start_from"),  # the first state
    *("where", "overlap", "background"),  # the same numbers by another program
    *("eval_every", "eval_workers"),
    "on_nan",  # a finite step stays the same; see test_faults.py
}
"""Fields that identify a run, but leave its steps as they are."""

BASE = {
    "where": "simulate",
    "sharding": "label",
    "rounds": 2,
    "batch_size": 16,
    "optimizer": {"name": "sgd", "learning_rate": 0.02, "momentum": 0.5},
    "algorithms": [{"name": "local_sgd", "local_steps": 2}],
}
LOOPS = {
    "plain": {},
    "local_epochs": {"local_epochs": 1, "algorithms": ["fedavg"]},
    "clock": {"step_seconds": 0.1},
    "async": {},
}
WITH_EPOCHS = {"weighting": "equal", "client_optimizer": "keep"}  # other defaults
NEEDS = {
    "per_node": {"algorithms": ["decentralized"], "rounds": 4},  # not an exact mean
    "weighting": {"sharding": "dirichlet_classes(0.5)"},  # clients of several sizes
    "personal": {"task": "digits"},  # a model with several leaves
    "local_epochs": {"algorithms": [{"name": "fedavg", "local_steps": 1}]},
}
"""What a field needs to have an effect."""

_known: dict[str, object] = {}


def test_every_field_that_identifies_a_run_is_listed():
    fields = {
        f.name for f in dataclasses.fields(Conditions) if f.metadata["identifies"]
    }
    assert fields | {"optimizer"} == VALUES.keys() | OTHERS, "Add it to VALUES."


def test_the_fields_state_what_is_tuned_and_what_an_entry_may_set():
    assert {*own_fields.ALLOWED} >= {"workers", "batch_size", "clip_before"}
    assert {*seeds._TUNED} >= {"optimizer", "batch_size", "clip_before"}
    assert {"workers", "sharding", "seed"}.isdisjoint(seeds._TUNED)
    assert "sharding" not in own_fields.ALLOWED


@pytest.fixture
def result(lab, monkeypatch):
    """Return a function that trains, and gives the numbers or the refusal's text."""
    losses = []

    def first_worker(command, run, *_):
        """Real workers meet at random times, so take only the steps of one."""
        trainer = Trainer(run, inputs.task_of(run), feed(run, inputs.data_of(run)), 0)
        params = trainer.params
        for _ in range(run.steps):
            params, loss = trainer(params)
            losses.append(float(loss))
        raise RunError("it has no peers")

    monkeypatch.setattr(asynchronous, "_run_workers", first_worker)
    monkeypatch.setenv("NPROC", "2")  # the command would leave it set

    def train(loop, fields):
        output = lab.root / f"runs{len(_known)}"
        path = lab.config(output=str(output), **fields)
        losses.clear()
        status, _, err = lab.main("async" if loop == "async" else "run", path)
        if status == 2:
            return err
        if loop == "async":
            assert "it has no peers" in err
            return [*losses]
        assert status == 0, err
        (file,) = output.glob("small/*/summary.json")
        summary = json.loads(file.read_text())
        trained = [x["train/loss"] for x in lab.lines("*", output.name)[1:]]
        return trained, summary.get("clock/seconds")

    def once(loop, fields):
        if (key := repr((loop, fields))) not in _known:
            _known[key] = train(loop, fields)
        return _known[key]

    return once


@pytest.mark.release
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("field", VALUES)
def test_a_field_changes_the_result_or_is_refused(result, field, loop):
    fields = BASE | LOOPS[loop] | NEEDS.get(field, {})
    value = VALUES[field]
    if loop == "local_epochs":
        value = WITH_EPOCHS.get(field, value)
    changed = result(loop, fields | {field: value})
    if isinstance(changed, str):
        assert field in changed, "A refusal names the field."
        return
    usual = result(loop, fields)
    assert not isinstance(usual, str), usual
    assert changed != usual, f"{field} is ignored in silence."
