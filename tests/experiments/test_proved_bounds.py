"""A run stays below its proved bound, or is refused with the reason."""

import itertools
import re
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import compressors, experiments, primitives, theory
from bagua_jax.algorithms import ef21, gradients, weights
from bagua_jax.compressors import Compressor
from bagua_jax.entries import algorithm
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments.runs import _as_trained, _proved
from bagua_jax.theory._bounds import proof

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*leaves out 1 of", "ignore:.*no effect on the own optimizer"
)

NUMBERS = itertools.count()
DISTANCE = "eval/distance_to_optimum"
GD = "gradient_allreduce"
EF21 = {"name": "ef21", "compressor": "topk(0.25)"}
DIANA = {"name": "diana", "compressor": "randk(0.25, mask=private)"}
UNSCALED = "randk(0.5, scaled=false)"
LIBSVM = {"task": "libsvm(l2=0.05)", "workers": 4}


def loss(x, batch):
    curvature, target = batch
    return (curvature * (x[None] - target) ** 2).sum(-1).mean() / 2


def hard(spread, optimum=0.0, mu=0.1):
    """Return losses whose curvatures are all mu or 1, with gradients of this size."""
    rng = np.random.default_rng(0)
    curvature = rng.choice([mu, 1.0], (4, 1, 8))
    curvature[..., :2] = mu, 1
    slopes = spread * rng.normal(size=(4, 1, 8))
    target = optimum - (slopes - slopes.mean(0)) / curvature
    return theory.from_loss(loss, optimum + np.eye(8)[:2].sum(0), (curvature, target))


UNEQUAL = hard(spread=100, optimum=30)


@pytest.fixture
def train(tmp_path):
    def run(entry=GD, rate=0.1, own=None, **fields):
        if own:  # a fixture takes it out of the registry
            entry = {"name": algorithm(own[0])(own[1]), **own[2]}
        defaults = {
            "experiment": f"e{next(NUMBERS)}",
            "task": UNEQUAL,
            "batch_size": "full",
            "compute": "float64",
            "steps": 40,
            "eval_every": 1,
            "eval_workers": False,
            "optimizer": {"learning_rate": rate},
            "algorithms": entry if isinstance(entry, list) else [entry],
        }
        if "rounds" in fields:
            del defaults["steps"]
        runs = experiments.run({"output": tmp_path}, figures=False, **defaults | fields)
        return runs if runs[1:] else runs[0]

    return run


def column(records, key):
    return np.array([x[key] for x in records if key in x])


def proved(*runs):
    with _as_trained.command():
        return _proved.of(runs)


def shares(*runs):
    """Return each metric's mean as a share of its whole bound."""
    found = proved(*runs)
    assert not found.rounding
    return {
        key: np.mean([column(run.metrics, key) for run in runs], 0)
        / column(found.records, key)
        for key in [*found.records[0]][1:]
    }


@pytest.mark.release
def test_gradient_descent_attains_its_bound_on_the_worst_quadratic(train):
    data = np.broadcast_to([0.1, 1.0], (2, 1, 2)), np.zeros((2, 1, 2))
    run = train(rate="1/L_max", task=theory.from_loss(loss, np.array([3.0, 0]), data))
    records = run.theory(proved=True)
    assert [*records[0]] == ["step", "eval/gap", DISTANCE]
    textbook = 3**2 / 2 * 0.9 ** (2 * column(records, "step"))
    ratios = column(records, "eval/gap") / textbook
    assert 1 <= ratios.min() and ratios.max() < 1.2
    assert 0.9 < shares(run)[DISTANCE].min()


# --- methods, also custom ones ---


def two_ways(up: Compressor, down: Compressor, *, axis_name, keys="fresh"):
    def init(params):
        zeros = jnp.zeros_like(params)
        return jnp.int32(0), weights.worker_copy(zeros, axis_name), zeros

    def step(g, state, params, plan):
        count, own, common = state
        key = jax.random.fold_in(jax.random.key(0), 0 if keys == "fixed" else count)
        own += up.decompress(up.compress(key, g - own, ())[0], g)
        key = key if keys == "reused" else jax.random.fold_in(key, 1)
        change = jax.lax.pmean(own, axis_name) - common
        common += primitives.from_server(change, down, axis_name=axis_name, key=key)
        return common, (count + 1, own, common)

    return gradients.transform("two_ways", init, step, axis_name)


def two_ways_with(compressor, **options):
    return "gradient", two_ways, {"up": compressor, "down": compressor, **options}


def with_default(codec=compressors.topk(0.5), *, axis_name):  # noqa: B008
    return ef21(codec, axis_name=axis_name)


def hard_coded(*, axis_name):
    return with_default(axis_name=axis_name)


