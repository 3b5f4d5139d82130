"""Test the studies whose runs start from a common checkpoint.

The tests cover the trials, the check that runs with too few rounds are not ranked, and
the published pages.
"""

import dataclasses
import shutil
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import load
from experiments import frontier, late_gradients, loss_table
from experiments.trials import OutOfTime, Trials, climb

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]
FINDINGS = ROOT / "experiments" / "findings"


@pytest.mark.release
@pytest.mark.parametrize(
    "task",
    ["digits", "tests.experiments.test_outer_model:normed"],
    ids=["digits", "batch_norm"],
)
def test_a_trial_gives_the_same_losses_as_the_run_command(lab, task):
    small = {"task": task, "where": "simulate"}
    small["algorithms"] = [{"name": "diloco", "local_steps": 3}]
    rate = {"name": "adam", "learning_rate": "cosine(0.01)"}
    own = config.load(
        lab.config(output=str(lab.root / "runs"), optimizer=rate, **small)
    )
    file = lab.root / "results.json"
    trial = Trials(own, 6, file, minutes=60).trial(own, 2.0)
    rate["learning_rate"] = "cosine(0.02)"
    flags = "--start-from", str(lab.folder("start"))
    assert lab.run(*flags, output="plain", optimizer=rate, **small)[0] == 0
    (run,) = load(lab.root / "plain")
    curve = {r["step"]: r["eval/loss"] for r in run.metrics if "eval/loss" in r}
    assert (trial.rate, trial.steps) == (0.02, [*curve])
    assert trial.losses == pytest.approx([*curve.values()], abs=1e-3)

    assert Trials(own, 6, file, minutes=0).trial(own, 2.0) == trial
    for start, steps, factor in (6, 12, 1.0), (7, 12, 2.0), (6, 13, 2.0):
        other = dataclasses.replace(own, steps=steps)
        with pytest.raises(OutOfTime):
            Trials(other, start, file, minutes=0).trial(other, factor)


def test_the_search_stays_within_its_budget_and_its_grid():
    assert len(climb(lambda p: -p[0], (0, 0), 7)) == 7
    assert len(climb(lambda p: abs(p[0]) + abs(p[1]), (0, 0), 7)) == 5
    assert max(climb(lambda p: -p[0], (0,), 7, lambda p: p[0] < 3)) == (2,)


def test_extrapolated_parameters_lead_by_a_multiple_of_the_last_update():
    def updates(ahead):
        tx = late_gradients.extrapolated(0.1, ahead=ahead)
        state = tx.init(jnp.zeros(()))
        for gradient in 0.0, 1.0, -3.0, 2.0:
            update, state = tx.update(jnp.float32(gradient), state)
            yield float(update)

    plain = np.array([*updates(0)])
    assert np.cumsum([*updates(3)]) == pytest.approx(plain.cumsum() + 3 * plain, 1e-4)


@pytest.fixture(scope="module")
def published():
    own = config.load("loss_table")
    trials = Trials(own, own.steps // 3, FINDINGS / "side_by_side.json", minutes=0)
    return loss_table.measure(trials), trials


@pytest.mark.release
@pytest.mark.parametrize(("label", "needed"), [("diloco", 100), ("sparse_loco", 128)])
def test_the_page_does_not_rank_runs_with_too_few_rounds(published, label, needed):
    rows, trials = published

    def ranking(steps):
        row = rows[label]._replace(
            run=dataclasses.replace(rows[label].run, steps=steps)
        )
        return frontier._page(rows | {label: row}, trials, "").partition("## Tuning")[0]

    assert ranking(30 * needed).count(f"| `{label}` |") == 2
    short = ranking(30 * needed - 1)
    assert f"| `{label}` |" not in short
    assert f"`{label}` is not ranked: it had {needed - 1} outer rounds" in short
    assert ("DiLoCo with" in short) == (label != "diloco")


@pytest.mark.release
@pytest.mark.parametrize(
    ("study", "name"), [(frontier, "side_by_side"), (late_gradients, "late_gradients")]
)
def test_each_page_is_reproduced_from_its_stored_results(
    study, name, tmp_path, devices
):
    flags = ["--out", str(tmp_path), "--minutes", "0"]
    assert study.main(flags) == 3
    (tmp_path / "findings").mkdir()
    shutil.copy(FINDINGS / f"{name}.json", tmp_path / "findings")
    assert study.main(flags) == 0
    page = (tmp_path / "findings" / f"{name}.md").read_text()
    assert page == (FINDINGS / f"{name}.md").read_text()
    assert [*(tmp_path / "figures").glob("*.png")]
