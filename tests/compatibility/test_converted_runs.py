"""Stopped runs go on to their numbers, although their states are converted."""

from pathlib import Path

import pytest
from compatibility import converted_runs, stored_runs

from bagua_jax import experiments
from bagua_jax.experiments import cli

RELEASE = Path(__file__).parent / "7a456a10"


@pytest.mark.release_except("relay_sgd", "gradient_tracking")
@pytest.mark.parametrize("name", converted_runs.ALGORITHMS)
def test_a_stopped_run_continues_to_its_numbers(name, tmp_path, monkeypatch):
    runs = stored_runs.unpack(RELEASE, tmp_path, converted_runs.ARCHIVE)
    monkeypatch.chdir(tmp_path)
    (folder,) = runs.glob(f"converted/{name}*")
    then = stored_runs.numbers(experiments.load(folder)[0])
    (folder / "summary.json").unlink()

    assert cli.main(["run", str(folder / "config.yaml")]) == 0

    log = (folder / "log.txt").read_text()
    assert f"continues after step {converted_runs.STOP}" in log
    now = stored_runs.numbers(experiments.load(folder)[0])
    assert {key: now.get(key) for key in then} == pytest.approx(
        then, rel=1e-4, abs=1e-6
    )
