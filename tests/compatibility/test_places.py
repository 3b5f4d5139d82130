"""Runs of a release continue in every place where they can be written."""

from pathlib import Path

import pytest
from compatibility import places, stored_runs
from releases import FORMATS

from bagua_jax import experiments
from bagua_jax.algorithms import moments
from bagua_jax.experiments import cli

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*began runs with:UserWarning"),
]

HERE = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in HERE.glob(f"*/{places.ARCHIVE}"))


@pytest.mark.release_except("b9aecef4-devices")
@pytest.mark.parametrize("place", places.COMMANDS)
@pytest.mark.parametrize("release", RELEASES)
def test_a_run_continues_to_its_numbers(release, place, tmp_path, monkeypatch, devices):
    folder = stored_runs.unpack(HERE / release, tmp_path, places.ARCHIVE) / place
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(HERE.parents[1]))
    then = {run.folder: stored_runs.numbers(run) for run in experiments.load(folder)}
    assert len(then) == 2
    for run in then:
        (run / "summary.json").unlink()

    # Until 0.17, one_bit_adam had no correction of the bias after the warm-up.
    is_biased = FORMATS[release] < 8
    if is_biased:
        monkeypatch.setattr(moments, "unbiased", lambda moment, decay, step: moment)
    is_launched = "launch" in places.COMMANDS[place]
    assert cli.main([*places.COMMANDS[place], "--experiment", place, "--reuse"]) == 0

    now = {run.folder: stored_runs.numbers(run) for run in experiments.load(folder)}
    assert now.keys() == then.keys()
    for run, expected in then.items():
        assert f"continues after step {places.STOP}" in (run / "log.txt").read_text()
        # Other processes correct it, and so does the revision of the variance.
        (finished,) = experiments.load(run)
        is_revised = finished.settings.get("algorithm.revise_variance", True)
        if is_biased and "one_bit_adam" in run.name and (is_launched or is_revised):
            first = places.STOP + 1  # the loss of the restored model
            expected = {key: x for key, x in expected.items() if key[0] <= first}
        found = {key: now[run].get(key) for key in expected}
        assert found == pytest.approx(expected, rel=1e-4, abs=1e-6)
