"""Run independent replicas of a function, as it is at the time of the call."""

import operator
import os
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.core import eval_jaxpr

from bagua_jax._internal import debugging
from bagua_jax._internal.compiling import compile_once
from bagua_jax._internal.jaxprs import draws, forms, running
from bagua_jax._internal.warning import warn
from bagua_jax._internal.workarounds import tracing


def run_now(function: Callable[..., Any], *args: Any) -> Any:
    """Trace a function and run it."""
    return compile_now(function, *args)(*args)


def compile_now(function: Callable[..., Any], *args: Any) -> Callable[..., Any]:
    """Trace for arguments like these; reuse a compilation only for the same program.

    ``jax.jit`` keeps the trace of a function object, also after a global or a
    closed-over value has changed.
    """
    if debugging.is_eager():
        return function
    trace = jax.make_jaxpr(lambda *xs: function(*xs), return_shape=True)
    with tracing.keeping_lines(debugging.is_on()):
        closed, shapes = trace(*args)
    body = forms.Body.of(closed)
    inputs = list(body.consts), jax.tree.leaves(args)

    def program(consts, leaves):
        return eval_jaxpr(body.jaxpr, consts, *leaves)

    jitted = jax.jit(program, keep_unused=True)
    if debugging.is_on():
        compiled = debugging.watched(jitted)
    else:
        compiled = compile_once(jitted.lower(*inputs), **_options())
    results = jax.tree.structure(shapes)
    return lambda *xs: results.unflatten(compiled(inputs[0], jax.tree.leaves(xs)))


def _options() -> dict[str, Any]:
    """Compile for a CPU with less effort, unless the user has chosen one."""
    level = "xla_backend_optimization_level"
    is_free = level not in os.environ.get("XLA_FLAGS", "")
    return {level: 1} if is_free and jax.default_backend() == "cpu" else {}


def with_outer_constants(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy whose loops and branches hold no arrays of their own.

    :func:`run_now` passes outer constants as arguments. So graphs that differ only in
    who sends to whom, and with which weights, share a compilation.
    """

    def enter(body, args):
        return running.evaluate(body.jaxpr, body.consts, args, equation)

    def equation(eqn, inputs):
        form = forms.nested(eqn)
        if isinstance(form, forms.Scan | forms.While | forms.Cond) or (
            isinstance(form, forms.Call) and forms.is_update(form.body)
        ):
            return running.rebuild(form, enter, inputs)
        return running.apply(eqn, *inputs)

    def run(*args):
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(*args)
        outputs = enter(forms.Body.of(closed), jax.tree.leaves(args))
        return jax.tree.structure(shapes).unflatten(outputs)

    return run


def with_key(state: Any, key: jax.Array) -> Any:
    """Replace the state's key, if it has exactly one field ``key`` of this type."""
    found = [x for _, x in optax.tree.get_all_with_path(state, "key")]
    if len(found) == 1 and getattr(found[0], "dtype", None) == key.dtype:
        return state if jnp.shape(found[0]) else optax.tree.set(state, key=key)
    return state


def draws_depend_on_key(function: Callable[[jax.Array], Any], key: jax.Array) -> bool:
    """Return whether all random numbers of a function come from its argument."""
    closed = jax.make_jaxpr(function)(key)
    if draws.out_of_reach(closed.jaxpr) or any(draws.from_shared_bits(closed, [True])):
        return False
    return draws.all_depend_on(closed, [True])


def independent(caller: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy of ``function(key, *args)`` whose draws all depend on the key.

    If some draw ignores the key, the key is folded into every draw. If the function
    reads the bits of a key, it is also folded into every key that is made from a seed.
    """

    def run(key, *args):
        closed, shapes = jax.make_jaxpr(lambda *xs: function(*xs), return_shape=True)(
            key, *args
        )
        body, leaves = forms.Body.of(closed), [key, *jax.tree.leaves(args)]
        marks = [i == 0 for i in range(len(leaves))]
        names = draws.out_of_reach(body.jaxpr)
        if seeds := any(draws.from_shared_bits(closed, marks)):
            left = draws.from_shared_bits(closed, marks, seeds)
            # Integers may be raw keys in a state, whose draws are reseeded.
            results = jax.tree.leaves(shapes)
            floats = [jnp.issubdtype(x.dtype, jnp.inexact) for x in results]
            if any(map(operator.and_, left, floats)):
                names.append("a generator that reads the bits of a key")
        if names:
            warn(
                f"{caller}: replicas may share the random numbers of {names[0]}, which "
                "cannot be reseeded. Draw with jax.random, directly in the transform."
            )
        if not seeds and draws.all_depend_on(closed, marks):
            outputs = eval_jaxpr(*body, *leaves)
        else:
            fold = jax.random.fold_in
            low, high = jax.random.bits(fold(key, 2**31), (2,), jnp.uint32)
            outputs = draws.with_keys(
                body, leaves, lambda k: fold(fold(k, low), high), seeds
            )
        return jax.tree.structure(shapes).unflatten(outputs)

    return run
