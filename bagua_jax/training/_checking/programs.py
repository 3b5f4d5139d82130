"""Trace a step, and collect the facts of its program."""

from typing import Any

import jax
import numpy as np

from bagua_jax.training._checking import arrays, flows, steps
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
    return Program(
        is_known=True,
        local_workers=count,
        placements={"weight"},
        algorithms=steps.attempt(lambda: flows.algorithms_in(call.jaxpr())) or set(),
        cuts=cuts,
        has_own_noise=bool(draws["own"]),
        has_same_noise=bool(draws["equal"]),
        has_one_gradient=count > 1 and not cuts and not draws["own"],
        differs_only_by_noise=count > 1 and not cuts,
        built_in=call.built_in,
    )


def _of_function(step: steps.Step) -> Program:
    flat, given = steps.Flat.of(step.function, step.state, step.inputs)
    paths = flat.state.pick(trees.paths(flat.state.structure))
    has_state = False

    def state_first(*given):
        nonlocal has_state
        result, changed = flat.call(given)
        state = steps.find_state(result, step.state)[1]
        state = changed if state is None else state
        has_state = state is not None
        carried = flat.state.pick(arrays.leaves(state).values()) if has_state else []
        return carried, trees.flatten(result)[0]

    closed = jax.make_jaxpr(state_first)(*given)
    program = Program(is_known=True)
    if has_state:
        trained = uses.find(closed, len(paths), ()).trained
        program.parameters = {paths[k] for k in trained}
    are_copies = [
        k < len(paths) and _is_stack_of_copies(x) for k, x in enumerate(given)
    ]
    flows.follow(closed, are_copies, program)
    return program


def _is_stack_of_copies(x: Any) -> bool:
    if not np.ndim(x) or len(x) > jax.device_count():
        return False
    return arrays.has_equal_rows(arrays.of_all_processes(arrays.on_host(x)))
