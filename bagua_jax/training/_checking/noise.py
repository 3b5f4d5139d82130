"""Run a step with a constant instead of each random draw.

Workers rightly draw other numbers than one program on the global batch. With constants,
dropout keeps every element, and the rest of two steps can be compared.
"""

import functools
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal import jaxprs
from bagua_jax.training._checking import rewriting
from bagua_jax.training._checking.rewriting import Function
from bagua_jax.training._checking.steps import Step


def without(step: Step, draws: Collection[Any]) -> Step:
    """Return a step in which these primitives return constants."""

    def quiet(function: Function) -> Function:
        for primitive in draws:
            rule = functools.partial(_constant, primitive)
            function = jaxprs.replacing(function, primitive, rule)
        return function

    return rewriting.rewritten(step, quiet)


def _constant(primitive: Any, *inputs: Any, **params: Any) -> Any:
    """Return a draw's type, filled with 1/4, or with the bits that become 1/4."""

    def filled(x):
        is_bits = jnp.issubdtype(x.dtype, jnp.unsignedinteger)
        value = 1 << (8 * x.dtype.itemsize - 2) if is_bits else 0.25
        return jnp.full_like(x, value)

    return jax.tree.map(filled, primitive.bind(*inputs, **params))
