"""Run a step with a changed program, to test what causes a difference."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms
from bagua_jax.training._checking import steps
from bagua_jax.training._checking.rehearsal import Rehearsal
from bagua_jax.training._checking.steps import Flat, Step
from bagua_jax.training._local.arrays import trees

Function = Callable[..., list]  # from the arrays of a step's arguments to its results
Change = Callable[[Function], Function]
Run = Callable[[forms.Body, list], list]


def rewritten(step: Step, change: Change) -> Step:
    """Return a changed step; of ``local_training``, each worker's step is changed."""
    changed = functools.partial(_changed, change=change)
    if step.rehearsal.first:
        return dataclasses.replace(step, rehearsal=Rehearsal(changed))
    return dataclasses.replace(step, function=changed(step.function))


def rebuild(form: forms.Known, run: Run, inputs: Sequence[Any]) -> list:
    """Build a call, a loop, a branch or a ``shard_map`` again; ``run`` runs a body."""
    if not isinstance(form, forms.ShardMap):
        return jaxprs.rebuild(form, run, inputs)
    mapped = jax.shard_map(
        lambda *blocks: tuple(run(form.body, list(blocks))),
        in_specs=form.in_specs,
        out_specs=form.out_specs,
        **form.options,
    )
    return list(mapped(*inputs))


def _changed(function: Any, change: Change) -> Callable[..., Any]:
    programs: list[tuple[Flat, Callable[[list], Any]]] = []

    def run(state, /, *inputs, **named):
        flat, given = Flat.of(function, state, inputs, named)
        program = next((program for x, program in programs if x == flat), None)
        if program is None:
            program = _compile(flat, change)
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


def _compile(flat: Flat, change: Change) -> Callable[[list], Any]:
    forms: list[trees.Form] = []

    def outputs(*given):
        found, form = trees.flatten(flat.call(given))
        forms.append(form)
        return found

    jitted = jax.jit(change(outputs))

    def run(given):
        found = jitted(*given)
        return forms[-1].unflatten(found)

    return run
