"""One problem and one method go through ``experiments.run`` and ``compare``."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from pytest import approx

from bagua_jax import experiments, theory
from bagua_jax._internal.patches.numpy_constants import enable_x64
from bagua_jax.algorithms import ef21, local_sgd
from bagua_jax.compressors import topk
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments.tasks import _from_loss, _libsvm

RNG = np.random.default_rng(0)
A = RNG.normal(size=(4, 6, 2))
Y = A.sum(2) + RNG.normal(size=(4, 6)) + np.arange(4)[:, None]
BEST = np.linalg.lstsq(A.reshape(-1, 2), Y.ravel())[0]
SGD = "gradient_allreduce"


def squares(x, batch):
    return ((batch[0] @ x - batch[1]) ** 2).mean() / 2


def train(lab, problem, algorithms=(SGD,), **fields):
    config = {"steps": 6, "output": lab.root}
    return experiments.run(config, task=problem, algorithms=algorithms, **fields)


def fedavg_by_hand(rates, period):
    x = np.ones((4, 2))
    for t, rate in enumerate(rates, 1):
        x = x - rate * np.einsum("nma,nm->na", A, (A @ x[..., None])[..., 0] - Y) / 6
        x = x if t % period else 0 * x + x.mean(0)
    return x.mean(0)


FIELDS = {
    "plain": {},
    "devices": {"where": "devices"},
    "float64": {"compute": "float64", "sweep": {"seed": [0, 1]}},
    "server": {"weighting": "size"},
}


@pytest.mark.release
@pytest.mark.parametrize("name", FIELDS)
def test_a_run_has_the_problems_rows_start_and_loss(lab, name):
    def loss(p, batch):
        return weight * squares(jnp.stack([p["a"], p["b"]]), batch)

    weight = 1
    problem = theory.from_loss(loss, {"a": 1.0, "b": 1.0}, (A, Y))
    weight = 5
    ours = {
        "name": partial(local_sgd, local_steps=3, axis_name="data"),
        "label": "FedAvg",
    }
    run, *_ = train(lab, problem, [ours], **FIELDS[name])
    x = fedavg_by_hand([0.1] * 6, 3)
    gap = squares(x, (A, Y)) - squares(BEST, (A, Y))
    found = run.summary["eval/gap"], run.summary["eval/distance_to_optimum"]
    rounding = 1e-11 if name == "float64" else 1e-4
    assert found == approx((gap, np.linalg.norm(x - BEST)), rounding)
    assert [run.model()[k] for k in "ab"] == approx(x, rounding)


@pytest.mark.release
def test_a_run_draws_with_replacement_and_reaches_the_floor(lab):
    problem = theory.from_loss(lambda x, y: ((x - y) ** 2).mean() / 2, 0.0, Y, 3)
    fields = {"steps": 4000, "eval_every": 5, "optimizer": {"learning_rate": 0.3}}
    for run in train(lab, problem, sweep={"batch_size": [3, 8]}, **fields):
        floor = 0.3 / (2 - 0.3) * Y.var(1).mean() / (4 * run.settings["batch_size"])
        distances = experiments.frame([run])["eval/distance_to_optimum"][50:]
        assert (distances**2).mean() == approx(floor, 0.15)


@pytest.mark.release
def test_a_schedule_is_a_learning_rate(lab):
    problem = theory.from_loss(squares, np.ones(2), (A, Y))
    for schedule in (
        optax.linear_schedule(0.5, 0, 6),
        optax.linear_schedule(0.2, 0, 6),
        lambda steps: 0.3 / (1 + steps),
    ):
        (run,) = train(lab, problem, optimizer={"learning_rate": schedule})
        due = fedavg_by_hand([float(schedule(t)) for t in range(6)], 1)
        assert np.asarray(run.model()) == approx(due, 1e-5)


@pytest.mark.release
def test_only_another_problem_is_trained_again(lab):
    def summary(weight=1.0, start=1.0, labels=Y):
        def loss(x, batch):
            return weight * squares(x, batch)

        problem = theory.from_loss(loss, np.full(2, start), (A, labels), 2)
        return train(lab, problem)[0].summary

    first = summary()
    assert summary() == first  # with its measured time
    others = summary(weight=2.0), summary(start=0.0), summary(labels=-Y)
    assert len({x["eval/gap"] for x in (first, *others)}) == 4


def test_what_contradicts_the_problem_is_said(lab):
    def loss(x, batch):
        return weight * squares(x, batch)

    weight = 1
    problem = theory.from_loss(loss, np.ones(2), (A, Y), 2)
    for fields in {"workers": 2}, {"sharding": "iid"}:
        with pytest.raises(ConfigError, match="Write workers: 4, sharding: natural"):
            train(lab, problem, **fields)
    with pytest.raises(ConfigError, match="is 5 in the config, but 2"):
        experiments.run({"task": problem, "batch_size": 5, "output": lab.root})
    weight = 2
    with pytest.raises(Exception, match="loss has changed"):
        train(lab, problem, batch_size=3)


def test_without_an_optimum_the_loss_is_recorded(lab):
    problem = theory.from_loss(squares, np.ones(2), (A * [1, 0], Y))
    with pytest.warns(UserWarning, match="no gap, because the optimum is not unique"):
        (run,) = train(lab, problem)
    due = squares(np.asarray(run.model()), (A * [1, 0], Y))
    assert run.summary["eval/loss"] == approx(due)


def table(kind):
    rng = np.random.default_rng(1)
    rows = rng.normal(size=(40, {"wide": 60, "large": 5000}.get(kind, 6)))
    labels = np.sign(rows[:, 0] if kind == "separable" else rng.normal(size=40))
    if kind in ("dependent", "unscaled"):
        rows[:, 1] = 0
        rows[:, 2] = rows[:, 3] + rows[:, 4]
    if kind == "unscaled":
        rows *= [1e-5, 1, 1, 1e-3, 1, 1e-7]
    if kind == "large":
        rows[1:] *= rng.random(rows[1:].shape) < 0.02
    return rows / rows.shape[1] ** 0.5, labels


PENALTIES = {"ridge": (0.01, 0.0), "none": (0.0, 0.0), "nonconvex": (0.0, 0.1)}


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:task. .*no gap")
@pytest.mark.parametrize("penalty", PENALTIES)
@pytest.mark.parametrize("name", ["logistic", "squares"])
@pytest.mark.parametrize(
    "kind", ["plain", "dependent", "unscaled", "separable", "wide", "large"]
)
def test_a_loss_has_every_metric_that_it_has_in_libsvm(tmp_path, kind, name, penalty):
    rows, labels = table(kind)
    l2, nonconvex = PENALTIES[penalty]
    path = tmp_path / "rows.txt"
    cells = (" ".join(f"{k}:{x}" for k, x in enumerate(row, 1) if x) for row in rows)
    path.write_text("".join(map("{} {}\n".format, labels, cells)))

    def loss(x, batch):
        logistic = jnp.logaddexp(0, -batch[1] * (batch[0] @ x)).mean()
        fit = squares(x, batch) if name == "squares" else logistic
        return fit + l2 / 2 * x @ x + nonconvex * jnp.sum(x**2 / (1 + x**2))

    data = rows.reshape(4, 10, -1), labels.reshape(4, 10)
    ours = _from_loss.task_of(theory.from_loss(loss, 0 * rows[0], data))
    theirs = _libsvm.libsvm(str(path), l2, nonconvex, loss=name)
    with enable_x64():
        found, due = (
            jax.tree.map(float, jax.jit(task.evaluate)(rows[0], task.data(0, 4).test))
            for task in (ours, theirs)
        )
    assert len(due) == (1 if nonconvex else 2)
    assert {key: found.get(key) for key in due} == approx(due, rel=1e-9)


def test_the_search_for_the_least_loss_ends_at_its_limit_of_products(monkeypatch):
    monkeypatch.setattr("bagua_jax.theory._losses.infimum._ALL_PRODUCTS", 0)
    task = _from_loss.task_of(theory.from_loss(squares, np.ones(2), (A * [1, 0], Y)))
    with pytest.warns(UserWarning, match="record no distance and no gap"):
        task.data(0, 4)


@pytest.mark.release_except("saddle")
@pytest.mark.parametrize("name", ["saddle", "kink", "unbounded"])
def test_without_a_least_loss_there_is_no_gap(name):
    losses = {
        "saddle": lambda x, batch: squares(x[:2] * x[2:], batch),
        "kink": lambda x, batch: abs(batch[0] @ x[:2] - batch[1]).mean(),
        "unbounded": lambda x, batch: squares(x[:2], batch) + x[2],
    }
    task = _from_loss.task_of(theory.from_loss(losses[name], np.zeros(4), (A, Y)))
    with pytest.warns(UserWarning, match="record no distance and no gap"):
        data = task.data(0, 4)
    assert {*jax.eval_shape(task.evaluate, np.ones(4), data.test)} == {
        "loss",
        "gradient_norm_sq",
    }


def test_a_run_from_before_the_further_metrics_is_kept(lab, monkeypatch):
    problem = theory.from_loss(squares, np.ones(2), (A, Y))
    older = _from_loss.as_digested(_from_loss.task_of(problem))
    with monkeypatch.context() as patch:
        patch.setattr(_from_loss, "task_of", lambda _: older)
        (stored,) = train(lab, problem)
    assert "eval/gradient_norm_sq" not in stored.summary
    assert train(lab, problem)[0].summary == stored.summary


@pytest.mark.release
def test_compare_takes_only_these_runs_and_returns_the_best(lab, capsys):
    problem = theory.from_loss(squares, np.ones(2), (A, Y))
    rates = np.logspace(-2, -1, 4)
    grid = {"optimizer.learning_rate": rates}
    runs = train(lab, problem, [partial(ef21, topk(0.5)), SGD], sweep=grid)
    some = [x for x in runs if x.settings["optimizer.learning_rate"] < 0.09]
    table, figure = lab.root / "t.tex", lab.root / "f.pdf"
    lab.draws = True
    capsys.readouterr()
    options = {"panel": "uplink", "legend": {SGD: "GD"}, "ylim": np.array([1e-3, 9])}
    best = experiments.compare(
        some * 2, best=True, table=table, figure=figure, **options
    )
    assert best == [runs[2], runs[6]]
    assert "rate 0.0464159" in table.read_text() and figure.stat().st_size
    assert f"written: {table}" in capsys.readouterr().out
    assert len(experiments.compare(lab.root, panel="steps")) == 8
    for options, message in [
        ({"untill": 1}, "did you mean 'until'"),
        ({"table": "t.doc"}, "compare: table: must end"),
        ({"panel": "predicted"}, "needs network="),
        ({"ylim": 1}, "two numbers"),
        ({"against": "bites"}, "did you mean 'bytes'"),
    ]:
        with pytest.raises(ConfigError, match=message):
            experiments.compare(runs, **options)
    with pytest.raises(ConfigError, match="list of finished runs"):
        experiments.compare([runs])


@pytest.mark.release
def test_compare_keeps_the_runs_from_before_and_after_an_edit(lab):
    problem = theory.from_loss(squares, np.ones(2), (A, Y))
    runs = []
    for rate in (0.1, 0.01):
        optimizer = {"name": "sgd", "learning_rate": optax.constant_schedule(rate)}
        runs += train(lab, problem, optimizer=optimizer)
    table = lab.root / "t.csv"
    assert experiments.compare(runs, panel="steps", table=table) == runs
    with pytest.warns(UserWarning, match="compute= has no effect without network="):
        experiments.compare(runs, panel="steps", compute=1)
    assert f"{SGD} (2)" in table.read_text("utf-8")


# --- problems of theory.quadratic ---


@pytest.mark.release_except("plain")
@pytest.mark.parametrize("name", FIELDS)
def test_a_quadratic_trains_as_it_is_predicted(lab, name):
    problem = theory.quadratic(4, RNG.uniform(0.5, 1, (4, 3)), targets=A[:, :3, 0] + 1)
    ours = ["local_sgd(local_steps=1)" if name == "server" else SGD]
    run = train(lab, problem, ours, optimizer="sgd(1/L_max)", **FIELDS[name])[0]
    x = np.zeros(3)
    for _ in range(6):
        x = x - problem.gradient(x).mean(0) / problem.smoothness
    np.testing.assert_allclose(run.model(), x, atol=1e-6)
    assert run.summary["eval/loss"] == approx(problem.loss(x), rel=1e-5)
    assert run.metrics[0]["eval/gap"] == approx(problem.gap(np.zeros(3)), rel=1e-5)
    if name == "plain":
        assert run.theory()[1]["eval/gap"] == approx(
            run.metrics[1]["eval/gap"], rel=1e-3
        )


@pytest.mark.release
@pytest.mark.parametrize("batch_size", [1, 4])
def test_a_quadratic_has_the_predicted_noise(lab, batch_size):
    sigma = np.array([0.1, 0.2, 0.3, 0.4])
    problem = theory.quadratic(4, np.ones(200), zeta=1.0, sigma=sigma)
    fields = {"batch_size": batch_size} if batch_size > 1 else {}
    (run,) = train(
        lab, problem, optimizer="sgd(0.5)", steps=200, eval_every=2, **fields
    )
    expected = theory.predict(SGD, problem, learning_rate=0.5).gap / batch_size
    gaps = [x["eval/gap"] for x in run.metrics[10:] if "eval/gap" in x]
    assert np.mean(gaps) == approx(expected, rel=0.1)
    assert run.theory()[-1]["eval/gap"] == approx(expected, rel=1e-3)


@pytest.mark.release
def test_the_full_batch_of_a_quadratic_has_no_noise_and_a_proof(lab):
    problem = theory.quadratic(2, [1.0, 0.5], targets=[[1, 2], [3, 4]], sigma=1.0)
    (run,) = train(lab, problem, optimizer="sgd(0.5)", batch_size="full")
    gap = run.summary["eval/gap"]
    assert gap == approx(
        problem.gap(problem.optimum * (1 - np.array([0.5, 0.75]) ** 6)), rel=1e-4
    )
    assert gap <= run.theory(proved=True)[-1]["eval/gap"] < 10 * gap
