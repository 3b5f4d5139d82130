"""Decide what a step computes on one worker's rows; :mod:`._rows.law` has the law."""

import contextlib
import functools
import math
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Literal

from bagua_jax._internal import warning
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._local.analysis import batches, calling, tracing
from bagua_jax.training._local.analysis.batches import Input
from bagua_jax.training._local.analysis.tracing import Ordinary, Traced
from bagua_jax.training._local.arrays.trees import Form
from bagua_jax.training._rows import law, pairs, totals
from bagua_jax.training._rows.law import Lawful, Traces
from bagua_jax.training._rows.operations import PLACED, REGROUPED
from bagua_jax.training._rows.pairs import Problem, RowsMeet, Unpaired
from bagua_jax.training._rows.shards import Team
from bagua_jax.training.workers import Workers

_MOST_LINES = 6  # in a message

# For an operation that picks rows, a spelling of its usual purpose that keeps the law.
_SPELLINGS = {
    "slice": "To add up the gradients of micro-batches, loop with jax.lax.scan over "
    "batch.reshape(parts, -1, ...).",
    "gather": "To pick entries of each row, use jnp.take_along_axis, and no index into "
    "the flat batch.",
}


class OwnStep(NamedTuple):
    """The step that a worker runs.

    Attributes:
        traced: its program.
        whole: returns the plain step's jaxpr; ``None`` if there is no such step.
        totals: returns those of some arrays of the state that count all workers' rows.
        own_outputs: the outputs that say nothing of the plain step's, such as a median.
    """

    traced: Traced
    whole: Callable[[], Any]
    totals: Callable[[Collection[int]], set[int]] = lambda asked: set()
    own_outputs: Collection[int] = ()


def find(
    step: Callable[..., Any],
    state: Ordinary,
    form: Form,
    inputs: list[Input],
    workers: Workers,
    *,
    written_for: str | None,
    batch_axes: Any,
) -> tuple[OwnStep, Ordinary]:
    """Trace a step, and apply the law unless it was written for one worker's rows.

    Args:
        step: the user's step.
        state: its state.
        form: ``(args, kwargs)`` without their arrays.
        inputs: these arrays.
        workers: the workers.
        written_for: as in ``local_training``.
        batch_axes: the same.

    Returns:
        A worker's step, and the state with the dtypes that the step gives it.

    Raises:
        ValueError: if its rows meet, or if its batch may have an axis of devices.
    """
    traced, state = tracing.trace_any_rows(step, state, form, inputs, written_for)
    if written_for == "pmap":
        return OwnStep(traced, lambda: None), state
    traces = _traces(traced, inputs, len(state.types))
    if written_for != "batch" and batches.may_have_device_axis(inputs, workers):
        _require_no_device_axis(traced, traces.own, inputs, written_for)
    if workers.shape[0] == 1 or not any(x.cut for x in inputs):
        return OwnStep(traced, lambda: traced.jaxpr), state
    team = _team(workers)
    if traced.has_all_rows and written_for != "worker":
        own = _lawful(traced, traces, team, len(state.types))
        if own.own_outputs:  # such as lookups in a table that was taken for a batch
            batches.require_one_length(batch_axes, inputs, form)
        return own, state
    batches.require_one_length(batch_axes, inputs, form)
    if written_for != "worker":
        return OwnStep(traced, lambda: None), state
    if traced.has_all_rows:
        derived = law.as_written(traces, team)
        if derived is None:
            _raise_own_error(step, state, form, inputs)
        traced = traced._replace(jaxpr=derived)
    return OwnStep(traced, lambda: traced.again([x.whole for x in inputs])), state


def _traces(traced: Traced, inputs: list[Input], state_arrays: int) -> Traces:
    @functools.cache
    def own() -> Any:
        is_other = traced.has_all_rows
        return traced.again([x.own for x in inputs]) if is_other else traced.jaxpr

    @functools.cache
    def double() -> Any:
        return traced.again([batches.with_more_rows(x, 2) for x in inputs])

    divided = [None] * state_arrays + [x.cut and x.cut[0] for x in inputs]
    return Traces(traced.jaxpr if traced.has_all_rows else None, own, double, divided)


