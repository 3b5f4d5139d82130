"""Losses that ``vmap(grad(...))`` accepts run in every place, with its numbers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.experimental import pallas as pl
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad
from bagua_jax._internal.patches.untyped import untyped
from bagua_jax.experimental import programs

AXIS = "workers"
RNG = np.random.default_rng(0)
W, X = np.float32(RNG.normal(size=(8, 8))), np.float32(RNG.normal(size=(4, 8, 8)))


def recurrent(w, x):
    return lax.scan(lambda h, x: (jnp.tanh(h @ w + x), ()), jnp.zeros(8), x)[0].sum()


def branching(w, x):
    return lax.cond(x[0, 0] > 0, lambda: jnp.sin(x @ w).sum(), lambda: 0.0)


@jax.custom_vjp
def double(x):
    def kernel(x, out):
        out[...] = 2 * x[...]

    like = jax.ShapeDtypeStruct(x.shape, x.dtype)
    return pl.pallas_call(kernel, like, interpret=True)(x)


double.defvjp(lambda x: (double(x), None), lambda _, g: (double(g),))


def pallas(w, x):
    return jnp.sin(double(x @ w)).sum()


# Like cuDNN's attention, it gives its result a shape and a dtype only.
foreign_p = Primitive("foreign")
foreign_p.def_abstract_eval(lambda x: jax.core.ShapedArray(x.shape, x.dtype))
ad.deflinear2(foreign_p, lambda g, x: [foreign_p.bind(g)])
batching.defvectorized(foreign_p)
mlir.register_lowering(foreign_p, lambda _, x: [x])


def foreign(w, x):
    return (foreign_p.bind(x @ w) * x).sum()


def synchronized(w, x):
    return jnp.sin(x @ w - lax.pmean(x @ w, AXIS)).sum()


def inner_axis(w, x):
    centred = jax.vmap(lambda y: y - lax.pmean(y, ("rows", AXIS)), axis_name="rows")
    return jnp.sin(centred(x @ w)).sum()


PLACES = {
    "simulated": lambda *args: Workers.simulate(4).spmd(*args),
    "devices": lambda *args: Workers.devices(4).spmd(*args),
    "shared": lambda *args: Workers.devices(4, devices=jax.devices()[:2]).spmd(*args),
    "split": lambda fn, specs: programs.split(Workers.devices(4), fn, in_specs=specs),
}


@pytest.mark.release_except("foreign-devices")
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    "loss", [recurrent, branching, pallas, foreign, synchronized, inner_axis]
)
def test_each_worker_gets_the_gradient_of_plain_vmap(loss, place):
    plain = jax.jit(jax.vmap(jax.value_and_grad(loss), axis_name=AXIS))
    step = PLACES[place](untyped(value_and_grad(loss, AXIS)), (P(), P(AXIS)))
    for found, right in zip(step(W, X), plain(np.stack([W] * 4), X), strict=True):
        np.testing.assert_allclose(found, right, atol=1e-4, rtol=1e-4, strict=True)


def test_a_loss_that_has_types_keeps_its_bits():
    take = value_and_grad(synchronized, AXIS)
    old, new = (PLACES["devices"](f, (P(), P(AXIS))) for f in (take, untyped(take)))
    np.testing.assert_array_equal(old(W, X)[1], new(W, X)[1])


def test_a_derivative_from_outside_is_refused():
    with pytest.raises(NotImplementedError, match="retype"):
        PLACES["devices"](jax.grad(untyped(recurrent)), (P(), P(AXIS)))(W, X)
