"""A run scores its method's model, and pays only for the exchanges that it had."""

import sys

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from bagua_jax import experiments, theory
from bagua_jax.algorithms import weights
from bagua_jax.entries import algorithm
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import from_model

RNG = np.random.default_rng(0)
X = RNG.normal(2, size=(96, 3)).astype(np.float32)
Y = X @ np.float32([1, -2, 3])
SGD = {"name": "sgd", "learning_rate": 0.02}
DILOCO = "diloco(local_steps=4)"


def train(lab, name, steps, task="quadratic", **fields):
    config = {"workers": 4, "batch_size": 4, "optimizer": SGD, "eval_every": 1}
    config |= {"algorithms": [name], "steps": steps} | fields
    (run,) = experiments.run(config, task=task, output=lab.root)
    return run


def scores(run):
    name = next(k for k in run.summary if k.startswith("eval/"))
    return [record[name] for record in run.metrics]


def pulling(name, copy, is_shared=True, **declared):
    """Make a user's method whose rounds end halfway between a copy and the mean."""

    def method(*, axis_name, local_steps=4):
        def init(x):
            return {copy: weights.worker_copy(x, axis_name)}

        def step(x, state, plan, client):
            def talk(x, old):
                new = optax.tree.scale(0.5, optax.tree.add(old, client.mean(x)))
                return new, new if is_shared else x

            x, new = client.at_end(talk, x, state[copy])
            return x, {copy: new}

        return weights.transform(
            name, init, step, axis_name, local_steps=local_steps, model_copy=copy
        )

    method.__name__ = name
    return algorithm("weight", "local steps", **declared)(method)


OUTER = [
    DILOCO,
    "diloco(local_steps=4, compressor=blockwise(4))",
    *(f"{x}(local_steps=4)" for x in "eager_diloco edit noloco sparse_loco".split()),
    *(f"{x}(local_steps=4)" for x in "fedavgm scaffold slowmo".split()),
    "fedadam(local_steps=4, outer_learning_rate=0.03)",
    "fedprox(local_steps=4, proximal=0.1)",
    "streaming_diloco(local_steps=4, fragments=1)",
]


@pytest.mark.release
@pytest.mark.parametrize("name", OUTER)
def test_the_score_changes_only_at_exchanges(lab, name):
    run = train(lab, name, 11)
    changes = np.flatnonzero(np.diff(scores(run))) + 1
    assert changes.tolist() == [4, 8]
    assert run.summary["rounds"] == totals.at_end(run, "rounds") >= 2
    paid = experiments.frame([run])["bytes"].to_numpy()
    assert (np.flatnonzero(np.diff(paid)) + 1).tolist() == [4, 8]


@pytest.mark.filterwarnings("ignore:.*has no effect in a run of 3 steps")
def test_diloco_scores_the_outer_model_of_its_equations(lab):
    problem = theory.quadratic(4, [[0.5], [1.0], [1.0], [2.0]], zeta=1.0, sigma=0.0)
    run = train(lab, DILOCO, 11, problem, batch_size="full")
    theta = np.asarray(train(lab, DILOCO, 3, problem, batch_size="full").model())
    velocity = 0
    for _ in range(2):
        x = np.tile(theta, (4, 1))
        for _ in range(4):
            x = x - 0.02 * problem.curvature * (x - problem.target)
        move = theta - x.mean(0)
        velocity = 0.9 * velocity + move
        theta = theta - 0.7 * (move + 0.9 * velocity)
    np.testing.assert_allclose(run.model(), theta, rtol=1e-5)
    distance = np.linalg.norm(theta - problem.optimum)
    assert run.summary["eval/distance_to_optimum"] == pytest.approx(distance, rel=1e-5)


@pytest.mark.release_except("local_sgd*")
@pytest.mark.parametrize(
    "name",
    ["local_sgd(local_steps=4)", "decentralized", "zero_one_adam(learning_rate=0.01)"],
)
def test_other_methods_score_the_mean_of_their_workers(lab, name):
    run = train(lab, name, 7)
    _, arrays = checkpoint.newest(run.folder / "checkpoints")
    np.testing.assert_allclose(run.model(), arrays[".params"].mean(0), atol=1e-6)
    changes = np.diff(scores(run)) != 0
    waits = name.startswith("zero_one_adam")  # its first step only finds a variance
    assert changes.tolist() == [not waits, *[True] * 6]
    assert "outer_model" not in run.summary


@pytest.mark.release_except("theta")
@pytest.mark.parametrize(
    ("copy", "options", "is_outer"),
    [
        ("theta", {}, True),
        ("anchor", {"has_outer_model": False}, False),
        ("public", {"is_shared": False}, False),
    ],
    ids=["theta", "declared", "unequal"],
)
def test_a_users_copy_is_scored_if_it_is_an_outer_model(
    lab, monkeypatch, copy, options, is_outer
):
    method = pulling(f"pull_{copy}", copy, **options)
    monkeypatch.setattr(sys.modules[__name__], method.__name__, method, raising=False)
    run = train(lab, method, 7)
    assert (scores(run)[7] == scores(run)[4]) == is_outer


