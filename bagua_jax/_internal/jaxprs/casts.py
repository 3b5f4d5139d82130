"""Find where a program changes between float64 and narrower floats."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal.jaxprs import forms


def of_float64(fn: Callable[..., Any], *args: Any) -> set[tuple[str, str]]:
    """List the casts between float64 and other floats in a function: (from, to)."""
    found = set()
    for outer in jax.make_jaxpr(fn)(*args).eqns:
        for eqn in (outer, *forms.equations_in(outer)):
            if eqn.primitive.name != "convert_element_type":
                continue
            old: Any = eqn.invars[0].aval
            new: Any = eqn.outvars[0].aval
            are_floats = all(jnp.issubdtype(x.dtype, jnp.floating) for x in (old, new))
            # A weak type is a Python number, which takes the type of its partner.
            is_cast = are_floats and not old.weak_type
            if is_cast and "float64" in (old.dtype.name, new.dtype.name):
                found.add((old.dtype.name, new.dtype.name))
    return found
