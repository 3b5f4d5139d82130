"""Compare closed forms for asynchronous workers with general theory and each other."""

import math

import numpy as np
import pytest

from bagua_jax.theory import asynchrony, moments

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("n", [1, 3])
def test_four_moment_recursion_matches_the_full_second_moment(n):
    a, q = 0.4, 0.3
    arrivals = []
    for worker in range(1, n + 1):  # state: the server's model, then each worker's
        matrix = np.eye(n + 1)
        matrix[0, worker] -= a
        matrix[worker] = matrix[0]
        arrivals.append(matrix)
    lifted = moments.lift_mixture(arrivals, [1 / n] * n)
    second = np.ones((n + 1, n + 1))
    found = asynchrony.Arrivals(n, a, q).energies(30)
    for k in range(30):
        assert found[k] == pytest.approx(second[0, 0], rel=1e-9)
        second = lifted.apply(second)
        # The noise of an update enters both the server's model and the worker's.
        for worker in range(1, n + 1):
            both = np.isin(np.arange(n + 1), (0, worker))
            second += q**2 / n * np.outer(both, both)


def test_the_error_at_a_time_is_a_poisson_average_over_arrival_counts():
    model = asynchrony.Arrivals(8, 0.1, 0.05)
    weights = [math.exp(-24) * 24.0**k / math.factorial(k) for k in range(90)]
    assert model.at(3.0) == pytest.approx(weights @ model.energies(89), rel=1e-9)


def test_bounded_staleness_is_between_synchronous_and_asynchronous_speed():
    seconds = [asynchrony.bounded_seconds(4, s) for s in range(5)]
    assert seconds[0] == pytest.approx(1 + 1 / 2 + 1 / 3 + 1 / 4)
    assert (np.diff(seconds) < 0).all() and seconds[-1] > 1


def test_no_steady_state_beyond_the_largest_step():
    largest = asynchrony.Arrivals(4, 0.0).largest_step()
    assert asynchrony.Arrivals(4, 0.99 * largest, 1.0).steady() > 10
    with pytest.raises(ValueError, match="must be below 0.8431"):
        asynchrony.Arrivals(4, 1.01 * largest, 1.0).steady()
