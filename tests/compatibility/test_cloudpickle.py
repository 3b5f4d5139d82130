"""What users build can be sent to other processes, as joblib, Ray and Dask do.

``tests/algorithms/test_contracts.py`` holds the same for every algorithm.
"""

import cloudpickle
import jax
import jax.numpy as jnp
import joblib
import local_steps
import numpy as np
import optax
import pytest
from exchanging import DENSE, draw, mesh_of, mse

import bagua_jax
from bagua_jax import algorithms, compressors, primitives
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._setup import catalog


def copied(thing):
    return cloudpickle.loads(cloudpickle.dumps(thing))


def test_modules_are_sent_by_name():
    for module in bagua_jax, algorithms, bagua_jax.experiments, bagua_jax.experimental:
        assert copied(module) is module


def test_a_sweep_with_joblib_equals_the_runs_in_this_process():
    def train(algorithm, rate):
        tx = optax.chain(optax.sgd(rate), algorithm)

        def run(target):
            def step(carry, _):
                x, state = carry
                updates, state = tx.update(x - target, state, x)
                return (x + updates, state), None

            x = primitives.worker_local(jnp.zeros(3), "w")
            return jax.lax.scan(step, (x, tx.init(x)), length=6)[0][0]

        return np.asarray(jax.vmap(run, axis_name="w")(jnp.arange(4.0)))

    runs = [
        (algorithms.diloco(axis_name="w", local_steps=2), 0.1),
        (algorithms.decentralized(axis_name="w", topology="ring"), 0.3),
    ]
    with joblib.parallel_config("loky", idle_worker_timeout=1):
        there = joblib.Parallel(2)(joblib.delayed(train)(*run) for run in runs)
    np.testing.assert_allclose(there, [train(*run) for run in runs], rtol=1e-6)
    assert not np.allclose(*there)


def test_a_step_of_local_training_is_sent_before_it_is_compiled():
    step = local_steps.wrap(local_steps.descend, 2)
    start = {"params": {"w": np.ones(3, np.float32)}}

    def train(step):
        batches = local_steps.BATCHES[:2]
        return local_steps.train(step, step.init(start, batches[0]), batches)[0]

    assert local_steps.distance(train(copied(step)), train(step)) == 0


@pytest.mark.release
def test_gradient_functions_and_wrappers_are_sent():
    codec = compressors.blockwise(8, 128, keep_zero=True)
    tx = algorithms.compressed_mean(axis_name="w", compressor=codec)
    tx = bagua_jax.skip_not_finite(bagua_jax.accumulate(tx, 1), "w")
    take = bagua_jax.value_and_grad(mse, "w")

    def step(take, tx):
        one = lambda x: tx.update(take(DENSE, x)[1], tx.init(DENSE))[0]  # noqa: E731
        return jax.jit(jax.vmap(one, axis_name="w"))(draw(0, 2, 4, 64))

    assert local_steps.distance(step(*copied((take, tx))), step(take, tx)) == 0


def test_a_function_that_builds_the_first_door_is_sent():
    """A mesh holds this process's devices, so the receiver builds its own."""
    codec = compressors.blockwise(8, 128, keep_zero=True)

    def gradient(x):
        workers = bagua_jax.Workers.on(mesh_of(data=2), "data")
        take = bagua_jax.grad(mse, workers, exchange=codec)
        return jax.jit(take)(DENSE, x)

    x = draw(0, 8, 64)
    assert local_steps.distance(copied(gradient)(x), gradient(x)) == 0


def test_the_transform_of_a_config_is_sent():
    def updates(tx):
        step = jax.vmap(lambda x: tx.update(x, tx.init(x), x)[0], axis_name="w")
        return jax.jit(step)(draw(0, 8, 4))

    for run in catalog.resolve(config.load("quadratic")):
        tx = catalog.transform(run, "w")
        np.testing.assert_array_equal(updates(copied(tx)), updates(tx))
