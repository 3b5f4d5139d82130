"""Every algorithm survives a long float32 run, and gradients like a real model's."""

import jax
import optax
import pytest
from table import ONE_EACH

from bagua_jax import algorithms, primitives, testing, topologies
from bagua_jax.testing import _outcomes

every_algorithm = pytest.mark.parametrize("row", ONE_EACH, ids=lambda x: x.algorithm)

CLIMBING = {
    "ecd_psgd": "a quantizer's noise grows with its range",
    "quantized_gossip": "nothing undoes the errors of the code",
}
"""Methods that leave the optimum in float64 too, with their docstring's reason."""


def workers(row):
    return 8 if row.algorithm == "adasum" else 6  # it needs a power of two


@pytest.mark.release
@every_algorithm
def test_a_long_float32_run_ends_near_float64_and_does_not_climb(row):
    if reason := CLIMBING.get(row.algorithm):
        assert reason in " ".join(row.case.factory.__doc__.split())
        with pytest.raises(AssertionError):
            _outcomes.require_a_steady_long_run(row.case.chain, workers(row))
    else:
        _outcomes.require_a_steady_long_run(row.case.chain, workers(row))


@pytest.mark.release
@every_algorithm
def test_no_update_explodes_with_uneven_gradients(row):
    _outcomes.require_bounded_updates(row.case.chain(), workers(row))


def textbook_diffusion(*, axis_name):
    """Exact diffusion whose correction is the difference of two models."""

    def update(updates, previous, params):
        ring = topologies.ring(jax.lax.axis_size(axis_name))

        def move(u, old, x):
            sent = ((x + u) + (x - old)).ravel()
            mixed = primitives.d_fp_s(sent, ring, axis_name=axis_name)
            return ((sent + mixed) / 2).reshape(x.shape) - x

        moves = jax.tree.map(move, updates, previous, params)
        return moves, optax.tree.add(params, updates)

    return optax.GradientTransformation(lambda params: params, update)


@pytest.mark.release
def test_check_algorithm_finds_rounding_that_piles_up():
    with pytest.raises(AssertionError, match=r"1 of 2 .*\nlong_run \(n = 6\).*float32"):
        testing.check_algorithm(textbook_diffusion, "weight", workers=[], outcomes=True)


@pytest.mark.release
def test_check_algorithm_finds_the_huge_steps_of_a_frozen_variance():
    options = {"learning_rate": 1e-3, "revise_variance": False}
    with pytest.raises(
        AssertionError, match=r"uneven_gradients \(n = 3\): the largest"
    ):
        testing.check_algorithm(
            algorithms.qadam,
            "optimizer",
            options,
            workers=[],
            skip=["long_run"],
            outcomes=3,
        )
