"""What a config makes of an algorithm's arguments: objects, schedules and formulas."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import compressors, primitives
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Entry
from bagua_jax.experiments import load, tasks
from bagua_jax.experiments._config import ConfigError, dump, parse_experiment
from bagua_jax.experiments._setup import building, catalog
from bagua_jax.experiments._train import batched
from bagua_jax.topologies import Topology

pytestmark = pytest.mark.quick

SIGN = compressors.sign()


def resolved(algorithm="gradient_allreduce", **fields):
    raw = {"experiment": "e", "task": "quadratic", "workers": 4, "sharding": "label"}
    return catalog.resolve(
        parse_experiment(raw | fields | {"algorithms": [algorithm]})
    )[0]


def built(run):
    return catalog.relaxation(run, "w", factory=dict)


@pytest.fixture
def own(monkeypatch):
    """Return a function that resolves a run of a factory."""

    def resolve(factory, **arguments):
        monkeypatch.setitem(catalog.ALGORITHMS, "m:m", Entry(factory, "gradient"))
        return resolved({"name": "m:m"} | arguments)

    return resolve


def test_compressors_and_topologies_are_built_under_any_name(own):
    def method(
        a: Compressor | None, b: "Compressor", down_compressor: Compressor,
        both: list[Compressor], push: str | Topology, pull: Topology, mode, note: str,
        last=SIGN, *, axis_name
    ):  # fmt: skip
        return optax.identity()

    texts = ["sign", "topk(0.5)", "identity", ["sign", "identity"], "ring"]
    texts += ["ring(self_weight=0.5)", "sign", "topk(0.5)"]
    given = dict(zip(inspect.signature(method).parameters, texts, strict=False))
    got = built(own(method, **given))
    codecs = [got[k] for k in ("a", "b", "down_compressor", "last")] + got["both"]
    names = [x.facts.name.split("(")[0] for x in codecs]
    assert names == ["sign", "topk", "identity", "sign", "sign", "identity"]
    assert got["push"].n == 4
    assert got["pull"].mixing_matrix(0)[0, 0] == 0.5
    assert (got["mode"], got["note"]) == ("sign", "topk(0.5)")


def test_a_bare_name_without_a_type_gets_a_cure_that_works(own):
    def method(down, *, axis_name):
        return optax.scale(len(down.facts.name))

    with pytest.raises(ConfigError, match="annotate it: `down: Compressor`"):
        own(method, down="sign")
    method.__annotations__["down"] = Compressor
    own(method, down="sign")


def test_an_unannotated_argument_is_text_and_an_error_names_the_annotation(own):
    def method(graph, codec, size, *, axis_name):
        return optax.identity()

    texts = {"graph": "ring", "codec": "float16", "size": "L"}
    got = built(own(method, **texts))
    assert {name: got[name] for name in texts} == texts

    def failing(down_compressor, rate, *, axis_name):
        return optax.stateless(lambda g, x: g * rate * len(down_compressor.facts.name))

    with pytest.raises(
        ConfigError, match="`down_compressor: Compressor`.*`rate: float`"
    ):
        own(failing, down_compressor="sign", rate="1/4")


def test_both_gradient_functions_pass_the_check_and_are_clipped(own):
    def method(*, axis_name):
        def update(grad, state, params, *, gradient_fn, full_gradient_fn):
            total = grad + gradient_fn(params) + full_gradient_fn(params)
            return primitives.c_fp_s(total, axis_name=axis_name), state

        return optax.GradientTransformationExtraArgs(lambda x: (), update)

    own(method)
    tx = catalog.clipped(method(axis_name="w"), 1.0)
    step = lambda x: tx.update(x, (), x, gradient_fn=abs, full_gradient_fn=abs)[0]  # noqa: E731
    assert jax.vmap(step, axis_name="w")(jnp.full((1, 1), 8.0)).item() == 3


@pytest.mark.release_except("diloco-8")
@pytest.mark.parametrize(
    ("name", "warmup"),
    [
        ("diloco", 0),
        ("diloco", 8),
        ("edit", 8),
        ("eager_diloco", 8),
        ("streaming_diloco", 8),
    ],
)
def test_an_outer_schedule_ends_with_the_last_round(name, warmup):
    algorithm = {"name": name, "local_steps": 4, "warmup_steps": warmup}
    algorithm |= {"fragments": 1} if name == "streaming_diloco" else {}
    run = resolved(algorithm | {"outer_optimizer": "sgd(linear(1.0))"}, steps=24)
    tx = catalog.relaxation(run, "w")

    def train(x):
        return jax.lax.fori_loop(
            0, 24, lambda t, s: tx.update(x * t, s, x)[1], tx.init(x)
        )

    state = jax.jit(jax.vmap(train, axis_name="w"))(jnp.ones((2, 3)))
    is_schedule = lambda x: isinstance(x, optax.ScaleByScheduleState)  # noqa: E731
    (taken,) = filter(is_schedule, jax.tree.leaves(state, is_schedule))
    rounds = int(taken.count[0])
    last = optax.EmptyState(), optax.ScaleByScheduleState(jnp.array(rounds - 1))
    step, _ = built(run)["outer_optimizer"].update(jnp.ones(()), last)
    assert -step == pytest.approx(1 / rounds, rel=1e-5)


def test_the_schedule_of_acco_spans_its_commits():
    run = resolved({"name": "acco", "learning_rate": "linear(1.0)"}, steps=20)
    assert built(run)["learning_rate"](9) == pytest.approx(0.1, rel=1e-5)


@pytest.mark.parametrize("name", ["quadratic", "logistic"])
def test_the_constants_are_eigenvalues_of_the_hessians(name):
    task, data = tasks.with_data(name, 0, 4)
    hessian = jax.jit(jax.hessian(task.loss))  # the logistic one is largest at 0
    parts = [{k: x[data.labels == i] for k, x in data.train.items()} for i in range(4)]
    each = np.array([hessian(task.init(None), part) for part in parts])
    low, *_, high = np.linalg.eigvalsh(each.mean(0))
    mu = low if name == "quadratic" else 0.05
    for formula, due in {
        "1/L": 1 / high,
        "2/(L + mu)": 2 / (high + mu),
        "sqrt(mu)/L_max^2": mu**0.5 / np.linalg.eigvalsh(each).max() ** 2,
    }.items():
        run = resolved(task=name, optimizer=f"sgd({formula})")
        assert catalog.learning_rate(run) == pytest.approx(due, rel=1e-5)
        assert f"learning_rate: {formula}" in dump(run)


def test_formulas_stand_in_schedules_and_in_numeric_arguments():
    high = catalog.learning_rate(resolved(optimizer="sgd(L)"))
    algorithm = {"name": "diloco", "local_steps": "ceil(10*L)", "outer_momentum": "L/2"}
    own = built(resolved(algorithm))
    algorithm["outer_optimizer"] = "sgd(cosine(1e-7/L))"
    del algorithm["outer_momentum"]
    rate = {"name": "linear", "peak": "1/L"}
    run = resolved(algorithm, optimizer={"learning_rate": rate})
    got, one = built(run), jnp.ones(())
    assert (got["local_steps"], own["outer_momentum"]) == (np.ceil(10 * high), high / 2)
    for tx, due in ((got["outer_optimizer"], 1e-7), (catalog.optimizer(run), 1)):
        assert -tx.update(one, tx.init(one))[0] * high / due == pytest.approx(1)
    assert building.evaluate(run)[1].keys() == {"ceil(10*L)", "1e-7/L", "1/L"}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"optimizer": "sgd(1/L)", "task": "digits"}, "needs L, and the task 'digits'"),
        ({"optimizer": "sgd(1/l)"}, "'l' is not allowed"),
        ({"optimizer": "sgd(1/(2L))"}, "not an expression"),
        ({"optimizer": "sgd(1/(L - L))"}, "not a finite number; L is 0."),
        ({"optimizer": "sgd(9^9^9^9)"}, "not a finite number"),
        ({"optimizer": "sgd(mu - L)"}, "must be positive"),
        ({"algorithm": "local_sgd(local_steps=L/mu)"}, r"Write ceil\(L/mu\)"),
    ],
)
def test_a_wrong_formula_is_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        resolved(**fields)


@pytest.mark.release
def test_a_grid_of_formulas_is_one_program_with_a_rate_for_each_seed(lab, monkeypatch):
    sizes, build = [], batched.build

    def counted(runs, *args, **kwargs):
        program = build(runs, *args, **kwargs)
        sizes.append(len(runs))
        return program

    monkeypatch.setattr(batched, "build", counted)
    fields = {"where": "simulate", "batch_size": "full", "optimizer": "sgd", "steps": 2}
    path = lab.config(output=str(lab.root / "runs"), **fields)
    grid = "seed=0,1", "optimizer.learning_rate=1/L_max,2/(L + mu),0.5"
    assert lab.main("sweep", path, "--grid", *grid)[0] == 0
    assert sizes == [6]
    for run in load(lab.root / "runs"):
        data = tasks.quadratic().data(run.settings["seed"], 4)
        h, steepest = data.test["curvature"], data.train["curvature"].max()
        rates = {
            "1/L_max": 1 / steepest,
            "2/(L + mu)": 2 / (h.max() + h.min()),
            0.5: 0.5,
        }
        rate = rates[run.settings["optimizer.learning_rate"]]
        due = np.linalg.norm((1 - rate * h) ** 2 * data.test["optimum"])
        assert run.summary["eval/distance_to_optimum"] == pytest.approx(due, rel=1e-4)
