"""The digest of a traced program has all that it computes, and nothing else."""

import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.extend.core import Primitive

from bagua_jax import compressors
from bagua_jax._internal.jaxprs import digests
from bagua_jax.asynchrony._islands import facts

pytestmark = pytest.mark.quick

X = np.ones(5000, np.float32)


def digest(function):
    return digests.of(jax.make_jaxpr(function)(X, X))


def mask(k):
    return np.float32(np.arange(len(X)) == 2500 + k)


def backward(k, x, y):
    f = jax.custom_vjp(lambda x: x)
    f.defvjp(lambda x: (x, None), lambda _, g: (g * mask(k),))
    return jax.grad(lambda x: f(x).sum())(x)


def written(k, x, y):
    refs = jax.new_ref(x), jax.new_ref(x)
    refs[k][...] = y
    return refs[0][...]


EDITS = {
    "last bit": lambda k, x, y: x * (1 + k * 2.0**-23),
    "input": lambda k, x, y: (x, y)[k],
    "result": lambda k, x, y: jnp.split(x, 2)[k],
    "parameter": lambda k, x, y: x ** (2 + k),
    "array": lambda k, x, y: x * mask(k),
    "jit": lambda k, x, y: jax.jit(lambda x: x * mask(k))(x),
    "remat": lambda k, x, y: jax.checkpoint(lambda x: x * mask(k))(x),
    "scan": lambda k, x, y: lax.scan(lambda c, _: (c * mask(k), 0), x, length=2),
    "length": lambda k, x, y: lax.fori_loop(0, 2 + k, lambda _, c: c * y, x),
    "while": lambda k, x, y: lax.while_loop(lambda c: c[0] < k, jnp.sin, x),
    "cond": lambda k, x, y: lax.cond(x[0] > 0, lambda: x, lambda: y * mask(k)),
    "scatter": lambda k, x, y: x.at[np.arange(2)].apply((jnp.sin, jnp.cos)[k]),
    "solve": lambda k, x, y: jax.scipy.sparse.linalg.cg(lambda v: v * mask(k), x)[0],
    "generator": lambda k, x, y: jax.random.key(0, impl=("rbg", "unsafe_rbg")[k]),
    "print": lambda k, x, y: jax.debug.print("{}", (x, y)[k]),
    "backward": backward,
    "reference": written,
}


@pytest.mark.release
@pytest.mark.parametrize("name", EDITS)
def test_every_edit_shows(name):
    a, b, edited = (digest(lambda *x, k=k: EDITS[name](k, *x)) for k in (0, 0, 1))
    assert a.exact == b.exact != edited.exact
    assert not a.opaque


def test_order_calls_and_unused_values_do_not_count():
    def tidied(x, y):
        second = jax.jit(jnp.cos)(y)
        jnp.tan(x)
        return jnp.sin(x) + second

    assert digest(tidied).exact == digest(lambda x, y: jnp.sin(x) + jnp.cos(y)).exact


def test_code_that_the_program_does_not_show_is_named():
    own = Primitive("own")
    own.def_abstract_eval(lambda x: x)
    found = digest(lambda x, y: jax.pure_callback(np.sin, x, own.bind(y)))
    assert found.opaque == {"own", "pure_callback"}


def test_a_primitive_of_a_module_that_is_imported_later_is_known(monkeypatch):
    assert not digest(jnp.add).opaque
    module = types.ModuleType("bagua_jax.later")
    module.primitive = Primitive("later")
    module.primitive.def_abstract_eval(lambda x: x)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    assert not digest(lambda x, y: module.primitive.bind(x)).opaque


def test_an_array_has_one_digest_in_any_layout():
    x = np.arange(3 * 2**19, dtype=np.int32).reshape(3, -1)
    before = digests.of_array(x)
    assert before == digests.of_array(np.asfortranarray(x))
    x[-1, -1] = 0
    assert before != digests.of_array(x)


def test_an_island_sees_the_large_constants_of_a_compressor(monkeypatch):
    def codec(k):
        scales = np.float32(np.arange(2**14) != k)
        return compressors.identity()._replace(decompress=lambda _, x: x * scales)

    monkeypatch.setattr(facts, "compressor_of", lambda name: codec(0))
    assert facts._is_defined_by_its_name(codec(0))
    assert not facts._is_defined_by_its_name(codec(1))
