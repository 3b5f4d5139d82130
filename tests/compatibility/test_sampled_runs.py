"""Runs that sampled clients since 0.6.0 open, and continue."""

import shutil
import sys
import warnings
from pathlib import Path

import jax
import numpy as np
import pytest
from compatibility import sampled_runs, stored_runs
from compatibility.sampled_runs import RUNS, RUNS_SINCE_0_7, STEPS, STOPS
from releases import FORMATS, LAST_RELEASE

from bagua_jax import experiments
from bagua_jax.experiments import cli

pytestmark = pytest.mark.filterwarnings("ignore:.*began runs with:UserWarning")

RELEASE = Path(__file__).parent / "3b3712de"
OTHER_TRAINING = ("local_adam", "scaffold_cosine")
"""0.6.0 shared Adam's counter between clients, and kept old rates in the controls."""
OTHER_EVALUATION = (*OTHER_TRAINING, "batch_norm", "batch_norm_gradients")
"""It also evaluated with the batch statistics of absent clients."""

SINCE_0_7 = [*FORMATS][[*FORMATS].index("b9aecef4") :]


@pytest.fixture
def run(request, tmp_path, capsys, devices, monkeypatch):
    """Unpack the runs; give a function that runs a config and returns the output."""
    del devices
    release = RELEASE.with_name(getattr(request, "param", RELEASE.name))
    stored_runs.unpack(release, tmp_path, sampled_runs.ARCHIVE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def run(name: str, *flags: str, status: int = 0) -> str:
        with jax.numpy_rank_promotion("allow"):  # as outside of tests
            found = cli.main(["run", f"{name}.yaml", "--no-figures", *flags])
        said = " ".join(" ".join(capsys.readouterr()).split())
        assert found == status and "Traceback" not in said, said
        return said

    yield run
    sys.modules.pop("sampled_tasks", None)


def curves(name: str) -> tuple[list[float], list[float]]:
    """Return the training and test losses of the only run of an experiment."""
    (found,) = experiments.load(Path("runs", name))
    train, test = (
        [x[key] for x in found.metrics if key in x]
        for key in ("train/loss", "eval/loss")
    )
    return train, test


def interrupt(name: str, stop: int) -> None:
    (summary,) = Path("runs", name).glob("*/summary.json")
    summary.unlink()
    for later in (x for x in (*STOPS.values(), STEPS) if x > stop):
        shutil.rmtree(summary.parent / "checkpoints" / str(later))


# Runs of 0.11 have a recorded program, which differs in later versions.
@pytest.mark.filterwarnings("ignore:.* is kept although .* another version:UserWarning")
@pytest.mark.release_except(f"batch_norm_gradients-{LAST_RELEASE}")
@pytest.mark.parametrize("run", SINCE_0_7, indirect=True)
@pytest.mark.parametrize("name", RUNS | RUNS_SINCE_0_7)
def test_an_interrupted_run_of_0_7_continues(run, name):
    train_then, test_then = curves(name)
    interrupt(name, stop := STOPS["inside_a_round"])
    unit = "round" if name.startswith("epochs") else "step"
    assert f"continues after {unit} {stop}" in run(name, "--reuse")
    train, test = curves(name)
    np.testing.assert_allclose(train + test, train_then + test_then, rtol=1e-4)


@pytest.mark.release
def test_finished_runs_are_not_repeated(run):
    for name in RUNS:
        then = curves(name)
        assert "finished before" in run(name, "--reuse")
        assert curves(name) == then


@pytest.mark.release_except("scaffold_cosine-inside_a_round")
@pytest.mark.parametrize("stop", STOPS.values(), ids=STOPS)
@pytest.mark.parametrize("name", RUNS)
def test_an_interrupted_run_continues(run, name, stop):
    train_then, test_then = curves(name)
    interrupt(name, stop)
    assert f"continues after step {stop}" in run(name, "--reuse")
    train, test = curves(name)
    assert train[:stop] == train_then[:stop]
    # The first loss depends only on the stored models, so no correction changes it.
    assert train[stop] == pytest.approx(train_then[stop], rel=1e-4)
    if name not in OTHER_TRAINING:
        np.testing.assert_allclose(train, train_then, rtol=1e-4)
    if name in OTHER_EVALUATION:  # only the steps before the stop have the old fault
        run(name, "--overwrite")
        assert test[-1] == pytest.approx(curves(name)[1][-1], rel=0.01)
    else:
        np.testing.assert_allclose(test, test_then, rtol=1e-4)


@pytest.mark.release_except("batch_norm")
@pytest.mark.parametrize("name", ["scaffold", "batch_norm"])
def test_a_new_run_starts_from_a_stored_one(run, name):
    (parent,) = experiments.load(Path("runs", name))
    flags = "--experiment", "child", "--steps", "6", "--resume-from", str(parent.folder)
    assert f"starts from step {STEPS}" in run(name, *flags)
    assert curves("child")[1][-1] < curves(name)[1][0]


@pytest.mark.release_except("batch_norm_gradients")
@pytest.mark.parametrize("name", OTHER_EVALUATION)
def test_runs_that_this_version_corrects_are_refused_until_they_are_repeated(run, name):
    warnings.simplefilter("default", UserWarning)
    then = curves(name)
    for _ in range(2):
        assert "version 0.6.0 began runs with" in run(name, status=1)
    assert "version 0.6.0 began runs with" in run(name, "--reuse")
    run(name, "--overwrite")
    assert curves(f"{name}/replaced") == then
    assert "began runs with" not in run(name)
