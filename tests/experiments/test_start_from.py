"""Test starting a run from the parameters and optimizer moments of another run."""

import shutil
from pathlib import Path

import jax
import numpy as np
import optax
import pytest

from bagua_jax import experiments
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._reuse import ancestry
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments.config.messages import RunError

ADAM = {"name": "adam", "learning_rate": 0.05}
COMMON = {"task": "breast_cancer", "optimizer": ADAM}
LOCAL = {"name": "diloco", "local_steps": 4}


def train(lab, output, *flags, **changes):
    status, _, complaint = lab.run(*flags, output=output, **COMMON | changes)
    assert status == 0, complaint


@pytest.mark.release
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


@pytest.mark.release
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
    started({"name": "demo", "learning_rate": 0.1})


def coins(rows: int, seed: int = 0) -> np.ndarray:
    """Return rows of noise with labels that are coin flips."""
    rng = np.random.default_rng(seed)
    return np.c_[rng.normal(size=(60, 3)), rng.integers(2, size=60)][:rows]


@pytest.fixture
def on_coins(lab, monkeypatch):
    """Give a function that trains on a table, and returns the run."""
    monkeypatch.chdir(lab.root)
    np.savetxt("coins.csv", coins(50), "%g", ",")

    def train(name, task="coins.csv", **fields):
        small = {"workers": 2, "steps": 2, "batch_size": 4, "figures": False}
        fields |= {"experiment": name, "algorithms": ["gradient_allreduce"]}
        return experiments.run({}, task=task, **small, **fields)[0]

    return train


@pytest.mark.release
@pytest.mark.parametrize("field", ["start_from", "resume_from"])
def test_descendants_with_other_seeds_keep_the_test_set(on_coins, field):
    def samples(run):
        return sorted(np.concatenate([x["x"][:, 0] for x in run.clients()]))

    first = on_coins("first", seed=1)
    child = on_coins("child", seed=2, **{field: str(first.folder)})
    grandchild = on_coins("grandchild", seed=3, **{field: str(child.folder)})
    for old, new in (first, child), (child, grandchild):
        loss = old.summary["eval/loss"]
        assert new.metrics[0]["eval/loss"] == pytest.approx(loss, rel=1e-5)
    shutil.rmtree(child.folder)
    assert samples(grandchild) == samples(first)


@pytest.mark.release
def test_an_altered_seed_of_the_ancestor_does_not_change_the_test_set(on_coins):
    first = on_coins("first", seed=1)
    config = first.folder / "config.yaml"
    config.write_text(config.read_text().replace("\nseed: 1\n", "\nseed: 2\n"))
    with pytest.raises(RunError, match="was altered|data are not those of"):
        on_coins("child", start_from=str(first.folder))
    shutil.copy(first.folder / "copies" / "config.yaml", config)
    child = on_coins("child", start_from=str(first.folder))
    assert child.metrics[0]["eval/loss"] == pytest.approx(first.summary["eval/loss"])


@pytest.mark.release
def test_other_data_than_the_ancestors_are_refused_before_any_folder(on_coins):
    start = {"start_from": str(on_coins("first").folder)}
    np.savetxt("other.csv", coins(50, seed=1), "%g", ",")
    on_coins("fine-tuned", "other.csv", **start)
    np.savetxt("coins.csv", coins(60), "%g", ",")
    for flags in {}, {"overwrite": True}, {"sweep": {"seed": [0, 1]}}:
        with pytest.raises(RunError, match="data are not those of .*first"):
            on_coins("child", **start, **flags)
    assert not [*Path("runs").glob("child*/*/")]


@pytest.mark.release
def test_a_test_set_of_its_own_lets_the_training_data_grow(on_coins):
    def task(rows):
        plain = tasks.load("coins.csv")
        data = plain.data(0, 2)
        train = jax.tree.map(lambda x: x[:rows], data.train)
        grown = tasks.Data(train, data.labels[:rows], data.test)
        return plain._replace(data=lambda seed, workers: grown)

    first = on_coins("first", task(20))
    child = on_coins("child", task(40), start_from=str(first.folder))
    assert child.metrics[0]["eval/loss"] == pytest.approx(first.summary["eval/loss"])