def _raise_own_error(
    step: Callable[..., Any], state: Ordinary, form: Form, inputs: list[Input]
) -> None:
    """Raise the error of a step that accepts only the whole batch, with a cure."""
    try:
        tracing.trace(step, state, form, [x.own for x in inputs])
    except Exception as error:
        shapes = dict.fromkeys(f"{x.whole.shape} -> {x.own.shape}" for x in inputs)
        error.add_note(
            "local_training: the step accepts the whole batch, but with written_for it "
            f"gets one worker's rows ({', '.join(shapes)}). Leave written_for out; "
            "inside a shard_map over the workers' axis, rows may then meet in any way. "
            "Or let the step read the batch size from the batch's shape, and put the "
            "workers on a mesh axis that no shard_map names."
        )
        raise


def _team(workers: Workers) -> Team:
    _, named = workers._in_users_program
    axes = named[:1] if named == workers.axes else named
    return Team(workers.shape[0], axes, is_simulated=workers.mesh is None)


def _lawful(traced: Traced, traces: Traces, team: Team, carried: int) -> OwnStep:
    try:
        lawful = Lawful(traces, team, carried)
    except RowsMeet as error:
        raise _refusal(error, traces, team) from None
    for eqn in lawful.repeated[:1]:
        warning.warn(
            f"local_training: {team.n} workers cannot divide the length of the "
            f"{eqn.primitive.name} at {pairs.users_line([eqn])}, so each runs it on "
            f"copies of its rows. The result is right, but that takes {team.n} times "
            f"too long. Make the number of chunks or rows a multiple of {team.n}."
        )
    own = traced._replace(jaxpr=lawful.jaxpr)
    return OwnStep(own, lambda: traces.whole, lawful.totals, lawful.own_outputs)


def _refusal(error: RowsMeet, traces: Traces, team: Team) -> ValueError:
    problem = error.problem
    names = [eqn.primitive.name for eqn in problem.equations[:1]]
    cures = [_SPELLINGS[name] for name in names if name in _SPELLINGS]
    if problem.reason == PLACED:
        cures.append(_SPELLINGS["gather"])
    if problem.reason == REGROUPED:
        cures.append("To keep each group whole, write reshape(-1, rows_of_a_group).")
    if isinstance(error, Unpaired):
        cures.append(
            "If a leaf of the state has one row for each row of the batch, return it "
            "next to the state, and pass it as an input."
        )
    cures.append(_as_written(problem, traces, team))
    return ValueError(
        f"local_training: each worker gets 1/{team.n} of the rows, so they may meet "
        f"only in sums, means and extremes. But {problem.describe()}. "
        f"{' '.join(cures)} If an input is a table, give it None in batch_axes. If "
        "rows need the whole batch, use value_and_grad(exchange=...) instead."
    )


def _as_written(problem: Problem, traces: Traces, team: Team) -> str:
    """Say how to run a step whose rows meet, and what that would change."""
    cure = 'pass written_for="worker"'
    around = map(forms.nested, problem.equations)
    if any(isinstance(x, forms.ShardMap) and team.axes_in(x) for x in around):
        # Otherwise each worker would divide its rows into the shards again.
        cure = f"put the workers on a mesh axis that no shard_map names, and {cure}"
    text = (
        "If the step is right for any part of the batch, as with mixup or local "
        f"negatives, {cure}. It then runs as written: a sum counts only that part, "
        "each part must hold whole pairs and graphs, and a size in the step must be "
        "that of a part."
    )
    if lines := _sums(traces)[:_MOST_LINES]:
        text += (
            f" This step has {', '.join(lines)}. Turn these into means first, or they "
            f"would be {team.n} times too small."
        )
    return text


def _sums(traces: Traces) -> list[str]:
    """Name the sums over rows that are no part of a mean, and their fixed divisors."""
    whole = traces.whole.jaxpr
    with contextlib.suppress(Unpaired):
        if own := traces.own():
            return totals.uncancelled(own.jaxpr, whole)
    with contextlib.suppress(Unpaired):
        if double := traces.double():
            return totals.uncancelled(whole, double.jaxpr)
    return []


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
    traced: Traced,
    trace_own: Callable[[], Any],
    inputs: list[Input],
    written_for: str | None,
) -> None:
    """Refuse a step that computes something else without the batch's first axis."""
    types = [batches.without_first_axis(x) if x.cut else x.own for x in inputs]
    other = traced.again(types)
    if other is None or trace_own() is None:
        return
    own = [x.own.shape[0] for x in inputs if x.cut]
    if max(own) == 1 and _computations(other) == _computations(trace_own()):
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
