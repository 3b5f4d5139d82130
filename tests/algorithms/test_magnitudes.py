"""Gradients of size 1e-25 and 1e25 work, although float32 cannot hold their squares."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import algorithms as alg

N = 4
LARGE = 2.0**83  # about 1e25; scaling by a power of two is exact

LINEAR = {  # the updates of these algorithms scale with the gradients
    "powersgd": lambda: alg.powersgd(rank=2, axis_name="workers"),
    "dgc": lambda: alg.dgc(ratio=0.1, momentum=0.9, axis_name="workers"),
    "sparse_loco": lambda: alg.sparse_loco(local_steps=1, axis_name="workers"),
}


def two_steps(tx, scale):
    rng = np.random.default_rng(0)
    x = jnp.asarray(rng.standard_normal((70, 65)), "float32") * scale
    own = jnp.asarray(rng.standard_normal((2, N, 70, 65)) + 1, "float32") * scale

    def run(first, second):
        one, state = tx.update({"w": first}, tx.init({"w": x}), {"w": x})
        two, _ = tx.update({"w": second}, state, {"w": x + one["w"]})
        return one["w"], two["w"]

    return np.asarray(jax.jit(jax.vmap(run, axis_name="workers"))(*own), float)


@pytest.mark.release_except("dgc")
@pytest.mark.parametrize("name", LINEAR)
def test_updates_have_the_magnitude_of_gradients(name):
    due = two_steps(LINEAR[name](), 1.0)
    assert np.abs(due).max() > 0.01
    for scale in (1 / LARGE, LARGE):
        found = two_steps(LINEAR[name](), np.float32(scale))
        np.testing.assert_array_equal(found / scale, due)


@pytest.mark.release
def test_orthonormal_steps_do_not_depend_on_large_gradients():
    """Tiny gradients are not tested: epsilon affects them, as in the original Dion."""
    tx = alg.dion(0.1, axis_name="workers", weight_decay=0.0)
    due, found = (two_steps(tx, np.float32(scale)) for scale in (1.0, LARGE))
    np.testing.assert_array_equal(found, due)


def test_the_edit_algorithm_gives_finite_updates_for_huge_gradients():
    found = two_steps(alg.edit(local_steps=1, axis_name="workers"), np.float32(LARGE))
    assert np.isfinite(found).all() and np.abs(found).max() > 0
