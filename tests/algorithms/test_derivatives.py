"""``jax.grad`` passes through training."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import table

from bagua_jax import Workers, worker_local
from bagua_jax.algorithms import REGISTRY, local_sgd
from bagua_jax.compressors import numerics

TARGETS = np.float32([1, 3, 0.5, 3.5])
COMPRESSED = "sparse_loco", "zero_one_adam"  # bytes have no derivative
LOCAL = [
    x
    for x in table.ONE_EACH
    if REGISTRY[x.algorithm].family == "local steps" and x.algorithm not in COMPRESSED
]


def final_loss(tx, rate, target, steps=4):
    """Train one worker on gradients that a rate scales."""

    def step(carry, _):
        x, state = carry
        updates, state = tx.update(rate * (x - target), state, x)
        return (x + updates, state), None

    x = worker_local(jnp.zeros((4, 3)), "workers")
    (x, _), _ = jax.lax.scan(step, (x, tx.init(x)), length=steps)
    return jnp.mean((x - 2) ** 2)


def mean_loss(tx):
    def loss(rate):
        train = jax.vmap(lambda b: final_loss(tx, rate, b), axis_name="workers")
        return train(TARGETS).mean()

    return jax.jit(loss)


@pytest.mark.release_except("grad-simulate")
@pytest.mark.parametrize("place", ["simulate", "devices", "shared devices"])
@pytest.mark.parametrize("derivative", [jax.grad, jax.jacfwd])
def test_the_derivative_of_local_sgd_by_its_rate(place, derivative, devices):
    workers = Workers.simulate(4) if place == "simulate" else Workers.devices(4)
    if place == "shared devices":
        workers = Workers.devices(4, devices=devices[:2])
    tx = optax.chain(optax.sgd(1.0), local_sgd(axis_name="workers", local_steps=2))
    train = workers.spmd(
        lambda rate, b: final_loss(tx, rate, b), in_specs=(jax.P(), workers.spec)
    )
    found = derivative(lambda rate: train(rate, TARGETS).mean())(0.1)
    assert float(found) == pytest.approx(-32 * 0.9**7, rel=1e-5)  # of 4 (1 - rate)^8


@pytest.mark.release_except("bytegrad", "powersgd")
@pytest.mark.parametrize("row", table.ONE_EACH, ids=lambda row: row.algorithm)
def test_every_algorithm_has_a_reverse_mode_unless_it_sends_bytes(row):
    slope = jax.grad(mean_loss(row.chain("workers")))
    try:
        assert jax.eval_shape(slope, 1.0).shape == ()
    except ValueError as refusal:
        assert "travels as bytes" in str(refusal)


@pytest.mark.release_except("streaming_diloco")
@pytest.mark.parametrize("row", LOCAL, ids=lambda row: row.algorithm)
def test_local_steps_have_the_slope_of_their_loss(row):
    loss = jax.jit(jax.value_and_grad(mean_loss(row.chain("workers"))))
    slope = (loss(1.01)[0] - loss(0.99)[0]) / 0.02
    assert float(loss(1.0)[1]) == pytest.approx(float(slope), rel=0.01, abs=1e-4)


def test_the_ranges_of_compressors_have_derivatives():
    def ranges(x):
        return jnp.concatenate([*numerics.extrema(x), numerics.largest_magnitude(x)])

    found = jax.jacrev(ranges)(jnp.array([1.0, -3.0, 2.0]))
    assert found.tolist() == [[0, 1, 0], [0, 0, 1], [0, -1, 0]]