def by_size(*, axis_name):
    def step(g, state, params, plan, client):
        client.record(norm=jnp.linalg.norm(g))
        size = jnp.asarray(client.size, float)
        return jax.lax.psum(size * g, axis_name) / jax.lax.psum(size, axis_name), state

    return gradients.transform("by_size", lambda x: (), step, axis_name)


def forgetful(*, axis_name):
    def step(x, count, plan):
        return (count != 1) * weights.average(x, plan, axis_name), count + 1

    return weights.transform("forgetful", lambda x: jnp.int32(0), step, axis_name)


def boastful():
    real = compressors.topk(0.1)
    return real._replace(facts=real.facts._replace(name="boast", delta=lambda d: 0.99))


SCAFFNEW = {"name": "scaffnew", "local_steps": 5}
WILD_START = "optax:linear_schedule(init_value=5.0, end_value=0.5, transition_steps=6)"
SEEDS = {"sweep": {"seed": range(8)}}
# The settings, and a share of the distance's bound that the run reaches.
COVERED = {
    "ef21": ({"entry": EF21, "rate": 0.12}, 0.01),
    "buckets": ({"entry": EF21 | {"bucket_bytes": 16}}, 0.005),
    "diana": ({"entry": DIANA, "rate": 0.4, **SEEDS}, 0.3),
    "coins": ({"entry": SCAFFNEW | {"probability": 0.5}, "rate": 1.0, **SEEDS}, 0.05),
    "warm-up": ({"entry": SCAFFNEW | {"warmup_steps": 7}, "rate": 1.0}, 0.1),
    "long period": ({"entry": SCAFFNEW | {"local_steps": 32}, "rate": 1.0}, 0.05),
    "rounds": ({"entry": SCAFFNEW | {"name": "scaffold"}, "rounds": 4}, 0.05),
    "schedule": ({"rate": WILD_START}, 0.8),
    "momentum": ({"optimizer": {"learning_rate": 0.5, "momentum": 0.5}}, 0.3),
    "delay": ({"entry": {"name": "delayed_gradients", "staleness": 3}}, 0.5),
    "gossip": ({"entry": "exact_diffusion", "rate": 1.0}, 0.05),
    "one worker": (
        {"entry": {"name": "ef_sgd", "compressor": "topk(0.5)", "workers": 1}},
        0.1,
    ),
    "two ways": ({"own": two_ways_with("topk(0.5)"), "rate": 0.05}, 0.001),
    "random contraction": ({"own": two_ways_with(UNSCALED), "rate": 0.05}, 0.001),
    "default": ({"own": ("gradient", with_default, {})}, 0.005),
    "client": ({"own": ("gradient", by_size, {})}, 0.99),
    "forgets": ({"own": ("weight", forgetful, {})}, 0.9),
    "quadratic": ({"task": "quadratic", "workers": 2, "batch_size": 64}, 0.99),
    "logistic": ({"task": "logistic", "workers": 2, "where": "devices"}, 0.99),
    "left out": ({"task": "breast_cancer", "workers": 4}, 0.99),
}


@pytest.mark.release
@pytest.mark.parametrize("name", COVERED)
def test_a_run_stays_below_its_bound(name, train):
    settings, reached = COVERED[name]
    runs = train(**settings)
    found = shares(*runs if "sweep" in settings else [runs])
    assert len(found) == 2 and max(x.max() for x in found.values()) <= 1
    assert found[DISTANCE].max() > reached


@pytest.mark.release_except("quadratic")
@pytest.mark.parametrize("task", ["quadratic", "libsvm(l2=0.3, loss=squares)"])
def test_with_unequal_shards_the_run_and_its_bound_reach_the_optimum(task, train):
    fields = {"task": task, "workers": 3, "sharding": "dirichlet_classes(0.5)"}
    run = train(rate="1/L_max", steps=600, eval_every=20, **fields)
    records = proved(run).records
    key = [*records[0]][1]
    bound, measured = column(records, key), column(run.metrics, key)
    assert (measured[: len(bound)] <= bound).all() and bound[-1] < 1e-6 * bound[0]


@pytest.mark.release
def test_a_worker_is_measured_by_its_own_rows(train):
    run = train(task="libsvm(l2=0.01, loss=squares)", workers=4, sharding="label")
    rows = [x["rows"] * np.sqrt(x["weights"])[:, None] for x in run.clients()]
    values = np.array([np.linalg.eigvalsh(x.T @ x / len(x)) + 0.01 for x in rows])
    (problems,) = proved(run).problems
    assert problems.smoothness == pytest.approx(values.max(), 1e-5)
    assert problems.strong_convexity == pytest.approx(values.min(), 1e-5)


# --- refusals ---


