"""Test ``theory.simulate``, and that all of ``theory`` reads a method alike."""

import subprocess
import sys
from functools import partial

import jax
import numpy as np
import optax
import pytest
from pytest import approx

from bagua_jax import algorithms, compressors, entries, testing, theory
from bagua_jax.experiments.studies import measure

PLAIN = theory.quadratic(2, [1.0])


@pytest.fixture
def mine(monkeypatch):
    monkeypatch.setitem(entries.REGISTRY, f"{__name__}:mine", None)

    @entries.algorithm("gradient")
    def mine(scale=1.0, *, axis_name):
        return optax.stateless(lambda g, _: scale * jax.lax.pmean(g, axis_name))

    return mine


def path(method, **given):
    return theory.simulate(method, PLAIN, steps=2, start=1.0, **given)[..., 0, :, 0, 0]


@pytest.mark.release
def test_every_spelling_gives_the_same_steps(mine):
    for method, options in [
        (mine, {"scale": 2}),
        (partial(mine, 2), {}),
        (partial(mine, scale=5), {"scale": 2}),
        (partial(mine, scale=2, axis_name="data"), {}),
        (lambda rate: optax.sgd(2 * float(rate)), {}),
    ]:
        assert path(method, learning_rate=0.1, **options) == approx([1, 0.8, 0.64])
    whole = partial(algorithms.gradient_tracking, axis_name="workers")
    assert path(whole, learning_rate=0.2) == approx([1, 0.8, 0.64])
    ours = partial(mine, scale=2)
    assert theory.predict(ours, PLAIN, learning_rate=0.1).rate == approx(0.64)


LOSSES = {"smoothness": 1.0, "strong_convexity": 0.1, "learning_rate": 2 / 3.3}


@pytest.mark.release
def test_a_class_covers_the_compressor_of_a_partial():
    ours = partial(algorithms.ef21, compressor=compressors.topk(0.75))
    found = theory.worst_case(ours, workers=1, **LOSSES, delta=0.75)
    assert found.rate == approx(0.8848, abs=1e-3)


def with_ef21(learning_rate, compressor):
    exchange = algorithms.ef21(compressor, axis_name="workers")
    return optax.chain(exchange, optax.sgd(learning_rate))


@pytest.mark.parametrize(
    ("method", "compressor", "stated", "reason"),
    [
        (
            algorithms.diana,
            compressors.randk(0.25, mask="shared"),
            {"omega": 3},
            "mask",
        ),
        (algorithms.diana, compressors.randk(0.1, "private"), {"omega": 3}, "omega=9"),
        (algorithms.ef21, compressors.topk(0.5), {"omega": 0.5}, "has delta=0.5"),
        (with_ef21, compressors.topk(0.1), {"delta": 0.75}, "has delta=0.1"),
    ],
)
def test_a_compressor_outside_the_class_has_no_proof(
    method, compressor, stated, reason
):
    ours = partial(method, compressor=compressor)
    given = {"workers": 4, "params": np.zeros(40, np.float32), **stated}
    with pytest.raises(ValueError, match=f"has no proof: .*{reason}"):
        theory.worst_case(ours, **LOSSES, **given)
    losses = {"smoothness": 1, "initial_gap": 1, "sigma": 1, "zeta": 1}
    with pytest.raises(ValueError, match=f"has no proof: .*{reason}"):
        theory.nonconvex_bound(ours, learning_rate=0.01, steps=9, **losses, **given)


def test_a_class_that_the_method_ignores_is_refused():
    def make(rate, compressor):
        exchange = algorithms.gradient_allreduce(axis_name="workers")
        return optax.chain(exchange, optax.sgd(rate))

    with pytest.raises(ValueError, match="omega has no effect"):
        theory.worst_case(make, workers=2, **LOSSES, omega=3, params=np.zeros(3))


def test_the_checks_read_the_placement(monkeypatch):
    cases = []
    module = sys.modules[testing.check_algorithm.__module__]
    monkeypatch.setattr(module, "CHECKS", {lambda case, n: cases.append(case): ""})
    testing.check_algorithm(partial(algorithms.local_sgd, local_steps=3), workers=[1])
    testing.check_algorithm("local_sgd", options={"local_steps": 3}, workers=[1])
    found = [(x.factory, x.placement, x.options) for x in cases]
    assert found == [(algorithms.local_sgd, "weight", {"local_steps": 3})] * 2
    with pytest.raises(ValueError, match="pass its placement"):
        testing.check_algorithm(optax.sgd)


@pytest.mark.release
def test_arrays_of_rates_and_schedules():
    x = path(
        "local_sgd", local_steps=2, learning_rate=[[0.1], [0.5]], momentum=[0, 0.5]
    )
    assert x[..., -1] == approx(np.array([[0.81, 0.76], [0.25, 0]]))
    given = {"learning_rate": optax.linear_schedule(0.5, 0, 2)}
    assert path("gradient_allreduce", **given) == approx([1, 0.5, 0.375])
    found = theory.trajectory("gradient_allreduce", PLAIN, steps=2, start=1.0, **given)
    assert found.total == approx([1, 0.5**2, 0.375**2])


@pytest.mark.release
def test_the_older_function_has_the_same_draws():
    ours = partial(algorithms.diana, compressor=compressors.randk(0.5, mask="private"))
    problem = theory.quadratic(3, [1.0, 0.5], zeta=1.0, sigma=1.0)
    given = {"problem": problem, "steps": 5, "replicas": 3, "seed": 4}
    x = theory.simulate(ours, learning_rate=0.1, **given)
    np.testing.assert_array_equal(x, measure.simulate(ours, knobs=(0.1,), **given))
    assert x[:, -1].std(0).min() > 0


def test_mistakes_are_named():
    for method, given, message in [
        ("bytegard", {}, "did you mean 'bytegrad'"),
        ("local_sgd", {"local_step": 2}, "did you mean 'local_steps'"),
        ("bytegrad", {"replicas": 0}, "replicas"),
        (optax.sgd(0.1), {}, "function of the learning rate"),
    ]:
        with pytest.raises(ValueError, match=f"^simulate: .*{message}"):
            path(method, learning_rate=0.1, **given)
    problem = theory.from_loss(lambda x, y: x * y.sum(), 0.0, np.full((2, 1), np.nan))
    with pytest.warns(UserWarning, match="missing values"):
        theory.simulate(optax.sgd, problem, learning_rate=0.1, steps=1)


@pytest.mark.release
def test_it_needs_no_extra_and_no_linear_method():
    code = """
import sys
sys.modules |= dict.fromkeys(["bagua_jax.experiments", "flax", "matplotlib", "rich"])
from bagua_jax import theory
problem = theory.quadratic(2, [1.0, 0.5])
x = theory.simulate("bytegrad", problem, learning_rate=1, steps=30, start=1.0)
assert abs(x[:, -1]).max() < 1e-4
"""
    subprocess.run([sys.executable, "-c", code], check=True)
