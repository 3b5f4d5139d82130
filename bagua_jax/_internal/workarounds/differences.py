"""Let ``b + (a - b)`` be ``a``, between an algorithm and the code that calls it.

Optax passes models as differences. XLA does not simplify them, because that changes the
rounding. It keeps ``b`` in memory instead, and makes more passes over the model.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import jax

from bagua_jax._internal import precision

# By id(d): the arrays d, a and b, where d stands for a - b.
_KNOWN: ContextVar[dict[int, tuple] | None] = ContextVar("differences", default=None)


@contextlib.contextmanager
def simplified() -> Iterator[None]:
    """Let :func:`add` undo the differences that :func:`remember` gets inside."""
    token = _KNOWN.set({})
    try:
        yield
    finally:
        _KNOWN.reset(token)


def remember(difference: Any, a: Any, b: Any) -> Any:
    """Declare that a tree is ``a - b``, and return it."""
    if (known := _KNOWN.get()) is not None:
        for arrays in zip(*map(jax.tree.leaves, (difference, a, b)), strict=True):
            known[id(arrays[0])] = arrays
    return difference


def add(b: Any, difference: Any) -> Any:
    """Add two trees in float32 or wider.

    Example:
        >>> a, b = jax.numpy.float32(1), jax.numpy.float32(1e9)
        >>> with simplified():
        ...     float(add(b, a - b)), float(add(b, remember(a - b, a, b)))
        (0.0, 1.0)
    """
    known = _KNOWN.get() or {}

    def add_leaf(b, d):
        _, a, subtracted = known.get(id(d), (None,) * 3)
        return a if subtracted is b else precision.wide(b) + precision.wide(d)

    return jax.tree.map(add_leaf, b, difference)
