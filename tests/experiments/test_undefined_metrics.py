"""A metric such as a precision of 0/0 is no divergence."""

import json

import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import experiments
from bagua_jax.experiments._step import evaluation
from bagua_jax.experiments.config.messages import Diverged
from bagua_jax.experiments.tasks import Data, Task


def rare():
    """The parameter grows by the learning rate, and positives appear above 1."""

    def evaluate(params, test):
        positives = jnp.floor(params[0])
        return {"precision": positives / (2 * positives), "odds": 1 / positives}

    return Task(
        "rare",
        lambda key: jnp.zeros(1),
        lambda params, batch: 9 - params[0] * batch.mean(),
        lambda seed, workers: Data(np.ones(64), np.zeros(64, int), None),
        evaluate,
    )


CONFIG = {"experiment": "e", "task": rare, "workers": 2, "steps": 4, "eval_every": 1}


@pytest.mark.release
def test_a_run_goes_on_and_its_table_says_undefined(lab, capsys):
    lab.draws = True
    late = {"name": "decentralized", "optimizer": "sgd(0.4)"}
    with pytest.warns(UserWarning, match="eval/(precision|odds) is undefined"):
        never, later = experiments.run(
            CONFIG, algorithms=["gradient_allreduce", late], output=lab.root
        )
    assert "gradient_allreduce undefined" in " ".join(capsys.readouterr().out.split())
    assert never.summary["eval/precision"] is None and not never.summary["diverged"]
    column = experiments.frame([later])["eval/precision"]
    np.testing.assert_array_equal(column, [np.nan] * 3 + [0.5] * 2)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.* is undefined")
@pytest.mark.parametrize("rate", [0.4, pytest.param(0.2, marks=pytest.mark.release)])
def test_a_sweep_ranks_the_settings_that_end_with_a_value(rate, lab, capsys):
    grid = {"optimizer.learning_rate": [0.1, rate], "seed": [0, 1]}
    experiments.run(
        CONFIG, algorithms="gradient_allreduce", sweep=grid, output=lab.root
    )
    assert "0.1 undefined" in " ".join(capsys.readouterr().out.split())
    folder = lab.root / "e-sweep"
    rows = json.loads((folder / "sweep.json").read_text())["settings"]
    assert [(x["best"], x["diverged"]) for x in rows] == [(False, 0), (rate > 0.25, 0)]
    status, out, _ = lab.main("compare", str(folder))
    assert status == 0 and "undefined" in out


@pytest.mark.parametrize(
    ("params", "metrics"),
    [(np.nan, {"f1": np.nan}), (1.0, {"loss": np.nan}), (1.0, {"distance": np.inf})],
)
def test_a_broken_model_or_loss_and_an_overflow_are_divergence(params, metrics):
    measured = evaluation.measure(
        lambda *_: metrics, params, None, None, stacked=False, is_rising=True
    )
    with pytest.raises(Diverged):
        evaluation.require_finite(measured)


@pytest.mark.quick
@pytest.mark.parametrize(("loss", "others"), [(0.9, {}), (44, {"loss": 40.0})])
def test_a_rising_loss_alone_does_not_make_0_over_0_an_overflow(loss, others):
    metrics = {"precision": np.nan} | others
    measured = evaluation.measure(
        lambda *_: metrics, 1.0, None, None, stacked=False, is_rising=True, loss=loss
    )
    assert evaluation.require_finite(measured)["eval/precision"] is None


@pytest.mark.release
def test_a_run_that_blew_up_has_diverged_under_any_name_of_its_metric(lab):
    task = rare()._replace(
        loss=lambda params, batch: (params[0] - batch.mean()) ** 2,
        evaluate=lambda params, test: {"val_loss": jnp.log(2 - abs(params[0]))},
    )
    grid = {"optimizer.learning_rate": [0.1, 2.0]}
    runs = experiments.run(
        CONFIG,
        task=task,
        algorithms="gradient_allreduce",
        eval_every=4,
        sweep=grid,
        output=lab.root,
    )
    assert [run.summary["diverged"] for run in runs] == [False, True]
    stable = experiments.frame(run for run in runs if not run.summary["diverged"])
    assert stable.equals(experiments.frame(runs[:1])) and len(stable) == 5
