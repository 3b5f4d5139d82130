"""Convex problems ask for exact products, which a GPU would round to TF32."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import Workers
from bagua_jax.experiments import tasks
from bagua_jax.experiments.studies import measure
from benchmarks import gpu_results


def precisions(function, *args) -> set[str]:
    text = jax.jit(lambda *args: function(*args)).lower(*args).as_text()
    return set(re.findall(r"dot_general.*precision = \[(\w+)", text))


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("libsvm", "HIGHEST"),
        ("logistic", "HIGHEST"),
        ("sign_counterexamples", "HIGHEST"),
        ("top1_counterexample", "HIGHEST"),
        ("table(path=a.csv, layers=0)", "HIGHEST"),
        ("table(path=a.csv)", "DEFAULT"),
        ("digits", "DEFAULT"),
    ],
)
def test_only_neural_tasks_have_the_default(tmp_path, monkeypatch, name, expected):
    monkeypatch.chdir(tmp_path)
    np.savetxt("a.csv", np.random.default_rng(0).normal(size=(50, 3)), delimiter=",")
    task, data = tasks.with_data(name, 0, 3)

    def all_products(x):
        return jax.grad(task.loss)(x, data.train), task.evaluate(x, data.test)

    params = jax.eval_shape(task.init, jax.random.key(0))
    assert precisions(all_products, params) == {expected}


def test_from_loss_has_full_precision_unless_the_user_has_set_another():
    gradients = jax.vmap(gpu_results.PRODUCTS["from_loss"], axis_name=gpu_results.AXIS)
    x = np.ones((2, 160), np.float32)
    assert precisions(gradients, x) == {"HIGHEST"}
    with jax.default_matmul_precision("tensorfloat32"):
        assert precisions(gradients, x) == {"HIGH"}


def test_studies_trace_a_method_in_full_precision():
    seen = []

    def make(rate):
        seen.append(jax.default_matmul_precision.value)
        return optax.sgd(rate)

    measure.simulate(make, steps=2, start=jnp.ones((2, 3)), knobs=(0.1,))
    assert seen.pop() == "highest"
    measure.mean_square_rate(make, n=2, knobs=(0.5,), replicas=2, steps=12)
    assert seen.pop() == "highest"


def test_the_products_of_the_gpu_benchmark_run():
    results = gpu_results.run(gpu_results.PRODUCTS, Workers.simulate(4))
    assert all(np.linalg.norm(x) > 0 for x in results.values())