@pytest.mark.release_except("devices")
@pytest.mark.parametrize(
    "fields",
    [{"where": "devices"}, {"per_node": 2}, {"on_nan": "skip"}, {"workers": 1}]
    + [{"where": "devices", "background": True}, {"compute": "float64"}],
    ids=["devices", "nodes", "skip", "alone", "background", "float64"],
)
def test_every_place_scores_the_outer_model(lab, fields):
    run = train(lab, DILOCO, 6, **fields)
    _, arrays = checkpoint.newest(run.folder / "checkpoints")
    (anchor,) = (x for path, x in arrays.items() if path.endswith(".anchor"))
    np.testing.assert_allclose(run.model(), anchor[0], rtol=1e-6)
    assert scores(run)[6] == scores(run)[4] != scores(run)[3]


class Normed(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        x = nn.BatchNorm(not train, momentum=0.5)(nn.Dense(3)(x))
        return nn.Dense(1)(x)


def normed():
    return from_model(Normed(), X, Y, test=(X, Y))


@pytest.mark.release
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_batch_statistics_are_those_of_the_last_exchange(lab, where):
    run = train(lab, DILOCO, 7, normed(), where=where)
    assert scores(run)[7] == scores(run)[4] != scores(run)[3] == scores(run)[0]
    variables = {"params": run.model(), **run.model("state")}
    loss = jnp.mean((Normed().apply(variables, X, False).ravel() - Y) ** 2)
    assert loss == pytest.approx(run.summary["eval/loss"], rel=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("workers", [4, 2])
def test_a_run_with_batch_statistics_is_resumed(lab, workers):
    first = train(lab, DILOCO, 4, normed())
    fields = {"resume_from": str(first.folder), "workers": workers}
    second = train(lab, DILOCO, 5, normed(), **fields)
    assert scores(second)[:4] == pytest.approx([scores(first)[-1]] * 4, rel=1e-5)
    assert scores(second)[5] == scores(second)[4] < scores(second)[3]


@pytest.mark.release
def test_the_table_says_that_the_last_steps_reached_no_exchange(lab):
    entries = [{"name": "diloco", "local_steps": 5}, "gradient_allreduce"]
    _, out, _ = lab.run(algorithms=entries, where="simulate", steps=12)
    assert (
        "diloco: the last 2 of 12 steps reached no exchange, so the score is that of "
        "the outer model of step 10."
    ) in out
    _, out, _ = lab.run(algorithms=entries, where="simulate", steps=10, output="whole")
    assert "no exchange" not in out


STREAMING = "streaming_diloco(local_steps=4, fragments=1, staleness=2)"


@pytest.mark.release
@pytest.mark.parametrize("name", [DILOCO, STREAMING, "eager_diloco(local_steps=4)"])
@pytest.mark.parametrize("sigma", [0.0, 1e-4])
def test_theory_predicts_the_model_that_is_scored(lab, name, sigma):
    problem = theory.quadratic(4, [[0.5], [1.0], [1.0], [2.0]], zeta=1.0, sigma=sigma)
    run = train(lab, name, 11, problem, batch_size=1 if sigma else "full")
    for key in "eval/gap", "consensus/distance_sq":
        measured = [record[key] for record in run.metrics]
        predicted = [record[key] for record in run.theory()]
        np.testing.assert_allclose(predicted, measured, rtol=5e-3, atol=1e-9)


@pytest.mark.release
def test_a_proved_bound_is_that_of_the_last_exchange(lab):
    pytest.importorskip("cvxpy")
    problem = theory.quadratic(4, [[0.5], [1.0], [1.0], [2.0]], zeta=1.0, sigma=0.0)
    run = train(lab, "scaffold(local_steps=2)", 7, problem, batch_size="full")
    bounds = [record["eval/distance_to_optimum"] for record in run.theory(proved=True)]
    assert (np.flatnonzero(np.diff(bounds)) + 1).tolist() == [2, 4, 6]
    assert all(np.array(bounds) >= [x["eval/distance_to_optimum"] for x in run.metrics])


def lagging(*, axis_name, local_steps=1):
    """Average in every step, which has a proof, and keep an outer model behind."""

    def init(x):
        return {"theta": weights.worker_copy(x, axis_name)}

    def step(x, state, plan, client):
        def talk(x, old):
            mean = client.mean(x)
            return mean, optax.tree.scale(0.5, optax.tree.add(old, mean))

        x, new = client.at_end(talk, x, state["theta"])
        return x, {"theta": new}

    return weights.transform(
        "lagging", init, step, axis_name, local_steps=local_steps, model_copy="theta"
    )


@pytest.mark.release
def test_a_bound_on_the_mean_is_refused_for_another_outer_model(lab):
    pytest.importorskip("cvxpy")
    problem = theory.quadratic(2, [[1.0], [2.0]], zeta=0.0, sigma=0.0)
    method = algorithm("weight", "local steps")(lagging)  # which registers it
    run = train(lab, method, 7, problem, batch_size="full", workers=2)
    with pytest.raises(ConfigError, match="of its outer model"):
        run.theory(proved=True)
