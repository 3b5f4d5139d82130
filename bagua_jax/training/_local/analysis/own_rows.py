"""Decide what a step computes on one worker's rows; :mod:`._rows.law` has the law."""

import math
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._local.analysis import batches, calling, tracing
from bagua_jax.training._local.analysis.batches import Input
from bagua_jax.training._local.analysis.tracing import Ordinary, Traced
from bagua_jax.training._local.arrays.trees import Form
from bagua_jax.training._rows.law import Lawful
from bagua_jax.training._rows.pairs import Problem, RowsMeet
from bagua_jax.training.workers import Workers


class OwnStep(NamedTuple):
    """The step that a worker runs.

    Attributes:
        traced: its program.
        whole: returns the plain step's jaxpr; ``None`` if there is no such step.
        totals: returns those of some arrays of the state that count all workers' rows.
    """

    traced: Traced
    whole: Callable[[], Any]
    totals: Callable[[Collection[int]], set[int]] = lambda asked: set()


def find(
    traced: Traced,
    inputs: list[Input],
    form: Form,
    workers: Workers,
    *,
    written_for: str | None,
    batch_axes: Any,
) -> OwnStep:
    """Apply the law to a step, unless it was written for one worker's rows.

    Args:
        traced: the step, as it was traced with one worker's rows.
        inputs: its inputs.
        form: ``(args, kwargs)`` without their arrays.
        workers: the workers.
        written_for: as in ``local_training``.
        batch_axes: the same.

    Raises:
        ValueError: if its rows meet, or if its batch may have an axis of devices.
    """
    n = workers.shape[0]
    if written_for == "pmap":
        return OwnStep(traced, lambda: None)
    if written_for != "batch" and batches.may_have_device_axis(inputs, workers):
        _require_no_device_axis(traced, inputs, written_for)
    if n == 1 or not any(x.cut for x in inputs):
        return OwnStep(traced, lambda: traced.jaxpr)
    all_rows = [x.whole for x in inputs]
    whole = None if written_for == "worker" else traced.again(all_rows)
    if whole is None:
        batches.require_one_length(batch_axes, inputs, form)
        if written_for == "worker":
            return OwnStep(traced, lambda: traced.again(all_rows))
        return OwnStep(traced, lambda: None)
    double = [batches.with_more_rows(x, 2) for x in inputs]
    try:
        law = Lawful(traced.jaxpr, whole, lambda: traced.again(double), n)
    except RowsMeet as error:
        raise ValueError(
            f"local_training: each worker gets 1/{n} of the rows, so they may meet "
            f"only in sums, means and extremes. But {error.problem.describe()}. "
            f"{_as_written(error.problem, workers)} If an input is a table, give it "
            "None in batch_axes. If rows need the whole batch, use "
            "value_and_grad(exchange=...) instead."
        ) from None
    return OwnStep(traced._replace(jaxpr=law.jaxpr), lambda: whole, law.totals)


def _as_written(problem: Problem, workers: Workers) -> str:
    """Say how to run a step whose rows meet."""
    cure = 'pass written_for="worker"'
    around = map(forms.nested, problem.equations)
    if any(isinstance(x, forms.ShardMap) and workers.axes[0] in x.axes for x in around):
        # Otherwise each worker would divide its rows into the shards again.
        cure = f"put the workers on a mesh axis that no shard_map names, and {cure}"
    return (
        "If the step is right for any part of the batch, as with mixup or local "
        f"negatives, {cure}. It then runs as written: a sum counts only that part, "
        "each part must hold whole pairs and graphs, and a size in the step must be "
        "that of a part."
    )


def require_one_copy(
    step: Callable[..., Any], state: Ordinary, form: Form, inputs: list[Input], n: int
) -> None:
    """Refuse a state that is still replicated for ``pmap``.

    Raises:
        ValueError: if all its arrays are [n, ...], and the step accepts one entry.
    """
    if n == 1 or any(t.shape[:1] != (n,) for t in state.types):
        return
    types = [jax.ShapeDtypeStruct(t.shape[1:], t.dtype) for t in state.types]
    one, own = state._replace(types=types), [x.own for x in inputs]
    if calling.succeeds(lambda: tracing.trace(step, one, form, own)):
        raise ValueError(
            'local_training: with written_for="pmap" the state must be one copy, but '
            f"all its arrays have a first axis of length {n}. Do not replicate it. If "
            'that axis belongs to the model, pass written_for="worker", and the batch '
            "without its axis of devices."
        )


def _require_no_device_axis(
    traced: Traced, inputs: list[Input], written_for: str | None
) -> None:
    """Refuse a step that computes something else without the batch's first axis."""
    types = [batches.without_first_axis(x) if x.cut else x.own for x in inputs]
    other = traced.again(types)
    if other is None:
        return
    own = [x.own.shape[0] for x in inputs if x.cut]
    if max(own) == 1 and _computations(other) == _computations(traced.jaxpr):
        return
    shape = max((x.whole.shape for x in inputs if x.cut), key=len)
    for_rows = 'If the first axis holds the rows, pass written_for="batch".'
    if written_for == "worker":
        for_rows = (
            "If the first axis holds the rows, also pass "
            'written_for="pmap", and the batch as x[:, None].'
        )
    raise ValueError(
        f"local_training: the step accepts a batch of the shape {shape} with and "
        "without its first axis, and computes different things. If that axis counts "
        'devices, as for pmap, pass written_for="pmap". ' + for_rows
    )


def _computations(closed: Any) -> set[tuple]:
    """Describe what a program computes, whatever axes of length 1 its arrays have."""

    def describe(atom: Any) -> Any:
        if isinstance(atom, Literal) and not shape_of(atom):
            return np.asarray(atom.val).tobytes()
        return math.prod(shape_of(atom))

    def computes(eqn: Any) -> bool:
        sizes = {math.prod(shape_of(v)) for v in (*eqn.invars, *eqn.outvars)}
        is_trivial = eqn.primitive.name in kinds.REDUCTIONS and len(sizes) == 1
        moves = eqn.primitive.name in kinds.RESHAPES or kinds.is_copy(eqn)
        return not (is_trivial or moves or forms.nested(eqn))

    return {
        (eqn.primitive.name, *map(describe, (*eqn.invars, *eqn.outvars)))
        for eqn in filter(computes, forms.all_equations(closed.jaxpr))
    }
