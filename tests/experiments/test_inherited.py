"""A run that follows another takes its moments, but never its learning rate."""

import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._reuse import inherited
from bagua_jax.experiments._setup import catalog


def injected(learning_rate):
    return optax.inject_hyperparams(optax.adam)(learning_rate)


def storing(learning_rate):
    def update(grads, rate, params=None):
        return optax.tree.scale(-rate, grads), rate

    scale = optax.GradientTransformation(lambda _: jnp.asarray(learning_rate), update)
    return optax.chain(optax.scale_by_adam(), scale)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "field", "rates"),
    [
        ("injected", "start_from", ["cosine(0.1)", "cosine(0.1)"]),
        ("injected", "resume_from", [0.1, 0.01]),
        ("storing", "start_from", [0.1, 0.01]),
    ],
)
def test_an_adam_that_stores_its_rate_goes_on_like_plain_adam(lab, name, field, rates):
    losses = []
    for i, optimizer in enumerate(["adam", f"{__name__}:{name}"]):
        fields = {"where": "simulate", "steps": 4}
        for output, rate in zip((f"a{i}", f"b{i}"), rates, strict=True):
            fields["optimizer"] = {"name": optimizer, "learning_rate": rate}
            status, _, complaint = lab.run(output=output, **fields)
            assert status == 0, complaint
            fields[field] = str(lab.folder(output=output))
        losses.append(lab.summary(output=output)["eval/excess_loss"])
    np.testing.assert_allclose(*losses, rtol=1e-4)


def test_moments_that_share_the_counter_of_the_schedule_start_anew(lab):
    def moments(rate):
        path = lab.config(optimizer={"name": "prodigy", "learning_rate": rate})
        (run,) = catalog.resolve(config.load(path))
        params = jax.ShapeDtypeStruct((3,), jnp.float32)
        return inherited.moments(run, run, tasks.quadratic(), params)

    assert ".exp_avg" in moments(1.0)
    with pytest.warns(UserWarning, match="both start anew"):
        assert not moments("cosine(1.0)")


def shifted():
    """Return a task whose test data differ between processes, unless its seed is 0."""
    task = tasks.quadratic()

    def data(seed, workers):
        made = task.data(seed, workers)
        shift = jax.process_index() * seed
        test = jax.tree.map(lambda x: x + shift, made.test)
        return made._replace(test=test)

    return task._replace(data=data)


CHOCO = {"name": "choco_sgd", "compressor": "topk(0.5)", "consensus_step_size": 0.3}
GOSSIP = {"algorithms": [CHOCO]}
SAMPLED = {"algorithms": [{"name": "scaffold", "local_steps": 2}], "participation": 2}
ROUNDS = {"algorithms": ["local_sgd"], "local_epochs": 1, "rounds": 2}


def launch(lab, **fields) -> subprocess.CompletedProcess:
    words = "-m bagua_jax.experiments launch -n 2 -- run".split()
    return subprocess.run(
        [sys.executable, *words, lab.config(**fields), "--no-figures"],
        capture_output=True,
        text=True,
        cwd=Path(__file__).parents[2],
    )


@pytest.mark.release
def test_processes_with_different_data_are_refused(lab):
    done = launch(lab, task=f"{__name__}:shifted", seed=1)
    said = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == 1 and "data differ between processes" in said


@pytest.mark.release
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    ("field", "method", "changes"),
    [
        ("resume_from", GOSSIP, {"workers": 2}),
        pytest.param("start_from", GOSSIP, {}, marks=pytest.mark.release),
        pytest.param("resume_from", SAMPLED, {}, marks=pytest.mark.release),
        pytest.param("start_from", ROUNDS, {}, marks=pytest.mark.release),
    ],
)
def test_two_processes_go_on_like_one(lab, field, method, changes):
    optimizer = {"name": "sgd", "learning_rate": "cosine(0.1, end=0.05)"}
    fields = method | {"task": f"{__name__}:shifted", "optimizer": optimizer}
    status, _, complaint = lab.run(output="first", **fields)
    assert status == 0, complaint
    fields |= changes | {field: str(lab.folder("*", "first"))}
    assert lab.run(output="one", **fields)[0] == 0
    done = launch(lab, output=str(lab.root / "two"), **fields)
    assert done.returncode == 0, done.stdout + done.stderr
    one, two = (
        [x["train/loss"] for x in lab.lines("*", k)[1:]] for k in ("one", "two")
    )
    np.testing.assert_allclose(two, one, rtol=1e-4)
