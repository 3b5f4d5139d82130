"""Methods that read the last two axes warn of kernels with their outputs first."""

import doctest
import warnings

import jax
import jax.numpy as jnp
import optax
import pytest

from bagua_jax import Workers, algorithms, wire

METHODS = {
    "dion": lambda: algorithms.dion(axis_name="workers"),
    "orth_dion": lambda: algorithms.orth_dion(axis_name="workers", rank=8),
    "demo": lambda: algorithms.demo(0.1, topk=4, axis_name="workers"),
}
OUTPUTS_FIRST = [(128, 64, 3, 3), (128, 1, 1), (10, 128)]


def transposed(tx):
    """Apply the wrapper to which the warning points."""
    examples = doctest.DocTestParser().get_examples(algorithms.dion.__doc__)
    names = {"jax": jax, "jnp": jnp, "optax": optax}
    exec(next(x.source for x in examples if "def transposed" in x.source), names)
    return names["transposed"](tx)


def sent(tx):
    workers = Workers.devices(2)
    step = workers.spmd(lambda g: tx.update(g, tx.init(g), g)[0], workers.spec)
    grads = [jax.ShapeDtypeStruct((2, *s), jnp.float32) for s in OUTPUTS_FIRST]
    return wire.count(step.lower(grads).compile()).bytes_per_worker


@pytest.mark.release
@pytest.mark.parametrize("name", METHODS)
def test_the_advised_wrapper_saves_bytes(name):
    with pytest.warns(UserWarning, match=rf"{name}: .*\(128, 64, 3, 3\) is poorly"):
        before = sent(METHODS[name]())
    assert sent(transposed(METHODS[name]())) < 0.6 * before


@pytest.mark.parametrize("name", METHODS)
def test_only_kernels_with_their_outputs_first_cause_the_warning(name):
    def warns(*shapes):
        params = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]
        with warnings.catch_warnings(record=True, action="always") as said:
            jax.eval_shape(METHODS[name]().init, params)
        return any("outputs first" in str(x.message) for x in said)

    assert warns(*OUTPUTS_FIRST)
    assert not warns(*(shape[::-1] for shape in OUTPUTS_FIRST))
    assert not warns((7, 7, 64, 3), (64, 4, 16), (64, 256))  # a decoder; attention
    assert not warns((16, 8, 3, 3), (2048, 2048))
