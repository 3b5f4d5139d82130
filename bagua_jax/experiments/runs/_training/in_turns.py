"""Train the runs of a grid one after the other, in one program.

Unlike :mod:`.batched`, this needs only the memory of one run, and works on devices.
"""

from typing import Any

from jax.sharding import PartitionSpec as P

from bagua_jax import Workers
from bagua_jax._internal import debugging
from bagua_jax.experiments.config import Run, catalog
from bagua_jax.experiments.runs._training.counting import host_text
from bagua_jax.experiments.runs._training.program import (
    Cohorts,
    Program,
    initial_params,
    replica_checksums,
)
from bagua_jax.experiments.runs._training.sharing import BoundStep, Grid
from bagua_jax.experiments.runs._training.step import functions
from bagua_jax.experiments.tasks import Task


def obstacle(run: Run) -> str:
    """Return why runs cannot take turns in one program, or "" if they can."""
    if debugging.is_on():
        return "a debugging flag of JAX is set"
    for name in "overlap", "background":
        if getattr(run, name):
            return f"{name} is set"
    return ""


def build(
    grid: Grid,
    run: Run,
    task: Task,
    workers: Workers,
    batch: Any,
    roles: Cohorts | None,
) -> Program:
    """Return the program of a grid, with the first state and the numbers of one run.

    The other arguments are those of ``program.build``.
    """
    initial = initial_params(run, task)
    numbers = grid.numbers(run)
    mesh: Any = workers.mesh

    def init_and_step(numbers):
        return functions(grid.with_numbers(run, numbers), task, workers.axis_name)

    def init_run(params, numbers):
        return init_and_step(numbers)[0](params)

    def step_run(state, batch, numbers):
        return init_and_step(numbers)[1](state, batch)

    def map_over_workers():
        if roles is not None:
            init = roles.init(workers, init_run)
            return init, roles.step(workers, step_run, P()), None
        specs = workers.specs(init_run, initial, numbers)
        step = workers.spmd(
            step_run,
            in_specs=(specs, workers.spec, P()),
            donate_argnums=() if mesh is None else (0,),
        )
        init = workers.spmd(init_run, in_specs=P())
        return init, step, replica_checksums(workers, specs)

    init, step, checksums = grid.once("functions", map_over_workers)
    state = init(initial, numbers)
    text = None
    if mesh is not None and roles is None:  # otherwise the caller compiles it
        args = state, workers.stack(batch), numbers
        step = grid.compile_step(step, args, mesh.devices.flat)
        if workers.per_device > 1:
            text = grid.once("text", lambda: host_text(run, task, initial))
        else:
            text = grid.once("text", step.as_text)
    stacked = catalog.entry(run.algorithm.name).own_params
    return Program(workers, state, BoundStep(step, numbers), checksums, text, stacked)
