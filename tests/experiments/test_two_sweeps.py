"""A sweep whose runs another command is training waits, and then reports all."""

import contextlib
from types import SimpleNamespace

import pytest

from bagua_jax.experiments._cli.sweeps import sweep_runs
from bagua_jax.experiments._store import folders

LINE = "--grid", "seed=0..2", "--where", "simulate", "--steps", "4"


@pytest.mark.release_except("leaves")
@pytest.mark.parametrize("other", ["finishes", "leaves"])
def test_a_sweep_waits_for_the_runs_of_another_command(lab, monkeypatch, other):
    config = lab.config(output=str(lab.root / "runs"))
    train_runs = sweep_runs.train_runs
    held = contextlib.ExitStack()
    taken = []

    def with_another_command(runs, console):
        taken.append(runs[1])
        held.enter_context(folders.locked(runs[1].folder))
        return train_runs(runs, console)

    def end_the_other(*_):
        assert len([*lab.root.glob("runs/*/*/summary.json")]) == 2
        held.close()
        if other == "finishes":
            sweep_runs._train_single(taken[0])

    monkeypatch.setattr(sweep_runs, "train_runs", with_another_command)
    monkeypatch.setattr(sweep_runs, "time", SimpleNamespace(sleep=end_the_other))
    with held:
        status, out, err = lab.main("sweep", config, *LINE)
    assert status == 0 and "failed" not in out + err
    assert "waiting for another command, which has 1 of the runs" in out
    assert "3 of 3" in out
    log = (taken[0].folder / "log.txt").read_text()
    assert log.count("starts:") == 1 and "failed" not in log
