"""Call a function of a PRNG key once, without compiling a generator for every draw.

XLA:CPU compiles Threefry again for each layer of a model's ``init``. Keys and random
bits are integers, so they are the same however they are computed: here by a few small
programs that all layers share. The arithmetic on floats stays one compiled program,
because its last bits depend on what is fused.
"""

import itertools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray

from bagua_jax._internal import debugging
from bagua_jax._internal.compiling import compile_once
from bagua_jax._internal.jaxprs import forms, rewriting, running

_MIN_DRAWS = 3  # fewer compile faster in one program
_MIN_LENGTH = 2**18  # draws up to this size share one program


def call(fn: Callable[[jax.Array], Any], key: jax.Array) -> Any:
    """Return ``jax.jit(fn)(key)``, bit for bit, with less compilation on CPUs."""
    fn = jax.jit(fn)
    is_by_index = jax.config.values.get("jax_threefry_partitionable", True)
    if jax.default_backend() != "cpu" or not is_by_index:
        return fn(key)
    closed, shapes = jax.make_jaxpr(fn, return_shape=True)(key)
    body = rewriting.without_dead_code(closed)
    draws = _known_draws(body, key)
    if len(draws) < _MIN_DRAWS:
        return fn(key)

    @jax.jit
    def finish(key, bits):
        def equation(place, eqn, inputs):
            return [bits[place]] if place in bits else running.apply(eqn, *inputs)

        return _inlined(body, key, equation)

    bits = {place: _bits(*draw) for place, draw in draws.items()}
    program = finish if debugging.is_on() else compile_once(finish.lower(key, bits))
    return jax.tree.structure(shapes).unflatten(program(key, bits))


def _inlined(body: forms.Body, key: Any, equation: Callable[..., Any]) -> list[Any]:
    """Evaluate a body and its calls by ``equation(place, eqn, inputs)``."""
    places = itertools.count()

    def visit(eqn, inputs):
        if isinstance(form := forms.nested(eqn), forms.Call):
            return running.evaluate(*form.body, inputs, visit)
        return equation(next(places), eqn, inputs)

    return running.evaluate(*body, [key], visit)


def _known_draws(body: forms.Body, key: jax.Array) -> dict[int, tuple[jax.Array, Any]]:
    """Return the key and the type of each draw outside of loops, by its place."""
    draws = {}

    def is_part_of_key(x):
        if not isinstance(x, ShapedArray):
            return False
        is_index = x.shape == () and jnp.issubdtype(x.dtype, jnp.integer)
        return is_index or jnp.issubdtype(x.dtype, jax.dtypes.prng_key)

    def equation(place, eqn, inputs):
        types = [var.aval for var in eqn.outvars]
        if all(x is not None for x in inputs) and not forms.has_effects(eqn):
            if eqn.primitive.name == "random_bits":
                (own,) = inputs
                if own.shape == () and jax.random.key_impl(own) == "threefry2x32":
                    draws[place] = own, types[0]
            elif all(map(is_part_of_key, types)):
                return running.apply(eqn, *inputs)
        return [None] * len(types)

    _inlined(body, key, equation)
    return draws


def _bits(key: jax.Array, like: Any) -> np.ndarray:
    """Draw bits as the start of a longer vector; an element depends on its index."""
    length = max(_MIN_LENGTH, 1 << (like.size - 1).bit_length())
    longer = np.asarray(jax.random.bits(key, (length,), like.dtype))
    return longer[: like.size].reshape(like.shape).copy()
