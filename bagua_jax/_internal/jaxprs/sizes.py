"""The sizes of the arrays that a function computes, and its work."""

import math
from collections.abc import Callable, Iterable
from typing import Any

import jax

from bagua_jax._internal.jaxprs import forms, kinds

# What other results cost on a CPU, in multiply-adds of a matrix product.
_OF_ELEMENT = 2
_OF_RANDOM_NUMBER = 100


def largest_array(fn: Callable[..., Any], *args: Any) -> int:
    """Return the bytes of the largest array that ``fn`` computes, before any fusion.

    >>> import jax.numpy as jnp
    >>> largest_array(lambda x: jnp.outer(x, x).sum(), jnp.ones(10, jnp.float32))
    400
    """
    variables = (
        var
        for outer in jax.make_jaxpr(fn)(*args).eqns
        for eqn in (outer, *forms.equations_in(outer))
        for var in eqn.outvars
    )
    return max(map(of_variable, variables), default=0)


def of_variable(var: Any) -> int:
    """Return the bytes of a variable; 0 if it is no array."""
    aval = var.aval
    return aval.size * aval.dtype.itemsize if hasattr(aval, "dtype") else 0


def of_products(equations: Iterable[Any]) -> int:
    """Add up the bytes of the results of all products, in all steps of a scan.

    Of several branches the largest counts, and any other loop counts once.

    >>> import jax.numpy as jnp
    >>> of_products(jax.make_jaxpr(lambda x: jnp.tanh(x @ x))(jnp.ones((5, 5))).eqns)
    100
    """
    total = 0
    for eqn in equations:
        form = forms.nested(eqn)
        if isinstance(form, forms.Known):
            each = [of_products(body.jaxpr.eqns) for body in form.bodies]
            total += max(each) * (form.length if isinstance(form, forms.Scan) else 1)
        elif eqn.primitive.name in kinds.CONTRACTIONS:
            total += sum(map(of_variable, eqn.outvars))
    return total


def operations_in_loop(jaxpr: Any) -> float:
    """Estimate the work of a jaxpr as the body of a loop, in multiply-adds.

    It is infinite for callbacks and for loops of unknown length. So it is for
    convolutions on a CPU, which XLA runs many times slower inside a loop.

    >>> import jax.numpy as jnp
    >>> operations_in_loop(jax.make_jaxpr(jnp.dot)(jnp.ones((2, 50)), jnp.ones(50)))
    100
    """
    return sum(map(_operations, forms.Body.of(jaxpr).jaxpr.eqns))


def _operations(eqn: Any) -> float:
    form = forms.nested(eqn)
    if isinstance(form, forms.While | forms.Kernel) or "callback" in eqn.primitive.name:
        return math.inf
    if form is not None:
        repeats = form.length if isinstance(form, forms.Scan) else 1
        return repeats * sum(map(operations_in_loop, forms.called(eqn)))
    elements = sum(getattr(x.aval, "size", 0) for x in eqn.outvars)
    if eqn.primitive is jax.lax.dot_general_p:
        (summed, _), _ = eqn.params["dimension_numbers"]
        return elements * math.prod(eqn.invars[0].aval.shape[i] for i in summed)
    if eqn.primitive is jax.lax.conv_general_dilated_p:
        if jax.default_backend() == "cpu":
            return math.inf
        kernel = eqn.invars[1].aval
        features = kernel.shape[eqn.params["dimension_numbers"].rhs_spec[0]]
        return elements * kernel.size / features
    return elements * (_OF_RANDOM_NUMBER if forms.is_generator(eqn) else _OF_ELEMENT)
