"""Find the numbers of a grid that must be constants of their programs.

As an input, a number must give the results and the bytes that it gives in a single run.
Only the transform is traced for that, and a doubt costs compilations.
"""

import warnings
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import jaxprs
from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.jaxprs import digests, flow, rewriting
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._setup import building, server
from bagua_jax.experiments._step import float64, scalars
from bagua_jax.experiments._step.needs import AXIS, model_shapes
from bagua_jax.experiments._step.scalars import SEEDS, Place
from bagua_jax.experiments.tasks import Task

_Numbers = Mapping[Place, float]


def needed(runs: Sequence[Run], task: Task) -> list[Place]:
    """List the differing numbers of runs of one kind that cannot be inputs."""
    run, places = runs[0], scalars.differing(runs)
    if not any(x not in SEEDS or _is_for_own_code(run, x) for x in places):
        return []
    listed = [*map(scalars.of, runs)]

    def can_be_inputs(chosen: Sequence[Place]) -> bool:
        try:
            return _are_inputs(run, task, [{x: y[x] for x in chosen} for y in listed])
        except Exception:  # libraries raise errors of any type for a traced argument
            return False

    with float64.if_asked(run), warnings.catch_warnings(action="ignore"):
        if can_be_inputs(places) or not can_be_inputs([]):
            return []  # a fault without any input shows in the training
        return [x for x in places if not can_be_inputs([x])] or places


def _is_for_own_code(run: Run, place: Place) -> bool:
    """Return whether a user's algorithm, optimizer or schedule gets a number."""
    fields = {**dict(scalars.fields_of(run)), ("algorithm", "name"): run.algorithm.name}
    owners = (fields.get((*place[:k], "name"), "") for k in range(1, len(place)))
    return any(map(names.is_own, owners))


def _are_inputs(run: Run, task: Task, settings: Sequence[_Numbers]) -> bool:
    first = settings[0]
    others = [x for x in first if x not in SEEDS and "learning_rate" not in x]
    if any(_is_too_near_one(numbers[x]) for numbers in settings for x in others):
        return False
    general = _trace(run, task, first, are_inputs=True)
    # A learning rate is compared with 0 before a division, which changes no bytes.
    of_method = [x for x in others if x[0] == "algorithm"]
    # A user's `count < share * steps` may be decided differently in float32.
    arguments = [x for x in first if x[-1] not in ("seed", "learning_rate")]
    watched = of_method + [x for x in arguments if _is_for_own_code(run, x)]
    if _decide_alone(general, [x in watched for x in first]):
        return False

    # Code such as `isinstance(bound, float)` takes another way for an input.
    doubted = [x for x in first if x in of_method or _is_for_own_code(run, x)]
    operations = _operations(general, len(first))
    _, are_read = rewriting.only_outputs(general, [True] * len(general.out_avals))
    is_read = dict(zip(first, are_read, strict=False))
    for place in doubted:
        values = sorted({numbers[place] for numbers in settings})
        values = values[:2] if place in SEEDS else values
        special = [_trace(run, task, {place: x}, are_inputs=False) for x in values]
        if any(_operations(x, 0) != operations for x in special):
            return False
        if not is_read[place] and len({digests.of(x).exact for x in special}) > 1:
            return False
    return True


def _is_too_near_one(decay: float) -> bool:
    """Return whether ``1 - decay`` loses digits that Python's arithmetic keeps.

    >>> _is_too_near_one(0.9), _is_too_near_one(0.9999)
    (False, True)
    """
    rounded = float(np.array(decay, jnp.result_type(float)))
    return abs(rounded - decay) > 1e-6 * abs(1 - decay)


@jax.disable_jit(False)
def _trace(run: Run, task: Task, numbers: _Numbers, *, are_inputs: bool) -> Any:
    """Trace the first update; its inputs are perhaps the numbers, and the model."""
    run, _ = building.evaluate(building.endless(run) if run.resume_from else run)
    has_server = server.has_server(run)
    values = [*numbers.values()]

    def step(inputs: list[jax.Array], params: Any) -> Any:
        own = scalars.with_inputs(
            run, dict(zip(numbers, inputs or values, strict=True))
        )
        if has_server:  # the host needs the length of a round
            building.period(own)
        tx = building.transform(own, AXIS, building.MAX_TRACED_STEPS, task.stacks())
        return tx.update(params, tx.init(params), params, **extra_args(lambda x: x))

    trace = jax.make_jaxpr(step, axis_env=[(AXIS, min(run.peers, run.taking))])
    return trace(values if are_inputs else [], model_shapes(run, task))


def _operations(traced: Any, numbers: int) -> tuple[list[str], list[tuple]]:
    """List the operations on the model, and the types of updates and state."""
    of_model = [i >= numbers for i in range(len(traced.in_avals))]
    types = [(x.shape, x.dtype) for x in traced.out_avals]
    return flow.operations_on(traced, of_model), types


def _decide_alone(traced: Any, are_watched: Sequence[bool]) -> bool:
    """Return whether some of the first inputs give a bool or an int without the others.

    As constants they could remove an exchange, as in ``lax.cond(mixing > 0, ...)``.
    """
    constant, watched, other = range(3)
    decides = False

    def join(marks: Sequence[int]) -> int:
        return max(marks, default=constant)

    def rule(eqn: Any, marks: list[int]) -> list[int]:
        nonlocal decides
        if join(marks) == watched:
            dtypes = (x.aval.dtype for x in eqn.outvars)
            decides |= not all(jnp.issubdtype(x, jnp.inexact) for x in dtypes)
        return [join(marks)] * len(eqn.outvars)

    marks = [watched if x else constant for x in are_watched]
    marks += [other] * (len(traced.in_avals) - len(marks))
    jaxprs.propagate(traced, marks, join, rule)
    return decides
