"""Predictions and simulations pass the gradient functions that a run passes."""

import jax
import numpy as np
import optax
import pytest

from bagua_jax import compressors, theory
from bagua_jax.experiments.studies.measure import (
    AXIS,
    average,
    mean_square_rate,
    simulate,
    with_sgd,
)

pytestmark = pytest.mark.quick


@pytest.mark.release
@pytest.mark.parametrize("is_full", [False, True])
def test_extragradient_has_the_same_noise_twice_or_once(is_full):
    def make(rate):
        def step(g, state, x, second):
            ahead = x - rate * jax.lax.pmean(g, AXIS)
            return -rate * jax.lax.pmean(second(ahead), AXIS), state

        updates = (  # neither takes the other's keyword
            lambda *args, gradient_fn: step(*args, gradient_fn),
            lambda *args, full_gradient_fn: step(*args, full_gradient_fn),
        )
        tx = optax.GradientTransformationExtraArgs(lambda _: (), updates[is_full])
        return optax.chain(tx)

    problem, rate = theory.quadratic(2, [[0.5], [1.5]], zeta=1.0, sigma=1.0), 0.3
    factor = (1 - rate + rate**2) ** 2
    floor = (rate**2 - rate * (not is_full)) ** 2 / 2 / (1 - factor)
    found = theory.predict(make, problem, learning_rate=rate)
    assert found[:5] == pytest.approx((factor, floor, 0, 1, 8), abs=1e-6)
    path = theory.trajectory(make, problem, learning_rate=rate, steps=3)
    assert path.total[-1] == pytest.approx(floor * (1 - factor**3))
    given = {"start": np.zeros((2, 1)), "knobs": (rate,), **problem._asdict()}
    value, error = average(
        simulate(make, steps=30, replicas=2000, **given)[:, -1, 0] ** 2
    )
    assert abs(value - floor) < 4 * error
    if is_full:
        measured = mean_square_rate(make, n=2, knobs=(rate,), replicas=2, steps=12)
        assert measured.value == pytest.approx(factor, rel=1e-5)


@pytest.mark.release
def test_marina_keeps_the_noise_of_a_dense_step():
    n, rate, p, a = 4, 0.1, 0.1, 0.9
    floor = rate**2 / n / (1 - a * a) * (1 + a * (1 - p)) / (1 - a * (1 - p))
    options = {"compressor": compressors.identity(), "probability": p}
    problem = theory.quadratic(n, [1.0], sigma=1.0)
    path = theory.trajectory("marina", problem, options, learning_rate=rate, steps=80)
    assert path.total[-1] == pytest.approx(floor, rel=0.1)
    make = with_sgd("marina", rate, **options)
    x = simulate(make, steps=80, start=np.zeros((n, 8)), sigma=1.0, replicas=400)
    assert (x[:, -1] ** 2).mean() == pytest.approx(floor, rel=0.1)