def with_other_evaluate():
    task = tasks.load("quadratic")
    return task._replace(evaluate=lambda x, test: {"excess_loss": 1 + x.sum() ** 2})


def smooth(x, batch):
    return jnp.sqrt(1 + loss(x, batch))


ONE_FLAT = np.array([[[1.0, 0.0]], [[1.0, 1.0]]]), np.ones((2, 1, 2))
REFUSED = {
    "minibatches.*batch_size: full": {"batch_size": 1},
    "shared mask.*mask=private": {
        "entry": DIANA | {"compressor": "randk(0.25, mask=shared)"}
    },
    "not rest.*losses differ. Use one": {"entry": "local_sgd(local_steps=2)"},
    "worker 0 is not strongly": {"task": theory.from_loss(loss, np.ones(2), ONE_FLAT)},
    "is not strongly convex.*l2": {"task": "libsvm(l2=0)", "workers": 2},
    "not convex": {"task": "libsvm(nonconvex=0.1)", "workers": 2},
    "as the loss is not quadratic": {
        "task": theory.from_loss(smooth, np.ones(2), ONE_FLAT)
    },
    "no L_max and mu. Use libsvm": {"task": "digits", "workers": 2, "steps": 1},
    "another evaluate": {"task": with_other_evaluate, "workers": 2},
    "weight decay": {"optimizer": {"learning_rate": 0.1, "weight_decay": 1e-4}},
    "not linear.*must be sgd": {"optimizer": {"name": "adam", "learning_rate": 0.1}},
    "schedule-free": {
        "optimizer": {"name": optax.contrib.schedule_free_sgd, "learning_rate": 0.1}
    },
    "do not repeat.*constant learning rate": {"rate": "cosine(0.1)", "steps": 200},
    "its schedule has no proof. Use": {"rate": "cosine(0.1)"},
    "clip_before": {"clip_before": 1.0},
    "participation": {"participation": 2},
    "no scale": {"entry": EF21 | {"compressor": "cast(float16)"}, "compute": "float32"},
    "neither omega nor": {
        "entry": {"name": "ef_sgd", "compressor": "threshold(0.1, 0.5)", "unsafe": True}
    },
    "keeps a state": {"entry": {"name": "ef_sgd", "compressor": "round_robin(0.5)"}},
    "Make c an argument": {"own": ("gradient", hard_coded, {})},
    "same random key": {"own": two_ways_with(UNSCALED, keys="fixed")},
    "new key for each": {"own": two_ways_with(UNSCALED, keys="reused")},
    "not rest at the optimum when": LIBSVM
    | {"own": ("gradient", by_size, {}), "sharding": "dirichlet_classes(1.0)"},
    "an assumption is false.*check_compressor": {
        "entry": EF21 | {"compressor": f"{__name__}:boastful"},
        "rate": 0.8,
    },
    "limit is 128": {"entry": SCAFFNEW | {"local_steps": 200}, "steps": 200},
}


@pytest.mark.release
@pytest.mark.parametrize("reason", REFUSED)
def test_a_refusal_has_its_reason(reason, train):
    run = train(**REFUSED[reason])
    with pytest.raises(ConfigError, match=f"has no proved bound: .*{reason}") as raised:
        run.theory(proved=True)
    assert not re.search("omega=|delta=|params=|shared_optimum", str(raised.value))


@pytest.mark.release
@pytest.mark.parametrize("field", ["start_from", "resume_from"])
def test_a_run_that_continues_another_is_refused(field, train):
    run = train(**{field: str(train().folder)})
    with pytest.raises(ConfigError, match=f"does not cover {field}"):
        run.theory(proved=True)


@pytest.mark.release
@pytest.mark.parametrize("name", ["ef21", "gradient_tracking"])
def test_the_learning_rate_that_a_refusal_names_has_a_proof(name, train):
    def run(rate):
        entry = EF21 if name == "ef21" else {"name": name, "learning_rate": rate}
        return train(entry, rate, steps=5)

    with pytest.raises(ConfigError, match=r"2\.5/L_max is too large") as raised:
        run(2.5).theory(proved=True)
    (named,) = re.findall(r"Use learning_rate: (\S+),", str(raised.value))
    assert float(named.removesuffix("/L_max")) >= 0.1
    assert shares(run(named))[DISTANCE].max() <= 1


@pytest.mark.release
def test_seeds_with_equal_constants_share_their_proof(train, monkeypatch):
    runs = train(DIANA, steps=2, sweep={"seed": range(3)})
    calls = []
    prove = proof.prove
    monkeypatch.setattr(proof, "prove", lambda *x: calls.append(x) or prove(*x))
    assert proved(*runs).records[0] == pytest.approx(proved(runs[0]).records[0])
    assert len(calls) == 2


