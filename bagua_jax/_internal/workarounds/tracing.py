"""Trace a helper once for each type of its arguments, instead of once for each call."""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, cast

import jax
from jax.core import Tracer

__all__ = ["inline", "keeping_lines", "traced_once"]

_KEEPS_LINES = jax.make_user_context(False)
_ARRAY_PLACEHOLDER = object()  # takes the place of an array among the static arguments


def keeping_lines(keeps: bool = True) -> AbstractContextManager:
    """Trace without our inlined calls of ``jit``, whose lines jax 0.11 loses."""
    return _KEEPS_LINES(keeps)


def inline[Function: Callable[..., Any]](
    function: Function, static_argnums: tuple[int, ...] = ()
) -> Function:
    """Apply ``jax.jit(inline=True)``, except inside of :func:`keeping_lines`."""
    jitted = jax.jit(function, static_argnums=static_argnums, inline=True)

    @functools.wraps(function)
    def call(*args):
        return (function if _keeps_lines() else jitted)(*args)

    return cast(Function, call)


def _keeps_lines() -> bool:
    # cloudpickle copies the globals that a closure names, and cannot copy a context.
    return _KEEPS_LINES.value


def traced_once[Function: Callable[..., Any]](function: Function) -> Function:
    """Reuse the equations of a pure function when it is traced again.

    A training step calls the same compressor for each bucket and for each phase of an
    exchange, and the step itself is traced twice. Copying equations is many times
    faster than tracing them, and gives the same program. Calls without a traced
    argument are unchanged.

    Args:
        function: takes trees of JAX arrays and hashable values, and returns arrays.

    Example:
        >>> traced = []
        >>> double = traced_once(lambda x: traced.append(x) or 2 * x)
        >>> int(jax.jit(lambda x: double(double(x)))(1)), len(traced)
        (4, 1)
    """

    @functools.partial(inline, static_argnums=(0, 1))
    def inlined(structure, others, arrays):
        arrays = iter(arrays)
        leaves = [next(arrays) if x is _ARRAY_PLACEHOLDER else x for _, x in others]
        args, keywords = structure.unflatten(leaves)
        return function(*args, **keywords)

    @functools.wraps(function)
    def call(*args, **keywords):
        leaves, structure = jax.tree.flatten((args, keywords))
        arrays = [x for x in leaves if isinstance(x, jax.Array)]
        others = (_ARRAY_PLACEHOLDER if isinstance(x, jax.Array) else x for x in leaves)
        # Include the types, so that 1 and 1.0 are different cache keys.
        others = tuple((type(x), x) for x in others)
        # NumPy arrays are not hashable.
        is_hashable = all(kind.__hash__ for kind, _ in others)
        if is_hashable and any(isinstance(x, Tracer) for x in arrays):
            return inlined(structure, others, arrays)
        return function(*args, **keywords)

    return cast(Function, call)
