"""Workers draw their own mask of ``randk``, unless the user asks for a shared one."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import algorithms, compressors, theory

pytestmark = pytest.mark.quick

METHODS = {  # with the argument `scaled` of their compressor
    "diana": (algorithms.diana, True),
    "marina": (functools.partial(algorithms.marina, probability=1e-6), True),
    "ef21": (algorithms.ef21, False),
}


@pytest.mark.release
@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize(("mask", "share"), [(None, 1 - 0.8**8), ("shared", 0.2)])
def test_the_share_of_entries_that_some_worker_sends(name, mask, share):
    make, scaled = METHODS[name]
    tx = make(compressors.randk(0.2, mask, scaled), axis_name="w")

    def second_update(gradient):
        _, state = tx.update(0 * gradient, tx.init(gradient))
        return tx.update(gradient, state)[0]

    sent = jax.jit(jax.vmap(second_update, axis_name="w"))(jnp.ones((8, 5000)))
    assert np.mean(sent != 0) == pytest.approx(share, abs=0.02)


def test_the_theory_of_the_default_is_that_of_private_masks():
    problem = theory.problems.quadratic(8, np.ones(10), zeta=1.0, sigma=0.1)
    default, private, shared = (
        theory.predict(
            "diana", problem, learning_rate=0.1, compressor=compressors.randk(0.2, mask)
        ).floor
        for mask in (None, "private", "shared")
    )
    assert default == pytest.approx(private) and default < shared
