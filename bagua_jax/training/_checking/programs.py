"""Trace a step, and collect the facts of its program."""

from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.training._checking import arrays, flows, origins, steps
from bagua_jax.training._checking.arrays import Path
from bagua_jax.training._checking.facts import Program
from bagua_jax.training._checking.rehearsal import Call
from bagua_jax.training._checking.rows import Cut
from bagua_jax.training._local.analysis import uses
from bagua_jax.training._local.arrays import trees


def read(step: steps.Step) -> Program:
    """Return the facts of a step that has run."""
    if step.rehearsal.first:
        return _of_local_step(step.rehearsal.first)
    return steps.attempt(lambda: _of_function(step)) or Program()


def _of_local_step(call: Call) -> Program:
    count, draws = call.step.workers.shape[0], call.step.draws
    cuts = {
        x.whole.shape: Cut(x.cut[0], x.cut[1] * count) for x in call.divided() if x.cut
    }
    program = Program(
        is_known=True,
        local_workers=count,
        placements={"weight"},
        algorithms=steps.attempt(lambda: flows.algorithms_in(call.jaxpr())) or set(),
        cuts=cuts,
        has_own_noise=bool(draws["own"]),
        has_same_noise=bool(draws["equal"]),
        has_one_gradient=count > 1 and not cuts and not draws["own"],
        differs_only_by_noise=count > 1 and not cuts,
        personal=call.personal(),
    )
    if traced := steps.attempt(lambda: _trace(*call.of_worker())):
        _note_origins(traced, program)
    program.unexchanged = call.unexchanged()
    return program


def _of_function(step: steps.Step) -> Program:
    traced = _trace(step.function, step.state, step.inputs, {})
    program = Program(is_known=True)
    if traced.has_state:
        trained = uses.find(traced.closed, len(traced.paths), ()).trained
        program.parameters = {traced.paths[k] for k in trained}
    _note_origins(traced, program)
    are_copies = [
        k < len(traced.paths) and _is_stack_of_copies(x)
        for k, x in enumerate(traced.given)
    ]
    flows.follow(traced.closed, are_copies, program)
    return program


class _Traced(NamedTuple):
    """A step's jaxpr. Its inputs begin with the state, and so may its outputs."""

    closed: Any
    given: list  # its inputs
    paths: list[Path]  # of the state's arrays
    has_state: bool  # among its outputs


def _trace(function: Any, state: Any, inputs: tuple, named: dict) -> _Traced:
    flat, given = steps.Flat.of(function, state, inputs, named)
    has_state = False

    def state_first(*given):
        nonlocal has_state
        result, changed = flat.call(given)
        new = steps.find_state(result, state)[1]
        new = changed if new is None else new
        has_state = new is not None
        carried = flat.state.pick(arrays.leaves(new).values()) if has_state else []
        return carried, trees.flatten(result)[0]

    closed = jax.make_jaxpr(state_first)(*given)
    paths = flat.state.pick(trees.paths(flat.state.structure))
    return _Traced(closed, given, paths, has_state)


def _note_origins(traced: _Traced, program: Program) -> None:
    if not traced.has_state:
        return
    found = origins.of_outputs(traced.closed)
    for k, path in enumerate(traced.paths):
        is_passed_on = found[k].copied == k
        (program.passed_on if is_passed_on else program.computed).add(path)
        if not found[k].is_exchanged:
            program.unexchanged.add(path)


def _is_stack_of_copies(x: Any) -> bool:
    if not np.ndim(x) or len(x) > jax.device_count():
        return False
    return arrays.has_equal_rows(arrays.of_all_processes(arrays.on_host(x)))
