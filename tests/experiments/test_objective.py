"""The gap of a run is that of its own objective, as NumPy computes it by client."""

import json

import numpy as np
import pytest
from scipy.special import expit

from bagua_jax import experiments
from bagua_jax.experiments._config import AlgorithmConfig, Run
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments.tasks import _libsvm_rows

pytestmark = pytest.mark.filterwarnings("ignore:.*leaves out")

UNEQUAL = {"sharding": "dirichlet_classes(0.5)"}
CUSTOM = {"sharding": f"{__name__}:overlapping"}
LIBSVM = "libsvm(l2=0.5)"
SQUARES = "libsvm(l2=0.5, loss=squares)"
CASES = {  # the task, its l2, further fields, and whether clients count by size
    "equal": (LIBSVM, 0.5, UNEQUAL, False),
    "size": (LIBSVM, 0.5, UNEQUAL | {"weighting": "size"}, True),
    "epochs": (LIBSVM, 0.5, UNEQUAL | {"local_epochs": 1}, True),
    "equal epochs": (
        SQUARES,
        0.5,
        UNEQUAL | {"local_epochs": 1, "weighting": "equal"},
        False,
    ),
    "sparse": (LIBSVM, 0.5, UNEQUAL, False),
    "custom by size": ("logistic", 0.05, CUSTOM | {"weighting": "size"}, True),
    "logistic": ("logistic", 0.05, UNEQUAL, False),
    "quadratic": ("quadratic", 0, UNEQUAL, False),
    "left over": ("breast_cancer", 1 / 569, {}, False),
}


def overlapping(data, workers, seed):
    """Leave out some samples, and give others to several clients."""
    return [np.arange(20 * k, 50 * (k + 1)) for k in range(workers)]


def of_client(x, own):
    """Return the loss of a client's samples, its gradient and its Hessian."""
    if "curvature" in own:
        h, miss = own["curvature"], x - own["target"]
        return (h * miss**2).sum(1).mean() / 2, (h * miss).mean(0), np.diag(h.mean(0))
    rows = np.asarray(own["rows"])
    shares = own.get("weights", np.ones(len(rows))) / len(rows)
    z = rows @ x
    terms = np.logaddexp(0, -z), -expit(-z), expit(z) * expit(-z)
    if "targets" in own:
        terms = (z - own["targets"]) ** 2 / 2, z - own["targets"], np.ones(len(z))
    value, slope, curvature = (shares * each for each in terms)
    return value.sum(), slope @ rows, rows.T @ (curvature[:, None] * rows)


@pytest.mark.release
@pytest.mark.parametrize("name", CASES)
def test_the_metrics_are_those_of_the_weighted_clients(name, tmp_path, monkeypatch):
    task, l2, fields, is_by_size = CASES[name]
    if name == "sparse":
        monkeypatch.setattr(
            _libsvm_rows, "stored", lambda x: _libsvm_rows.Padded(x, 36)
        )
    method = {"name": "local_sgd", "local_steps": 1}
    (run,) = experiments.run(
        {"experiment": "a", "output": tmp_path, "task": task, "workers": 4},
        algorithms=["local_sgd" if "local_epochs" in fields else method],
        optimizer={"learning_rate": 0.05},
        batch_size="full",
        compute="float64",
        rounds=12,
        figures=False,
        **fields,
    )
    clients = run.clients()
    sizes = np.array([len(next(iter(own.values()))) for own in clients])
    shares = sizes / sizes.sum() if is_by_size else np.full(4, 1 / 4)

    def objective(x):
        each = zip(*(of_client(x, own) for own in clients), strict=True)
        value, slope, hessian = (np.tensordot(shares, part, 1) for part in each)
        return value + l2 / 2 * x @ x, slope + l2 * x, hessian + l2 * np.eye(len(x))

    final = np.asarray(run.model())
    best, descended = np.zeros((2, len(final)))
    for _ in range(25):
        _, slope, hessian = objective(best)
        best = best - np.linalg.solve(hessian, slope)
    for _ in range(12):
        descended = descended - 0.05 * objective(descended)[1]
    np.testing.assert_allclose(final, descended, atol=1e-7)  # it is the run's objective

    gap = objective(final)[0] - objective(best)[0]
    expected = {"excess_loss": gap, "distance_to_optimum": np.linalg.norm(final - best)}
    if task.startswith("libsvm"):
        expected = {"gap": gap, "gradient_norm_sq": np.sum(objective(final)[1] ** 2)}
    found = {metric: run.summary[f"eval/{metric}"] for metric in expected}
    assert found == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize(
    ("task", "fields", "is_named"),
    [
        ("libsvm(l2=1)", UNEQUAL, True),
        ("libsvm", UNEQUAL | {"weighting": "size"}, False),
        ("libsvm", UNEQUAL | {"local_epochs": 1, "rounds": 2}, False),
        (
            "libsvm",
            UNEQUAL | {"local_epochs": 1, "rounds": 2, "weighting": "equal"},
            True,
        ),
        ("libsvm", UNEQUAL | {"workers": 1}, False),
        ("libsvm", {"sharding": "dirichlet(0.5)"}, False),
        ("libsvm", {"sharding": "shards(2)"}, True),
        ("logistic", {"sharding": "shards(2)"}, False),
        ("quadratic", {"sharding": "shards(3)"}, True),
        ("quadratic", {"sharding": "a:b", "weighting": "size"}, True),
        ("breast_cancer", {}, True),
        ("adult", {"workers": 2}, False),
        ("digits", UNEQUAL, False),
    ],
)
def test_earlier_runs_with_the_gap_of_all_samples_are_named(
    tmp_path, task, fields, is_named
):
    run = Run(experiment="a", task=task, algorithm=AlgorithmConfig("fedavg"), **fields)
    for minor, count in (16, is_named), (17, 0):
        folder = tmp_path / str(minor)
        folder.mkdir()
        facts = {"versions": {"bagua-jax": f"0.{minor}.0"}}
        (folder / "environment.json").write_text(json.dumps(facts))
        said = decisions.faults(run.stored_in(folder, run.key))
        assert ["optimum of all samples" in x for x in said] == [True] * count
