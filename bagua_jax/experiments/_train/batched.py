"""Train many simulated runs as one program, with their hyperparameters as inputs.

The program is that of one run under ``jax.vmap``, with an axis of R runs around the
axis of workers. That saves tracing, compilation, and the fixed cost of each call and
operation, but no arithmetic: every run has its own parameters. On a CPU, cheap steps
get faster, and expensive ones a little slower (``python -m benchmarks.shared_runs``).
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import Workers
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.data.feed import feed
from bagua_jax.experiments._setup.data.inputs import data_of
from bagua_jax.experiments._step import scalars
from bagua_jax.experiments._step.gradients import gradient, is_stateful
from bagua_jax.experiments._step.needs import needs_of
from bagua_jax.experiments._step.program import (
    Cohorts,
    Program,
    TrainState,
    host_text,
    initial_params,
    over_workers,
)
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.scalars import kind as kind
from bagua_jax.experiments._step.scalars import with_inputs as with_inputs
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments._step.step import Turn
from bagua_jax.experiments.tasks import Task
from bagua_jax.training._per_worker import simulating

_MAX_STEP_FLOPS = 1e7
"""FLOPs per step above which batching runs gives no speedup on a CPU."""
_MAX_RUN_FLOPS = 4e11
"""FLOPs per run (about 20 s) above which batching loses more time through slower steps
than it saves by tracing only once."""
_MAX_WORKERS = 1_024
"""Maximum number of workers, summed over all runs that are batched together."""


def cannot_batch_reason(run: Run, task: Task) -> str:
    """Return why a run cannot be batched with others, or "" if it can."""
    if run.where != "simulate":
        return f"where is {run.where}"
    for name in ("track", "resume_from", "start_from", "local_epochs"):
        if getattr(run, name):
            return f"{name} is set"
    if 2 * run.workers > _MAX_WORKERS:
        return f"a run has {run.workers:,} workers"
    like = jax.eval_shape(task.init, jax.random.key(0))
    size = sum(math.prod(x.shape) for x in jax.tree.leaves(like))
    # Ignore errors in the task here: they are reported when the run is trained.
    with contextlib.suppress(Exception):
        traced = _traced_gradient(run, task)
        if reason := simulating.why_runs_take_turns(traced.jaxpr, size, _MAX_WORKERS):
            return reason
        work = _flops(run, traced) if jax.default_backend() == "cpu" else 0
        if work > max(_MAX_STEP_FLOPS, _MAX_RUN_FLOPS / run.steps):
            return (
                f"{run.steps:,} steps of {work / 1e6:,.0f} MFLOP are no faster in "
                "a batch of runs"
            )
    return ""


def flops(run: Run, task: Task) -> float:
    """Return XLA's estimate of the FLOPs of a step's gradients, or 0 if unknown."""
    return _flops(run, _traced_gradient(run, task))


def _flops(run: Run, gradient: jax.stages.Traced) -> float:
    cost = gradient.lower().cost_analysis() or {}
    return run.taking * run.accumulate * cost.get("flops", 0.0)


def _traced_gradient(run: Run, task: Task) -> jax.stages.Traced:
    """Trace one worker's gradient of one batch."""
    params = jax.eval_shape(task.init, jax.random.key(0))
    data = data_of(run, task)
    size = feed(run, data).batch_size // run.accumulate
    batch = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(
            (size, *x.shape[1:]), jax.dtypes.canonicalize_dtype(x.dtype)
        ),
        data.train,
    )
    one_batch = dataclasses.replace(run, accumulate=1)
    return jax.jit(gradient(one_batch, task, jax.value_and_grad)).trace(params, batch)


