"""Run a step with a constant instead of each random draw.

Workers rightly draw other numbers than one program on the global batch. With constants,
dropout keeps every element, and the rest of two steps can be compared.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal import jaxprs
from bagua_jax.training._checking import steps
from bagua_jax.training._checking.rehearsal import Rehearsal
from bagua_jax.training._checking.steps import Flat, Step
from bagua_jax.training._local.arrays import trees


def without(step: Step, draws: Collection[Any]) -> Step:
    """Return a step in which these primitives return constants."""
    quiet = functools.partial(_quiet, draws=draws)
    if step.rehearsal.first:
        return dataclasses.replace(step, rehearsal=Rehearsal(quiet))
    return dataclasses.replace(step, function=quiet(step.function))


def _quiet(function: Any, draws: Collection[Any]) -> Callable[..., Any]:
    programs: list[tuple[Flat, Callable[[list], Any]]] = []

    def run(state, /, *inputs, **named):
        flat, given = Flat.of(function, state, inputs, named)
        program = next((program for x, program in programs if x == flat), None)
        if program is None:
            program = _compile(flat, draws)
            programs.append((flat, program))
        result, changed = program(given)
        if changed is not None and steps.find_state(result, state)[0] is None:
            _update_objects(state, changed)
        return result

    return run


def _update_objects(state: Any, changed: Any) -> None:
    from flax import nnx

    def parts(tree):
        return jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, nnx.Pytree))

    for old, new in zip(parts(state), parts(changed), strict=True):
        if isinstance(old, nnx.Pytree):
            nnx.update(old, nnx.state(new))


def _compile(flat: Flat, draws: Collection[Any]) -> Callable[[list], Any]:
    forms: list[trees.Form] = []

    def outputs(*given):
        found, form = trees.flatten(flat.call(given))
        forms.append(form)
        return found

    for primitive in draws:
        rule = functools.partial(_constant, primitive)
        outputs = jaxprs.replacing(outputs, primitive, rule)
    jitted = jax.jit(outputs)

    def run(given):
        found = jitted(*given)
        return forms[-1].unflatten(found)

    return run


def _constant(primitive: Any, *inputs: Any, **params: Any) -> Any:
    """Return a draw's type, filled with 1/4, or with the bits that become 1/4."""

    def filled(x):
        is_bits = jnp.issubdtype(x.dtype, jnp.unsignedinteger)
        value = 1 << (8 * x.dtype.itemsize - 2) if is_bits else 0.25
        return jnp.full_like(x, value)

    return jax.tree.map(filled, primitive.bind(*inputs, **params))
