"""An aggregator covers all that a run averages, and tolerates a faulty client."""

import flax.linen as nn
import jax
import numpy as np
import pytest

from bagua_jax import aggregators, experiments
from bagua_jax.experiments import ConfigError
from bagua_jax.experiments._config import AlgorithmConfig, ExperimentConfig
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import statistics
from bagua_jax.experiments._train.asynchronous.setting import Setting, require_suitable
from bagua_jax.experiments.tasks import from_model

SITES = 5


class Net(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        norm = nn.BatchNorm(use_running_average=not train, momentum=0.5)
        return nn.Dense(2)(norm(x))


def with_a_faulty_site():
    """Make a task whose healthy features have the mean 3 and the variance 1."""
    x = np.random.default_rng(0).normal(3, 1, (500, 2)).astype("float32")
    y = (x[:, 0] > 3).astype(int)
    site = np.arange(len(x)) % SITES
    x[site == 0] *= 1000
    return from_model(Net(), x, y, clients=site)


def fedavg(aggregator: str, **more):
    return {"name": "fedavg", "local_steps": 4, "aggregator": aggregator} | more


ALL = {"participation": 1.0}
GRADIENTS = {"name": "compressed_mean", "compressor": "identity"}
RUNS = {
    "no server": (fedavg("median"), {}),
    "inside a round": (fedavg("trimmed_mean(0.2)"), {"rounds": None, "steps": 42}),
    "server": (fedavg("trimmed_mean(0.2)"), ALL),
    "sampled": (fedavg("median"), {"participation": 3}),
    "clipped": (fedavg("centered_clip(0.5)"), ALL),
    "norms": (fedavg("median_norm_clip", name="fedprox", proximal=0.01), ALL),
    "personal": (fedavg("median", personal="Dense_0/bias"), ALL),
    "epochs": ({"name": "fedavg", "aggregator": "median"}, {"local_epochs": 1}),
    "diloco": (fedavg("median", name="diloco"), {}),
    "gradients": (GRADIENTS | {"aggregator": "median"}, {"rounds": 40}),
}


@pytest.mark.release_except("server")
@pytest.mark.parametrize("case", RUNS)
def test_one_faulty_site_does_not_move_the_statistics(case, lab):
    entry, fields = RUNS[case]
    config = {"experiment": "e", "workers": SITES, "sharding": "natural", "rounds": 10}
    config |= {"weighting": "equal", "output": lab.root, "algorithms": [entry]} | fields
    config = {name: x for name, x in config.items() if x is not None}
    task = with_a_faulty_site()
    (run,) = experiments.run(config, task=task, figures=False)
    state = run.model("state", client=1)
    np.testing.assert_allclose(jax.tree.leaves(state), [[3, 3], [1, 1]], atol=0.7)
    data = task.data(0, SITES)
    is_own = data.clients.of_test == 1
    test = jax.tree.map(lambda x: x[is_own], data.test)
    accuracy = task.metrics(run.model(client=1), test, state)["accuracy"]
    assert run.clients("accuracy")[1] == pytest.approx(accuracy)
    assert accuracy > 0.75


def test_the_server_applies_the_aggregator_itself():
    rows = np.random.default_rng(0).normal(5, 1, (5, 2, 3)).astype("float32")
    found = statistics.combined(aggregators.trimmed_mean(0.2), rows)
    np.testing.assert_allclose(found, np.sort(rows, 0)[1:-1].mean(0), rtol=1e-6)


@pytest.mark.parametrize(
    ("aggregator", "fields"),
    [
        ("trimmed_mean(0.1)", {"workers": 5}),
        ("trimmed_mean(0.1)", {"workers": 20, "participation": 5}),
        ("trimmed_mean", {"workers": 20, "participation": 2}),
        ("median", {"workers": 20, "participation": 0.1}),
        ("centered_clip(1)", {"workers": 20, "participation": 1}),
    ],
)
def test_a_setting_that_tolerates_nobody_is_refused(aggregator, fields, lab):
    config = {"experiment": "e", "task": "quadratic", "output": lab.root} | fields
    with pytest.raises(ConfigError, match="tolerates no faulty"):
        experiments.run(config, algorithms=[fedavg(aggregator)])


def test_a_quorum_of_islands_must_outvote_one_worker():
    robust = AlgorithmConfig(
        "diloco", arguments={"aggregator": "median", "local_steps": 4}
    )
    config = ExperimentConfig("e", "quadratic", algorithms=(robust,), workers=4)
    (run,) = catalog.resolve(config)
    islands = Setting("islands", (), quorum=3)
    require_suitable(run, islands)
    with pytest.raises(ConfigError, match="--quorum: median of 2 tolerates no faulty"):
        require_suitable(run, islands._replace(quorum=2))


def test_a_mean_on_purpose_is_accepted(lab):
    assert lab.run("--check", algorithms=[fedavg("trimmed_mean(0)")])[0] == 0


@pytest.mark.release
def test_start_from_takes_the_statistics_that_were_scored(lab):
    config = {"experiment": "e", "workers": SITES, "sharding": "natural", "rounds": 3}
    config |= {"output": lab.root, "algorithms": [fedavg("median")]}
    options = {"task": with_a_faulty_site(), "figures": False}
    (first,) = experiments.run(config, **options)
    (second,) = experiments.run(config, start_from=str(first.folder), **options)
    assert second.metrics[0]["eval/loss"] == pytest.approx(first.summary["eval/loss"])