def batches(runs: Sequence[Run]) -> Iterator[Sequence[Run]]:
    """Divide runs with the same :func:`kind` into batches of similar size."""
    timelines = dict.fromkeys(run._timeline for run in runs)
    if len(timelines) > 1:  # each has its own steps, but they share the program
        for timeline in timelines:
            yield from batches([run for run in runs if run._timeline is timeline])
        return
    each = max(1, _MAX_WORKERS // runs[0].workers)
    each = math.ceil(len(runs) / math.ceil(len(runs) / each))
    for first in range(0, len(runs), each):
        yield runs[first : first + each]


def splits(
    runs: Sequence[Run], places: Sequence[scalars.Place] = ()
) -> list[Sequence[Run]]:
    """Split runs that cannot share a program into smaller groups.

    Runs with equal numbers at ``places`` stay together; by default those that differ
    only in their seed. If that leaves a single group, each run gets its own group.
    """
    found: dict[tuple, list[Run]] = {}
    for run in runs:
        numbers = scalars.of(run)
        chosen = places or sorted(numbers.keys() - scalars.SEEDS)
        found.setdefault(tuple(numbers[x] for x in chosen), []).append(run)
    return [*found.values()] if len(found) > 1 else [[run] for run in runs]


def build(
    of_runs: Sequence[RunParts],
    workers: Workers,
    batches: Sequence[Any],
    *,
    roles: Cohorts | None = None,
    shared: Sequence[int] | None = None,
    grid: Grid | None = None,
) -> Program:
    """Make one program of several runs with the same :func:`kind`.

    Args:
        of_runs: the parts of each run, with one task.
        workers: simulated workers.
        batches: one batch per run, with leaves [workers, batch size, ...].
        roles: for runs with a server. The workers are then one cohort.
        shared: for each run, the index of its batch among those that a step gets. By
            default a step gets one for each run.
        grid: if the runs are a part of one, so that all parts have the same inputs.

    Raises:
        Exception: if the algorithm needs the concrete value of an argument that is
            traced here, for example to check its range.
    """
    parts = of_runs[0]
    run = parts.run
    task = parts.task
    runs = [own.run for own in of_runs]
    listed = [*map(scalars.of, runs)]
    grid = grid or Grid(runs)
    has_keys = is_stateful(task) or "seed" in needs_of(run, task).reads
    differ = [x for x in grid.places if has_keys or x != scalars.SEED]
    real = np.float64 if run.compute == "float64" else np.float32
    dtypes = [np.int32 if x in scalars.SEEDS else real for x in differ]
    numbers = [
        [dtype(own[place]) for place, dtype in zip(differ, dtypes, strict=True)]
        for own in listed
    ]

    initial = [initial_params(run, task) for run in runs]
    args = initial[0], numbers[0]
    start, step, _ = grid.once(
        "batched functions",
        lambda: over_workers(parts, workers, roles, differ, args),
    )
    batch, batch_axes = batches[0], cast(Any, 0)
    if roles is not None:  # the rounds of all runs end together
        batch = Turn(batch, np.zeros(run.taking, np.int32), None)
        batch_axes = Turn(0, 0, None)
    states = [start(*own) for own in zip(initial, numbers, strict=True)]
    table = jax.tree.map(lambda *x: np.stack(x), *numbers)
    batch = jax.tree.map(lambda x: np.broadcast_to(x, (len(runs), *x.shape)), batch)
    batch = batch._replace(is_last=np.True_) if roles else batch
    own = _per_run_leaves(step, states, (batch_axes, 0), batch, table)
    axes = _vmap_axes(own)

    @jax.jit
    def step_all_runs(table, state, batch):
        if shared is None:
            return jax.vmap(step, (axes, batch_axes, 0), (axes, 1))(state, batch, table)
        rows, back = _grid(shared)
        of_batch = jax.vmap(step, (axes, None, 0), (axes, 1), axis_size=rows.shape[1])
        state = jax.tree.map(lambda is_own, x: x[rows] if is_own else x, own, state)
        state, reports = jax.vmap(of_batch, (axes, batch_axes, 0), (axes, 1))(
            state, batch, [x[rows] for x in table]
        )
        state = jax.tree.map(lambda is_own, x: x[back] if is_own else x, own, state)
        return state, reports[:, *back]

    text = grid.once("text", lambda: host_text(parts))
    stacked = catalog.entry(run.algorithm.name).own_params
    program = Program(workers, states[0], step, None, text, stacked, own)
    seeds = [run.seed for run in runs]
    layout = tuple(map(seeds.index, seeds)), tuple(jax.tree.leaves(own))
    of_layout = grid.once(("batched step", layout), lambda: step_all_runs)
    of_all = jax.tree_util.Partial(of_layout, jax.device_put(table))
    return program._replace(state=program.join(states), step=of_all)


def _grid(shared: Sequence[int]) -> tuple[np.ndarray, tuple[np.ndarray, np.ndarray]]:
    """Arrange runs in a row for each batch; also return where each run is.

    >>> grid, back = _grid([0, 1, 0])
    >>> grid.tolist(), grid[back].tolist()
    ([[0, 2], [1, 1]], [0, 1, 2])
    """
    rows = [np.flatnonzero(np.equal(shared, k)) for k in range(max(shared) + 1)]
    grid = np.array([np.resize(row, max(map(len, rows))) for row in rows])
    columns = [shared[:i].count(k) for i, k in enumerate(shared)]
    return grid, (np.array(shared), np.array(columns))


def _vmap_axes(own: Any) -> Any:
    return jax.tree.map(lambda is_own: 0 if is_own else None, own)


def _per_run_leaves(
    step: Callable[..., Any], states: Sequence[TrainState], axes: tuple, *inputs: Any
) -> Any:
    """Find the leaves of the state that differ between runs.

    The other leaves are stored once for all runs. That matters for counters: under
    ``vmap``, a conditional on a batched counter computes both branches in every step.
    """

    def differ(first, *others):
        return not all(
            np.array_equal(_unwrap_key(first), _unwrap_key(x)) for x in others
        )

    own = jax.tree.map(differ, *states)
    while True:
        like = jax.tree.map(
            lambda is_own, x: (
                jax.ShapeDtypeStruct((len(states), *x.shape), x.dtype) if is_own else x
            ),
            own,
            states[0],
        )
        found, _ = _mapped_leaves(step, (_vmap_axes(own), *axes), like, *inputs)
        grown = jax.tree.map(lambda a, b: a or b, own, found)
        if grown == own:
            return own
        own = grown


def _unwrap_key(x: jax.Array) -> Any:
    is_key = jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
    return jax.random.key_data(x) if is_key else x


def _mapped_leaves(fn: Callable[..., Any], in_axes: Any, *args: Any) -> Any:
    """Find which outputs of a function get a batch axis under ``vmap``."""
    found: list[Any] = []

    @jax.custom_batching.custom_vmap
    def record_mapped(out):
        return out

    @record_mapped.def_vmap
    def _(size, is_mapped, out):
        del size
        found[:] = is_mapped
        return out, is_mapped[0]

    jax.eval_shape(jax.vmap(lambda *x: record_mapped(fn(*x)), in_axes=in_axes), *args)
    return found[0]
