"""Run a function of one worker inside ``shard_map``, with all values varying."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.collectives import exchanges
from bagua_jax._internal.jaxprs.rewriting import only_outputs
from bagua_jax._internal.jaxprs.running import apply, evaluate, rebuild


def run_varying(
    function: Callable[..., Any], args: Any, axes: Sequence[str], shared: Any = False
) -> Any:
    """Call a function with all values, constants included, typed as varying.

    Inside ``shard_map`` both results of a ``lax.cond`` need equal types, and so does
    the carry of a loop before and after an iteration. In a function written for a
    single worker, some of these values are constants, which JAX types as invariant
    while the others are varying.

    Args:
        function: a function of ``args``, without collectives and captured tracers.
        args: a tree; leaves that are not arrays are passed unchanged.
        axes: the axes that ``shard_map`` maps here.
        shared: a prefix of the result, true for the arrays that stay invariant, such as
            counters. They must depend only on invariant arguments.

    Returns:
        The result of the function; all other arrays vary over the axes.
    """
    leaves, structure = jax.tree.flatten(args)
    array_indices = [i for i, x in enumerate(leaves) if isinstance(x, jax.Array)]

    def call_with_arrays(*arrays):
        own = dict(zip(array_indices, arrays, strict=True))
        mixed = [own.get(i, x) for i, x in enumerate(leaves)]
        return function(*structure.unflatten(mixed))

    arrays = [leaves[i] for i in array_indices]
    untyped = [
        jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type) for x in arrays
    ]
    traced, shapes = jax.make_jaxpr(call_with_arrays, return_shape=True)(*untyped)
    results = eval_varying(traced, arrays, tuple(axes))
    are_shared = jax.tree.leaves(jax.tree.broadcast(shared, shapes))
    if any(are_shared):
        body, _ = only_outputs(traced, are_shared)
        equal = iter(evaluate(*body, arrays, lambda eqn, xs: apply(eqn, *xs)))
        pairs = zip(results, are_shared, strict=True)
        results = [next(equal) if is_shared else x for x, is_shared in pairs]
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def can_run_varying(jaxpr: Any, axes: Sequence[str]) -> bool:
    """Return whether :func:`eval_varying` keeps a jaxpr's values and derivatives."""
    return not exchanges(jaxpr, axes) and not any(
        isinstance(form, forms.Call) and form.has_backward
        for form in map(forms.nested, forms.all_equations(jaxpr))
    )


def eval_varying(closed: Any, arguments: Sequence[Any], axes: tuple[str, ...]) -> list:
    """Run a jaxpr equation by equation; all inputs and results vary over the axes."""

    def varying(xs):
        return replication.worker_local([jnp.asarray(x) for x in xs], axes)

    def equation(eqn, inputs):
        inputs, form = varying(inputs), forms.nested(eqn)
        if eqn.primitive.name in kinds.RETYPINGS:  # the inputs already vary over `axes`
            return replication.worker_local(inputs, forms.axes_of(eqn))
        if isinstance(form, forms.Call | forms.Scan | forms.While | forms.Cond):
            return rebuild(form, run, inputs)
        return apply(eqn, *inputs)

    def run(body, inputs):
        return varying(evaluate(body.jaxpr, body.consts, inputs, equation))

    return run(forms.Body.of(closed), arguments)
