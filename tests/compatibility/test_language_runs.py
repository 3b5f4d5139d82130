"""Runs of ``language`` with the decoder of 0.18.0 open, and stopped ones go on."""

from pathlib import Path

import jax
import pytest
from compatibility import language_runs, stored_runs

from bagua_jax import experiments
from bagua_jax.experiments import cli

pytestmark = pytest.mark.filterwarnings("ignore:.*began runs with:UserWarning")


@pytest.fixture
def run(tmp_path, capsys, monkeypatch):
    release = Path(__file__).with_name("1a6b6c84")
    stored_runs.unpack(release, tmp_path, language_runs.ARCHIVE)
    monkeypatch.chdir(tmp_path)

    def run(name, *flags):
        status = cli.main(["run", f"{name}.yaml", "--no-figures", *flags])
        return status, " ".join(" ".join(capsys.readouterr()).split())

    return run


def stored(name):
    (found,) = experiments.load(Path("runs", name))
    return found


@pytest.mark.release_except("whole_rounds")
@pytest.mark.parametrize("name", ["exact", "narrow", "whole_rounds"])
def test_a_stopped_run_goes_on_to_its_old_result(run, name):
    then = stored(name)
    loss, folder = then.summary["eval/loss"], then.folder
    language_runs.interrupt(folder)
    status, said = run(name)
    if name == "narrow":  # its result is corrected, so the user decides
        assert status != 0 and "whatever compute said" in said, said
        status, said = run(name, "--reuse")
    assert status == 0 and f"continues after step {language_runs.STOP}" in said, said
    tolerance = 2e-3 if name == "narrow" else 1e-5
    assert stored(name).summary["eval/loss"] == pytest.approx(loss, rel=tolerance)


def test_a_finished_run_is_kept_and_gives_its_model(run):
    status, said = run("whole_rounds")
    assert status == 0 and "finished before" in said, said
    assert sum(x.size for x in jax.tree.leaves(stored("whole_rounds").model())) > 2000


def test_a_run_that_ended_inside_a_round_is_recognized(run):
    status, said = run("inside_a_round")
    assert status != 0 and "not by its outer model" in said, said
