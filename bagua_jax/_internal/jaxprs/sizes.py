"""The sizes of the arrays that a function computes."""

from collections.abc import Callable
from typing import Any

import jax

from bagua_jax._internal.jaxprs import forms


def largest_array(fn: Callable[..., Any], *args: Any) -> int:
    """Return the bytes of the largest array that ``fn`` computes, before any fusion.

    >>> import jax.numpy as jnp
    >>> largest_array(lambda x: jnp.outer(x, x).sum(), jnp.ones(10, jnp.float32))
    400
    """
    types = (
        var.aval
        for outer in jax.make_jaxpr(fn)(*args).eqns
        for eqn in (outer, *forms.equations_in(outer))
        for var in eqn.outvars
    )
    arrays: list[Any] = [x for x in types if hasattr(x, "dtype")]
    return max((x.size * x.dtype.itemsize for x in arrays), default=0)
