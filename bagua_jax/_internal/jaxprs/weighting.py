"""Weight the means of code that takes no weight."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.collectives import exchanges, is_collective
from bagua_jax._internal.jaxprs.flow import propagate
from bagua_jax._internal.jaxprs.running import apply, evaluate, rebuild
from bagua_jax._internal.workarounds.contexts import TraceContext
from bagua_jax._internal.worker_weights import times_weight

_WEIGHTS = TraceContext[jax.Array]()
_OWN_WEIGHTS = "weights_itself"  # a name scope


def with_weights(
    fn: Callable[[], Any],
    weights: jax.Array,
    axis: str,
    essential: Callable[[Any], Any] = lambda result: result,
) -> Any:
    """Call a worker's function, and weight each term of its sums over the workers.

    All-reduces are found in its jaxpr. Primitives that add up messages
    themselves call :func:`imposed_weights`.

    Args:
        fn: returns a tree of arrays.
        weights: [n], with mean 1.
        axis: the workers' axis, of a ``vmap``.
        essential: selects the results that must be weighted. Others may be counts.

    Raises:
        ValueError: if an essential result depends on a sum that stays an integer.
    """
    counts = set()  # the variables of such sums

    def run(body: forms.Body, inputs: list[Any]) -> list[Any]:
        return evaluate(
            body.jaxpr, body.consts, inputs, functools.partial(equation, body.jaxpr)
        )

    def equation(jaxpr, eqn, inputs):
        if _weights_itself(eqn):
            return apply(eqn, *inputs)
        form = forms.nested(eqn)
        if isinstance(form, forms.Call | forms.Scan | forms.While | forms.Cond):
            if any(exchanges(body.jaxpr, [axis]) for body in form.bodies):
                return rebuild(form, run, inputs)
        elif eqn.primitive.name == "psum" and is_collective(eqn, [axis]):
            terms = [*map(functools.partial(_as_term, jaxpr), inputs, eqn.outvars)]
            for term, total in zip(terms, eqn.outvars, strict=True):
                if not (
                    jnp.issubdtype(term.dtype, jnp.inexact) or _is_flag(jaxpr, total)
                ):
                    counts.add(total)
            inputs = [
                times_weight(x, weights[jax.lax.axis_index(axis)])
                if jnp.issubdtype(x.dtype, jnp.inexact)
                else x
                for x in terms
            ]
        return apply(eqn, *inputs)

    def follow(eqn, marks):
        return [any(marks) or v in counts for v in eqn.outvars]

    with _WEIGHTS(weights):
        traced, like = jax.make_jaxpr(fn, return_shape=True)()
        results = run(forms.Body.of(traced), [])
    structure = jax.tree.structure(like)
    if counts:
        has_count = structure.unflatten(propagate(traced, [], any, follow))
        if any(jax.tree.leaves(essential(has_count))):
            raise ValueError("a sum of integers cannot be weighted by size. Sum floats")
    return structure.unflatten(results)


def _as_term(jaxpr: Any, x: jax.Array, total: Any) -> jax.Array:
    """Make an integer a float if its sum becomes one, as in ``pmean``."""
    x = jnp.asarray(x)
    if jnp.issubdtype(x.dtype, jnp.inexact) or _is_returned(jaxpr, total):
        return x
    readers = _readers(jaxpr, total)
    dtypes = [v.aval.dtype for eqn in readers for v in eqn.outvars]
    are_casts = all(eqn.primitive.name == "convert_element_type" for eqn in readers)
    are_floats = all(jnp.issubdtype(dtype, jnp.inexact) for dtype in dtypes)
    if readers and are_casts and are_floats:
        return x.astype(jnp.result_type(*dtypes))
    return x


def _is_flag(jaxpr: Any, total: Any) -> bool:
    """Return whether a sum is only compared, as to tell if all workers are finite."""
    dtypes = [v.aval.dtype for eqn in _readers(jaxpr, total) for v in eqn.outvars]
    return not _is_returned(jaxpr, total) and all(x == jnp.bool for x in dtypes)


def _readers(jaxpr: Any, total: Any) -> list[Any]:
    return [eqn for eqn in jaxpr.eqns if any(v is total for v in eqn.invars)]


def _is_returned(jaxpr: Any, total: Any) -> bool:
    return any(v is total for v in jaxpr.outvars)


def imposed_weights() -> ArrayLike:
    """Return the weights [n] of :func:`with_weights` around the caller, or 1."""
    return 1.0 if _WEIGHTS.value is None else _WEIGHTS.value


@contextlib.contextmanager
def weighting_itself() -> Iterator[None]:
    """Mark code that knows its weight, so that :func:`with_weights` leaves it alone."""
    with _WEIGHTS(None), jax.named_scope(_OWN_WEIGHTS):
        yield


def needs_weights(jaxpr: Any, axis: str) -> bool:
    """Return whether a jaxpr communicates outside of :func:`weighting_itself`."""
    return any(
        is_collective(eqn, [axis])
        or any(needs_weights(inner, axis) for inner in forms.called(eqn))
        for eqn in jaxpr.eqns
        if not _weights_itself(eqn)
    )


def _weights_itself(eqn: Any) -> bool:
    return _OWN_WEIGHTS in str(eqn.source_info.name_stack)