# --- the figure ---


def legend_of(figure):
    return [x.get_text() for x in figure.legends[0].texts]


@pytest.mark.release
def test_compare_draws_a_bound_where_there_is_no_prediction(train, capsys, monkeypatch):
    fields = {"task": "quadratic", "workers": 2, "compute": "float32"}
    entry = EF21 | {"compressor": "topk(0.75)"}
    runs = train([GD, entry], 0.5, steps=300, eval_every=20, **fields)
    with pytest.raises(ConfigError, match="has no theory: .*not linear"):
        runs[1].theory()
    capsys.readouterr()
    figure = experiments.compare(runs, panel="steps", theory=True).figure
    assert legend_of(figure) == [GD, "ef21", "theory", "proved bound"]
    said = capsys.readouterr().out
    assert said.count("Assumptions:") == said.count("(delta = 0.75)") == 1
    assert "stays above" not in said
    assert re.search("float32 stops ef21 at .*, where the bound ends", said)
    lines = figure.axes[0].get_lines()
    named = {x.get_label(): x for x in lines}
    run, entry = named["ef21"], named["proved bound"]
    (bound,) = (x for x in lines if x.is_dashed() and x.get_color() == run.get_color())
    assert bound.get_linewidth() == entry.get_linewidth()
    assert bound.get_linewidth() != named["theory"].get_linewidth()
    due = column(runs[1].theory(proved=True), DISTANCE)
    np.testing.assert_array_equal(bound.get_ydata(), due)
    measured = run.get_ydata()
    assert len(due) < len(measured) and (due > measured[: len(due)]).all()
    np.testing.assert_allclose(np.diff(np.log(due[:4]), 2), 0, atol=1e-3)

    monkeypatch.setitem(sys.modules, "cvxpy", None)
    with pytest.warns(UserWarning, match=r"^ef21 has no proved bound: .*\[proofs\]"):
        figure = experiments.compare(runs, panel="steps", theory=True).figure
    assert legend_of(figure) == [GD, "ef21 (no theory)", "theory"]


@pytest.mark.release
def test_compare_states_a_bound_and_whether_it_falls_below_the_start(train, capsys):
    run = train(EF21, 0.02, steps=20, task="quadratic", workers=2)
    capsys.readouterr()
    options = {"panel": "steps", "theory": True, "metric": "excess_loss"}
    experiments.compare(run, **options)
    said = " ".join(capsys.readouterr().out.split())
    ((constant, decay),) = re.findall(r"excess_loss <= (\S+) \* \(1 - (\S+)\)\^t", said)
    stated = float(constant) * (1 - float(decay)) ** np.arange(21)
    bound = column(run.theory(proved=True), "eval/excess_loss")
    assert (bound <= stated).all() and (stated < 1.02 * bound).all()
    start = run.metrics[0]["eval/excess_loss"]
    assert bound[-1] > start and f"stays above the run's start, {start:.3g}," in said


@pytest.mark.release
def test_compare_gives_one_reason_for_all_runs_without_a_bound(train):
    runs = train([GD, EF21], steps=2, batch_size=4, task="logistic", workers=2)
    with pytest.warns(UserWarning, match="no proved bound") as caught:
        experiments.compare(runs, panel="steps", theory=True)
    assert [str(x.message) for x in caught] == [
        f"{GD} and ef21 have no proved bound: it trains on minibatches, and a proof "
        "needs exact gradients. Use batch_size: full."
    ]


@pytest.mark.release
def test_the_config_of_the_manual_has_four_bounds(tmp_path):
    runs = experiments.run("proved", output=tmp_path, figures=False)
    figure = experiments.compare(runs, panel="steps", theory=True).figure
    assert legend_of(figure) == ["GD", "DIANA", "EF21", "Scaffnew", "proved bound"]
    assert all(shares(run)["eval/gap"].max() < 1 for run in runs)
    with pytest.warns(UserWarning, match="of gradient_norm_sq. Choose gap as the"):
        experiments.compare(runs[:1], metric="gradient_norm_sq", theory=True)


@pytest.mark.release
def test_rounding_ends_a_random_bound_as_soon_as_the_run_has_stopped(train):
    options = {"task": "quadratic", "sharding": "label", "workers": 4, "steps": 400}
    entry = {"name": "diana", "compressor": "qsgd(4)"}
    run = train(entry, "0.2/L_max", compute="float32", eval_every=10, **options)
    found, key = proved(run), "eval/excess_loss"
    assert found.rounding[key] < 1e-11
    bound, measured = column(found.records, key), column(run.metrics, key)
    assert len(bound) < len(measured) and bound[-1] < 1e-9
    assert (np.diff(bound) < 0).all()
