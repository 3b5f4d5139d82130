"""Trace the user's step, and mark the values that differ."""

import functools
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from bagua_jax._internal import checks
from bagua_jax.training._exchange import discarded
from bagua_jax.training._local.analysis import batches, calling, explicit_axes, marks
from bagua_jax.training._local.analysis.batches import Input
from bagua_jax.training._local.analysis.marks import CHANGES, DIFFERS
from bagua_jax.training._local.arrays import objects, trees


class Ordinary(NamedTuple):
    """The description of a state as the trainer has it."""

    view: objects.View
    form: trees.Form
    types: list[jax.ShapeDtypeStruct]  # of its arrays

    def unflatten(self, arrays: Sequence[Any]) -> Any:
        """Return the state with these arrays."""
        return self.view.state(self.form.unflatten(arrays))

    def flatten(self, state: Any) -> list:
        """Return the arrays of such a state."""
        return self.form.pick(jax.tree.leaves(self.view.tree(state)))


def describe(state: Any) -> tuple[list, Ordinary]:
    """Return the arrays of an ordinary state, and its description."""
    view = objects.view_of(state)
    arrays, form = trees.flatten(view.tree(state))
    return arrays, Ordinary(view, form, list(map(trees.type_of, arrays)))


class Traced(NamedTuple):
    """A step, from arrays of state and inputs to those of its result.

    Attributes:
        jaxpr: its program.
        result: puts its outputs together.
        again: returns the jaxpr for inputs of other shapes; ``None`` if the step does
            not accept them.
        has_all_rows: whether it was traced with the whole batch.
    """

    jaxpr: Any
    result: calling.Result
    again: Callable[[Sequence[Any]], Any]
    has_all_rows: bool = False


def trace(
    step: Callable[..., Any],
    ordinary: Ordinary,
    form: trees.Form,
    inputs: Sequence[Any],
) -> Traced:
    """Trace a step in the caller's context.

    Args:
        step: the user's step.
        ordinary: its state.
        form: ``(args, kwargs)`` without their arrays.
        inputs: these arrays, as ``jax.ShapeDtypeStruct``.

    Raises:
        ValueError: if the step does not return the state, or changes an input in place.
    """
    size, results, rewritten = len(ordinary.types), [], {}

    def flat_step(*arrays):
        rewritten.clear()
        state = ordinary.unflatten(arrays[:size])
        given = form.unflatten(arrays[size:])
        result = calling.call(step, state, *given)
        found = calling.find(result, state)
        if found is None and ordinary.view.graph is not None:  # changed in place
            found = calling.find(state if result is None else (state, result), state)
        if found is None:
            raise calling.missing_state(result, state)
        new, others, rest = found
        results.append(rest)
        if objects.has_objects(given):
            after = enumerate(form.pick(jax.tree.leaves(given)), size)
            rewritten.update((k, x) for k, x in after if x is not arrays[k])
        return [*ordinary.flatten(new), *others, *rewritten.values()]

    try:
        jaxpr = explicit_axes.make_jaxpr(flat_step, ordinary.types, inputs)
    except Exception as error:
        # The in_shardings of a jit may need rows for all devices; its body does not.
        if type(error).__name__ == "IndivisibleError" and hasattr(step, "__wrapped__"):
            return trace(step.__wrapped__, ordinary, form, inputs)  # type: ignore[attr-defined]
        raise
    if rewritten and marks.passed_on(jaxpr)[-len(rewritten) :] != list(rewritten):
        raise ValueError(
            "local_training: the step changes an NNX object among its inputs, and only "
            "changes to the state are kept. Put all objects that change into one "
            "tuple: state, loss = step((model, optimizer), batch)."
        )

    def again(inputs: Sequence[Any]) -> Any:
        try:
            with warnings.catch_warnings(action="ignore"):  # the first trace gave them
                other = explicit_axes.make_jaxpr(flat_step, ordinary.types, inputs)
        except Exception:
            return None
        return discarded.with_small_messages(other)

    return Traced(discarded.with_small_messages(jaxpr), results[0], again)


def trace_any_rows(
    step: Callable[..., Any],
    ordinary: Ordinary,
    form: trees.Form,
    inputs: list[Input],
    written_for: str | None,
) -> tuple[Traced, Ordinary]:
    """Trace a step with the rows that it was written for, or else with the others.

    Returns:
        The step, and the state with the dtypes that the step gives it. A loss that
        starts as the integer 0 is a float after one step, for example.
    """
    while True:
        traced = _first_trace(step, ordinary, form, inputs, written_for)
        pairs = zip(ordinary.types, traced.jaxpr.out_avals, strict=False)
        types = [_settled(ordinary, k, *pair) for k, pair in enumerate(pairs)]
        if all(a is b for a, b in zip(types, ordinary.types, strict=True)):
            return traced, ordinary
        ordinary = ordinary._replace(types=types)


