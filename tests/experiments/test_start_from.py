"""Test starting a run from the parameters and optimizer moments of another run."""

import shutil

import numpy as np
import optax
import pytest

from bagua_jax.experiments import config, tasks
from bagua_jax.experiments.config import catalog
from bagua_jax.experiments.runs._training import ancestry

ADAM = {"name": "adam", "learning_rate": 0.05}
COMMON = {"task": "breast_cancer", "optimizer": ADAM}
LOCAL = {"name": "diloco", "local_steps": 4}


def train(lab, output, *flags, **changes):
    status, _, complaint = lab.run(*flags, output=output, **COMMON | changes)
    assert status == 0, complaint


def test_two_consecutive_runs_equal_one_long_run(lab):
    train(lab, "whole", steps=12)
    train(lab, "first", steps=5)
    flags = "--start-from", str(lab.folder(output="first"))
    train(lab, "second", *flags, steps=7)
    assert lab.state(output="second") == lab.state(output="whole")
    whole, folder = lab.state(output="second"), lab.folder(output="second")
    (folder / "summary.json").unlink()  # as if interrupted after step 4
    shutil.rmtree(folder / "checkpoints" / "7")
    train(lab, "second", *flags, steps=7)
    assert lab.state(output="second") == whole

    status, _, complaint = lab.run(*flags, output="other", task="digits")
    assert status == 1 and "does not fit: it has no .params" in complaint
    status, _, complaint = lab.run(*flags, "--resume-from", flags[1])
    assert status == 2 and "cannot be combined" in complaint


def test_the_new_run_starts_from_the_mean_over_the_old_workers(lab):
    decays = ADAM | {"learning_rate": "cosine(0.05)"}
    train(lab, "first", algorithms=[LOCAL], steps=6, optimizer=decays)
    start = {"start_from": str(lab.folder("diloco", "first")), "workers": 2}
    task = tasks.load(COMMON["task"])

    def started(algorithm, **changes):
        path = lab.config(**COMMON | start | changes, algorithms=[algorithm])
        (run,) = catalog.resolve(config.load(path))
        ancestor = ancestry.find(run)
        state = ancestry.started(ancestor, run, task)
        before = ancestor.arrays[".params"]
        assert np.ptp(before, axis=0).max() > 1e-3
        assert np.allclose(state.params, before.mean(0), atol=1e-6)
        return state, ancestor.arrays[".opt_state[0][0].nu"].mean(0)

    state, nu = started("bytegrad", clip_after=1.0, on_nan="skip")
    assert np.allclose(optax.tree.get(state.opt_state, "nu"), nu)
    state, nu = started(LOCAL | {"name": "noloco"}, optimizer=decays)
    (adam, schedule), outer = state.opt_state
    assert np.allclose(adam.nu, nu) and np.array_equal(outer.anchor, state.params)
    assert (adam.count, schedule.count, outer.count) == (6, 0, 0)
    state, _ = started("bytegrad", optimizer={"name": "lion"})
    assert not optax.tree.get(state.opt_state, "mu").any()
    with pytest.warns(UserWarning, match="has seen test samples"):
        started({"name": "demo", "learning_rate": 0.1}, seed=1)
