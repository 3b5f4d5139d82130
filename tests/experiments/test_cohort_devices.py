"""A cohort on several devices and processes has the numbers of the simulation."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import jax
import pytest

from bagua_jax.experiments._step import devices as run_devices
from bagua_jax.experiments._step.federated import dealing, epochs, memory

pytestmark = pytest.mark.quick

COMMON = {
    "task": "own_federated:task(has_state=true, dropout=true)",
    "workers": 5,
    "participation": 4,
    "sharding": "plain_trainer:unequal",
    "weighting": "size",
    "client_optimizer": "keep",
    "batch_size": 2,
    "eval_every": 1,
    "optimizer": {"learning_rate": "cosine(0.05)", "momentum": 0.5},
}
EPOCHS = COMMON | {"local_epochs": 1, "rounds": 4, "checkpoint_every": 2}
STEPS = COMMON | {"steps": 8, "checkpoint_every": 5}
METHODS = {
    "scaffold": {"name": "scaffold"},
    "topk": {
        "name": "diloco",
        "compressor": "topk(0.5)",
        "outer_optimizer": "adam(0.1)",
    },
    "owners": {
        "name": "diloco",
        "compressor": "minmax_uint8",
        "error_feedback": "both",
    },
    "fednova": {"name": "own_methods:fednova"},
    "fedsam": {"name": "own_methods:fedsam", "rho": 0.05},
}


def config(name, fields):
    steps = {} if "local_epochs" in fields else {"local_steps": 2}
    return fields | {"algorithms": [METHODS[name] | steps | {"label": "it"}]}


def run(lab, where, fields):
    status, out, complaint = lab.run(**fields, where=where, output=where)
    assert status == 0, complaint
    return out


def interrupt(folder):
    for summary in folder.rglob("summary.json"):
        summary.unlink()
    shutil.rmtree(max((folder / "checkpoints").glob("[0-9]*")))


def assert_close(lab, where):
    for ours, due in zip(
        lab.lines("it", where), lab.lines("it", "simulate"), strict=True
    ):
        assert ours == pytest.approx(due, rel=1e-4, abs=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("name", METHODS)
def test_epochs_have_the_same_bytes_on_any_number_of_devices(
    lab, plain, monkeypatch, name
):
    fields = config(name, EPOCHS)
    run(lab, "simulate", fields)
    for count in 3, 2:
        monkeypatch.setattr(run_devices, "_cores", lambda count=count: count)
        assert f"on {count} x cpu" in run(lab, "devices", fields)
        assert lab.lines("it", "devices") == lab.lines("it", "simulate")
        assert lab.state("it", "devices") == lab.state("it", "simulate")
        interrupt(lab.folder("it", "devices"))
    assert (
        "continues after round 2"
        in (lab.folder("it", "devices") / "log.txt").read_text()
    )


@pytest.mark.release
@pytest.mark.parametrize("name", ["scaffold", "topk"])
def test_large_leaves_are_divided_among_the_devices(lab, plain, monkeypatch, name):
    run(lab, "simulate", config(name, EPOCHS))
    monkeypatch.setattr(dealing, "_MIN_DIVIDED_BYTES", 0)
    monkeypatch.setattr(run_devices, "_cores", lambda: 2)
    finish, shapes = epochs.Epochs._finish, set()

    def watched(self, servers, handovers, *rest):
        shapes.add(handovers.state.params.addressable_data(0).shape)
        assert handovers.updates is None
        return finish(self, servers, handovers, *rest)

    monkeypatch.setattr(epochs.Epochs, "_finish", watched)
    run(lab, "devices", config(name, EPOCHS))
    assert shapes == {(4, 2)}
    assert_close(lab, "devices")


@pytest.mark.release
@pytest.mark.parametrize("name", ["scaffold", "topk", "owners", "fednova"])
def test_fixed_steps_on_devices_continue_inside_a_round(lab, plain, monkeypatch, name):
    fields = config(name, STEPS)
    run(lab, "simulate", fields)
    assert "on 4 x cpu" in run(lab, "devices", fields)
    interrupt(lab.folder("it", "devices"))
    monkeypatch.setattr(run_devices, "for_cohorts", lambda run: jax.devices()[:2])
    run(lab, "devices", fields)
    assert_close(lab, "devices")


@pytest.mark.release
@pytest.mark.parametrize("places", [("simulate", "devices"), ("devices", "simulate")])
def test_resume_from_moves_between_simulation_and_devices(lab, plain, places):
    fields = config("scaffold", STEPS) | {"optimizer": "sgd(0.05, momentum=0.5)"}
    for output, more in {
        "whole": {"where": "simulate"},
        "first": {"where": places[0], "steps": 4},
        "second": {"where": places[1], "steps": 4},
    }.items():
        if output == "second":
            more["resume_from"] = str(lab.folder("it", "first"))
        status, _, complaint = lab.run(**fields | more, output=output)
        assert status == 0, complaint
    last = lab.lines("it", "whole")[-1] | {"step": 4}
    assert lab.lines("it", "second")[-1] == pytest.approx(last, rel=1e-4, abs=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("fields", [EPOCHS, STEPS], ids=["epochs", "steps"])
def test_launch_continues_on_another_number_of_processes(lab, plain, fields):
    fields = config("scaffold", fields)
    run(lab, "simulate", fields)
    path = lab.config(**fields, output=str(lab.root / "processes"))
    for count in 2, 3 if "local_epochs" in fields else 1:
        command = "launch", "-n", str(count), "--", "run", path, "--no-figures"
        done = subprocess.run(
            [sys.executable, "-m", "bagua_jax.experiments", *command],
            cwd=Path(__file__).parent,
            env=os.environ | {"JAX_PLATFORMS": "cpu"},
            capture_output=True,
            text=True,
            timeout=400,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert_close(lab, "processes")
        for key in "uplink_bytes_per_worker", "epochs":
            assert (
                lab.summary("it", "processes")[key]
                == lab.summary("it", "simulate")[key]
            )
        interrupt(lab.folder("it", "processes"))
    assert "continues after" in (lab.folder("it", "processes") / "log.txt").read_text()


@pytest.mark.release
@pytest.mark.parametrize("batch", [2, "full"])
def test_a_measured_round_compiles_nothing(lab, plain, monkeypatch, batch):
    take, events, inside = epochs.Epochs.take, [], []

    def listen(event, seconds, **details):
        if "backend_compile" in event:
            events.append(details)

    def watched(*args):
        before = len(events)
        result = take(*args)
        inside.extend(events[before:])
        return result

    monkeypatch.setattr(epochs.Epochs, "take", watched)
    jax.monitoring.register_event_duration_secs_listener(listen)
    try:
        fields = {"task": "own_federated:task(dropout=true)", "batch_size": batch}
        run(lab, "simulate", config("scaffold", EPOCHS) | fields)
    finally:
        jax.monitoring.unregister_event_duration_listener(listen)
    assert events and not inside


def test_check_counts_two_models_for_each_client_of_fedavg(lab, plain, monkeypatch):
    fields = EPOCHS | {"task": "own_federated:task", "client_optimizer": None}
    fields |= {"where": "simulate", "algorithms": ["local_sgd"]}
    needed = 2 * 4 * 16
    monkeypatch.setattr(memory, "memory_bytes", lambda: needed)
    assert lab.run("--check", **fields)[0] == 0
    monkeypatch.setattr(memory, "memory_bytes", lambda: needed - 1)
    status, _, complaint = lab.run("--check", **fields)
    assert status == 2 and "participation of at most 3" in complaint