def _first_trace(
    step: Callable[..., Any],
    ordinary: Ordinary,
    form: trees.Form,
    inputs: list[Input],
    written_for: str | None,
) -> Traced:
    """If no trace exists, raise the error for the rows that it was written for."""
    whole = [x.whole for x in inputs]
    own = [x.own for x in inputs]
    choices = [own, whole] if written_for == "worker" else [whole, own]
    if written_for == "pmap" or all(x.own.shape == x.whole.shape for x in inputs):
        choices = [own]
    errors = []
    for types in choices:
        try:
            traced = trace(step, ordinary, form, types)
        except Exception as error:
            errors.append(error)
        else:
            return traced._replace(has_all_rows=types is whole)
    if advice := _advice(errors[0], step, ordinary, form, inputs):
        errors[0].add_note(advice)
    raise errors[0]


def _settled(ordinary: Ordinary, k: int, old: Any, new: Any) -> jax.ShapeDtypeStruct:
    if old.dtype == new.dtype:
        return old
    is_number = not trees.is_key(old) and not trees.is_key(new)
    if is_number and (old.weak_type or jnp.result_type(old, new.dtype) == new.dtype):
        return jax.ShapeDtypeStruct(old.shape, new.dtype, sharding=old.sharding)
    raise ValueError(
        "local_training: the step must keep the dtype of "
        f"state{ordinary.form.names()[k]}, but turns {old.dtype} into {new.dtype}. "
        "Start with that dtype."
    )


def _advice(
    error: Exception,
    step: Any,
    ordinary: Ordinary,
    form: trees.Form,
    inputs: list[Input],
) -> str:
    """Explain an error that the step would not raise without this wrapper."""
    if checks.is_pmapped(step):
        return (
            "local_training: the step must not use jax.pmap. Pass the function inside "
            "of it, without its collectives, with one copy of the state, and with "
            'written_for="pmap".'
        )
    if isinstance(error, NameError) and "axis name" in str(error):
        return (
            "local_training: the step is a program of its own, in which the workers' "
            "axis has no name. Remove the collectives that average over the workers. "
            'For the function of a pmap, also pass written_for="pmap".'
        )
    whole = [x.whole for x in inputs]

    def run(state, arrays, *, has_numbers=False):
        if has_numbers:  # their values are not known here
            pairs = zip(arrays, whole, strict=True)
            arrays = [t.dtype.type(1).item() if _is_number(t) else x for x, t in pairs]
        calling.call(step, ordinary.unflatten(state), *form.unflatten(arrays))

    def succeeds(types, **options):
        attempt = functools.partial(run, **options)
        return calling.succeeds(lambda: jax.eval_shape(attempt, ordinary.types, types))

    if succeeds([x.own for x in inputs]):  # so its result is at fault
        return ""
    has_rows = all(x.own.ndim > 1 for x in inputs if x.cut)
    if has_rows and not succeeds(whole):
        types = [batches.without_first_axis(x) if x.cut else x.own for x in inputs]
        if succeeds(types):
            return (
                "local_training: the step accepts the batch without its first axis. If "
                'that counts devices, as for pmap, pass written_for="pmap".'
            )
    if any(map(_is_number, whole)) and succeeds(whole, has_numbers=True):
        return (
            "local_training: numbers among the inputs are traced. Bind static "
            "arguments with functools.partial."
        )
    return ""


def _is_number(x: jax.ShapeDtypeStruct) -> bool:
    """Return whether a type is that of a Python number."""
    return not x.shape and x.weak_type


def follow(
    flow: marks.Flow, jaxpr: Any, differs: Sequence[bool], inputs: list[Input]
) -> marks.Found:
    """Find the marks that the inputs and outputs of a step can have in any step.

    Args:
        flow: follows the marks.
        jaxpr: as in :class:`Traced`.
        differs: for each array of the state, whether it is known to differ.
        inputs: the step's inputs.
    """
    sources = marks.passed_on(jaxpr)
    state = [
        DIFFERS | CHANGES if yes else 0 if sources[k] == k else CHANGES
        for k, yes in enumerate(differs)
    ]
    given = [CHANGES | (DIFFERS if x.cut else 0) for x in inputs]
    while True:
        found = flow.through(jaxpr, state + given)
        grown = [old | new for old, new in zip(state, found.outputs, strict=False)]
        if grown == state:
            return found._replace(outputs=[*state, *found.outputs[len(state) :]])
        state = grown
