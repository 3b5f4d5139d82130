"""Test that QR equals NumPy's, and that LAPACK gets no batch, on which it can hang."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import algorithms, compressors
from bagua_jax._internal.workarounds.decompositions import qr

X = np.random.default_rng(0).standard_normal((4, 3, 600, 8)).astype("f4")


def ranks_of_lapack_operands(function, x):
    text = jax.jit(function).lower(x).compile().as_text()
    shapes = re.findall(r"= \(?f32\[([\d,]+)\].*lapack_s(?:geqrf|orgqr)", text)
    return {len(shape.split(",")) for shape in shapes}


def assert_factors(found):
    for factor, expected in zip(found, np.linalg.qr(X), strict=True):
        np.testing.assert_allclose(factor, expected, atol=1e-4)


@pytest.mark.release_except("2")
@pytest.mark.parametrize("maps", [0, 1, 2])
def test_batches_equal_numpy_and_are_decomposed_one_by_one(maps):
    function = qr
    for _ in range(maps):
        function = jax.vmap(function)
    assert_factors(function(X))
    assert ranks_of_lapack_operands(function, X) == {2}


@pytest.mark.release
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_sharded_batches_equal_numpy(kind):
    mesh = jax.make_mesh((4,), ("i",), (kind,))
    x = jax.device_put(X, NamedSharding(mesh, P("i")))
    with jax.set_mesh(mesh):
        assert_factors(jax.shard_map(qr, in_specs=P("i"), out_specs=P("i"))(x))
        # The QR of older versions refuses explicit shardings.
        if kind == AxisType.Auto or jax.__version_info__ >= (0, 12, 2):
            assert_factors(jax.vmap(qr)(x))


@pytest.mark.release
def test_the_gradient_is_that_of_jax():
    def gradient(decompose):
        return jax.grad(lambda x: jnp.sum(jax.vmap(decompose)(x)[0] ** 3))(X[0, :, :20])

    np.testing.assert_allclose(gradient(qr), gradient(jnp.linalg.qr), atol=1e-6)


def codec(axis_name):
    return algorithms.compressed_mean(compressors.powersgd(4), axis_name=axis_name)


@pytest.mark.release
@pytest.mark.parametrize(
    "make", [algorithms.powersgd, algorithms.dion, algorithms.orth_dion, codec]
)
def test_a_simulated_step_gives_lapack_no_batch(make):
    tx = make(axis_name="workers")
    grads = [jnp.ones((3, rows, 80)) for rows in (96, 96, 128)]

    def step(g):
        state = tx.update(g, tx.init(g), g)[1]
        return tx.update(g, state, g)

    assert ranks_of_lapack_operands(jax.vmap(step, axis_name="workers"), grads) == {2}
