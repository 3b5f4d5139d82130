"""Give simulated workers different weights in the means of an algorithm."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.collectives import exchanges, is_collective
from bagua_jax._internal.jaxprs.running import apply, evaluate, rebuild

_WEIGHTS: ContextVar[jax.Array | None] = ContextVar("weights", default=None)


def with_weights(fn: Callable[[], Any], weights: jax.Array, axis: str) -> Any:
    """Call a worker's function, and weight each term of its sums over the workers.

    All-reduces of floats are found in its jaxpr. Primitives that add up messages
    themselves call :func:`weighted`.

    Args:
        fn: returns a tree of arrays.
        weights: [n], with mean 1.
        axis: the workers' axis, of a ``vmap``.
    """

    def run(body: forms.Body, inputs: list[Any]) -> list[Any]:
        return evaluate(body.jaxpr, body.consts, inputs, equation)

    def equation(eqn, inputs):
        form = forms.nested(eqn)
        if isinstance(form, forms.Call | forms.Scan | forms.While | forms.Cond):
            if any(exchanges(body.jaxpr, [axis]) for body in form.bodies):
                return rebuild(form, run, inputs)
        elif eqn.primitive.name == "psum" and is_collective(eqn, [axis]):
            inputs = [weighted(x, jax.lax.axis_index(axis)) for x in inputs]
        return apply(eqn, *inputs)

    token = _WEIGHTS.set(weights)
    try:
        traced, like = jax.make_jaxpr(fn, return_shape=True)()
        return jax.tree.structure(like).unflatten(run(forms.Body.of(traced), []))
    finally:
        _WEIGHTS.reset(token)


def is_weighted() -> bool:
    """Return whether the caller is traced by :func:`with_weights`."""
    return _WEIGHTS.get() is not None


def weighted(x: jax.Array, worker: Any = slice(None)) -> jax.Array:
    """Multiply a worker's term, or rows [n, ...] of all, by the weights if any."""
    weights = _WEIGHTS.get()
    if weights is None or not jnp.issubdtype(x.dtype, jnp.inexact):
        return x
    own = weights[worker]
    return (x * jnp.expand_dims(own, range(own.ndim, x.ndim))).astype(x.dtype)
