"""Weight the means of code that takes no weight, as version 0.7 promised it."""

import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.collectives import exchanges, is_collective
from bagua_jax._internal.jaxprs.running import apply, evaluate, rebuild
from bagua_jax._internal.worker_weights import times_weight

_WEIGHTS: ContextVar[ArrayLike] = ContextVar("weights", default=1.0)


def with_weights(fn: Callable[[], Any], weights: jax.Array, axis: str) -> Any:
    """Call a worker's function, and weight each term of its sums over the workers.

    All-reduces are found in its jaxpr. Primitives that add up messages
    themselves call :func:`imposed_weights`.

    Args:
        fn: returns a tree of arrays.
        weights: [n], with mean 1.
        axis: the workers' axis, of a ``vmap``.

    Raises:
        ValueError: for a sum of integers that stays an integer.
    """

    def run(body: forms.Body, inputs: list[Any]) -> list[Any]:
        return evaluate(
            body.jaxpr, body.consts, inputs, functools.partial(equation, body.jaxpr)
        )

    def equation(jaxpr, eqn, inputs):
        form = forms.nested(eqn)
        if isinstance(form, forms.Call | forms.Scan | forms.While | forms.Cond):
            if any(exchanges(body.jaxpr, [axis]) for body in form.bodies):
                return rebuild(form, run, inputs)
        elif eqn.primitive.name == "psum" and is_collective(eqn, [axis]):
            terms = map(functools.partial(_as_term, jaxpr), inputs, eqn.outvars)
            inputs = [
                times_weight(x, weights[jax.lax.axis_index(axis)])
                if jnp.issubdtype(x.dtype, jnp.inexact)
                else x
                for x in terms
            ]
        return apply(eqn, *inputs)

    token = _WEIGHTS.set(weights)
    try:
        traced, like = jax.make_jaxpr(fn, return_shape=True)()
        return jax.tree.structure(like).unflatten(run(forms.Body.of(traced), []))
    finally:
        _WEIGHTS.reset(token)


def _as_term(jaxpr: Any, x: jax.Array, total: Any) -> jax.Array:
    """Make an integer a float if its sum becomes one, as in ``pmean``."""
    x = jnp.asarray(x)
    if jnp.issubdtype(x.dtype, jnp.inexact):
        return x
    readers = [eqn for eqn in jaxpr.eqns if any(v is total for v in eqn.invars)]
    dtypes = [v.aval.dtype for eqn in readers for v in eqn.outvars]
    is_returned = any(v is total for v in jaxpr.outvars)
    if not is_returned and all(dtype == jnp.bool for dtype in dtypes):
        return x  # a flag, such as whether all workers are finite
    are_casts = all(eqn.primitive.name == "convert_element_type" for eqn in readers)
    are_floats = all(jnp.issubdtype(dtype, jnp.inexact) for dtype in dtypes)
    if is_returned or not (are_casts and are_floats):
        raise ValueError("a sum of integers cannot be weighted by size. Sum floats")
    return x.astype(jnp.result_type(*dtypes))


def imposed_weights() -> ArrayLike:
    """Return the weights [n] of :func:`with_weights` around the caller, or 1."""
    return _WEIGHTS.get()
