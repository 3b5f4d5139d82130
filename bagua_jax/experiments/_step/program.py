"""The program of a run: its step, mapped over its workers."""

import functools
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from bagua_jax import (
    Workers,
    diagnostics,
    worker_local,
)
from bagua_jax._internal import debugging
from bagua_jax._internal.compiling import compile_once as compile_once
from bagua_jax._internal.compiling import (
    forget_compiled as forget_compiled,
)
from bagua_jax._internal.jaxprs import seeded
from bagua_jax.experimental import programs
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._config.timeline import CLOCK_METRICS
from bagua_jax.experiments._setup import catalog, server
from bagua_jax.experiments._step import background, float64, outer_model, scalars
from bagua_jax.experiments._step.counting import WIRE_METRICS, host_text
from bagua_jax.experiments._step.counting import warmup_steps as warmup_steps
from bagua_jax.experiments._step.counting import wire_facts as wire_facts
from bagua_jax.experiments._step.gradients import gradient as gradient
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.sharing import BoundStep, Grid
from bagua_jax.experiments._step.step import TrainState, functions
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Task


class Cohorts(Protocol):
    """Maps the functions of a worker over the cohorts of a server."""

    def init(self, workers: Workers, init: Callable[..., Any]) -> Callable[..., Any]:
        """Return the jitted function that makes the first state of a run."""
        ...

    def step(
        self, workers: Workers, step: Callable[..., Any], *more: P
    ) -> Callable[..., Any]:
        """Return ``(state, Turn, *more) -> state, reports``, jitted."""
        ...


class Program(NamedTuple):
    """The compiled program of a run, or of several runs at once.

    In the shapes below, n is the number of workers, and B the batch size of a worker.

    Attributes:
        workers: the workers.
        state: the initial state, on its devices.
        step: ``(state, batch) -> state, reports``. Leaves of the batch are
            [n, B, ...], from ``workers.stack``; reports are [n, numbers], see
            :func:`functions`. With a server, see :class:`Cohorts`.
        checksums: ``state -> [n]``, a checksum of each worker's copy of the leaves that
            all workers share.
        text: optimized HLO of the step with one device per worker; ``None`` if there
            are too few devices to compile it.
        stacked: whether each worker has its own parameters.
        own: ``None`` for one run. For R runs (see :mod:`.batched`) a tree that says
            which leaves of the state have a leading axis of runs; leaves of the batch
            are then [R, n, B, ...], and reports are [n, R, numbers].
    """

    workers: Workers
    state: Any
    step: Callable[[TrainState, Any], tuple[TrainState, jax.Array]]
    checksums: Callable[[TrainState], jax.Array] | None
    text: str | None
    stacked: bool
    own: Any = None

    def feed(self, batches: Sequence[Any]) -> Any:
        """Combine one batch per run (leaves [local workers, batch size, ...])."""
        if self.own is None:
            return self.workers.stack(batches[0])
        return jax.tree.map(lambda *rows: np.stack(rows), *batches)

    def join(self, states: Sequence[TrainState]) -> TrainState:
        """Join the states of all runs."""
        if self.own is None:
            return states[0]
        stack = functools.partial(_on_host, lambda *rows: np.stack(rows))
        return jax.tree.map(
            lambda is_own, *x: stack(*x) if is_own else x[0], self.own, *states
        )

    def part(self, state: TrainState, run: int) -> TrainState:
        """Return the state of one run, as if it had been trained alone."""
        if self.own is None:
            return state
        row = functools.partial(_on_host, lambda x: x[run])
        return jax.tree.map(lambda is_own, x: row(x) if is_own else x, self.own, state)


def _on_host(fn: Callable[..., Any], *arrays: jax.Array) -> jax.Array:
    """Rearrange arrays or keys with NumPy, which compiles nothing."""
    if not jnp.issubdtype(arrays[0].dtype, jax.dtypes.prng_key):
        return jax.device_put(fn(*map(np.asarray, arrays)))
    data = _on_host(fn, *map(jax.random.key_data, arrays))
    return jax.random.wrap_key_data(data, impl=jax.random.key_impl(arrays[0]))


def build(
    parts: RunParts,
    workers: Workers,
    batch: Any,
    *,
    roles: Cohorts | None = None,
    donate: bool = False,
    counts: bool = True,
    grid: Grid | None = None,
) -> Program:
    """Compile the program of a run.

    The step of a simulation is also compiled for host devices, to count the traffic
    that it would have.

    Args:
        parts: of the run.
        workers: the workers.
        batch: one batch of this process, with leaves [local workers, batch size, ...].
        roles: for a run with a server. The workers are then one cohort.
        donate: whether a step on devices overwrites the state that it is given.
        counts: whether a simulation gets its ``text``.
        grid: the runs that take turns in this program, with their numbers as inputs.

    Raises:
        ConfigError: if ``overlap`` is set and the devices are not CPUs, or if
            ``background`` cannot be used.
    """
    run = parts.run
    stacked = catalog.entry(run.algorithm.name).own_params
    is_in_background = background.applies_to(run)
    initial = initial_params(run, parts.task)
    grid = grid if grid and grid.places else Grid()
    numbers = [grid.numbers(run)] if grid.places else []

    def bound(step: Any) -> Any:
        return BoundStep(step, *numbers) if numbers else step

    args = initial, *numbers
    init, mapped, checksums = grid.once(
        "functions",
        lambda: over_workers(parts, workers, roles, grid.places, args, donate),
    )
    text = host_text(parts) if counts and workers.mesh is None else None
    state = init(*args)
    if roles is not None or workers.mesh is None:  # the caller compiles it
        return Program(workers, state, bound(mapped), checksums, text, stacked)
    if debugging.is_eager():
        raise ConfigError(
            f"where: jax_disable_jit needs simulated workers; got {run.where}. Use "
            "--where simulate."
        )
    mesh: Any = workers.mesh
    args = state, workers.stack(batch), *numbers
    step = grid.compile_step(mapped, args, mesh.devices.flat)
    # With several workers on a device, the compiled step has the bytes of a device.
    on_hosts = functools.partial(host_text, parts)
    text = grid.once("text", on_hosts if workers.per_device > 1 else step.as_text)
    if is_in_background:
        state, step, checksums = _in_background(workers, parts, initial, state)
    elif run.overlap:
        step = _split_step_for_overlap(workers, parts, initial)
        step(state, workers.stack(batch))  # compile before steps are timed
    elif debugging.is_on():
        step = mapped
    return Program(workers, state, bound(step), checksums, text, stacked)


def over_workers(
    parts: RunParts,
    workers: Workers,
    roles: Cohorts | None,
    places: Sequence[scalars.Place],
    args: tuple,
    donate: bool = False,
) -> tuple[Any, Any, Any]:
    """Return ``init``, ``step`` and ``checksums`` for all workers.

    ``args`` are those of ``init``: parameters, and perhaps the numbers at ``places``.
    ``step`` then takes these numbers after its state and batch.
    """

    def with_numbers(numbers):
        inputs = dict(zip(places, numbers, strict=True))
        return functions(parts.with_numbers(inputs), workers.axis_name)

    def init_run(params, numbers):
        return with_numbers(numbers)[0](params)

    def step_run(state, batch, numbers):
        return with_numbers(numbers)[1](state, batch)

    more = [P()] * (len(args) - 1)
    if more and not any(map(parts.reaches_algorithm, places)):
        parts.algorithm(workers.axis_name)  # outside of the traces, which share it
    if more:
        init = init_run
        step = step_run
    else:
        init, step = functions(parts, workers.axis_name)
    if roles is not None:
        return roles.init(workers, init), roles.step(workers, step, *more), None
    if not background.applies_to(parts.run):  # its steps do not see the outer model
        field = outer_model.field_of(parts, workers.axis_name)
        init, step = outer_model.keeping_statistics(init, step, field)
    specs = workers.specs(init, *args)
    donated = (0,) if donate and workers.mesh is not None else ()
    step = workers.spmd(step, (specs, workers.spec, *more), donate_argnums=donated)
    return workers.spmd(init, P()), step, replica_checksums(workers, specs)


def initial_params(run: Run, task: Task) -> Any:
    """Return the parameters of one worker before the first step, on the host."""
    made = seeded.call(task.init, jax.random.key(run.seed))
    jax.block_until_ready(made)  # it raises if memory is short, where device_get hangs
    return float64.cast(run, jax.device_get(made))


def _in_background(workers: Workers, parts: RunParts, initial: Any, state: Any):
    init, step = functions(parts, workers.axis_name, exchanges=False)
    specs = workers.specs(init, initial)
    train = workers.spmd(step, in_specs=(specs, workers.spec))
    algorithm = parts.algorithm(workers.axis_name)
    steps = background.Background(algorithm, workers, initial)
    checksums = replica_checksums(workers, specs)
    return (
        steps.place(state),
        functools.partial(steps.step, train),
        lambda state: checksums(steps.alone(state)),
    )


def _split_step_for_overlap(workers: Workers, parts: RunParts, initial: Any):
    platform = jax.default_backend()
    if platform != "cpu":
        raise ConfigError(
            f"overlap: works only on CPUs, and the workers are on {platform}. On that "
            "platform XLA can overlap exchanges inside one program: see "
            "docs/overlap.md."
        )
    field = outer_model.field_of(parts, workers.axis_name)
    init, step = functions(parts, workers.axis_name)
    init, step = outer_model.keeping_statistics(init, step, field)
    specs = workers.specs(init, initial)
    return programs.split(workers, step, in_specs=(specs, workers.spec))


def replica_checksums(workers: Workers, specs: Any) -> Callable[[Any], Any]:
    """Make the function that checksums each worker's copy of the shared leaves.

    Args:
        workers: workers on devices.
        specs: partition specs of the state's leaves; all workers share the leaves with
            ``P()``.

    Returns:
        A function from the state to one uint32 per worker. It communicates nothing.
        Unless each worker has a CPU device of this process, it compiles on first use.
    """
    is_spec = lambda x: isinstance(x, P)  # noqa: E731
    shared = [spec == P() for spec in jax.tree.leaves(specs, is_leaf=is_spec)]

    def replicas(state):
        leaves = zip(jax.tree.leaves(state), shared, strict=True)
        return [x for x, is_shared in leaves if is_shared]

    def checksum(state):
        own = diagnostics.replica_checksum(replicas(state))
        return worker_local(own, workers.axis_name)

    mesh = workers.mesh
    if isinstance(mesh, Mesh) and mesh.size == workers.num_workers:
        if not mesh.is_multi_process and mesh.devices.flat[0].platform == "cpu":
            return lambda state: _checksums_on_host(replicas(state), mesh)
    return workers.spmd(checksum, in_specs=(specs,))


def _checksums_on_host(leaves: Sequence[jax.Array], mesh: Mesh) -> np.ndarray:
    """Read each CPU device's copies where they are, so that nothing is compiled."""
    sums = dict.fromkeys(mesh.devices.flat, 0)
    for leaf in leaves:
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            leaf = jax.random.key_data(leaf)
        if isinstance(leaf, jax.Array) and leaf.devices() == sums.keys():
            for copy in leaf.addressable_shards:
                data = np.asarray(copy.data).reshape(-1).view(np.uint8)
                sums[copy.device] = zlib.crc32(data.data, sums[copy.device])
    return np.array([*sums.values()], np.uint32)


def metric_names(run: Run, judged: Sequence[str]) -> dict[bool, list[str]]:
    """List the metrics that a run will have.

    Args:
        run: the run.
        judged: metrics of the task's evaluation.

    Returns:
        Two lists of names. The key ``False`` maps to the metrics of the summary,
        without timings; traffic metrics are named ``wire/...``. The key ``True`` maps
        to the metrics that are recorded per step.
    """
    names = [f"eval/{name}" for name in judged]
    if catalog.entry(run.algorithm.name).own_params:
        has_own_models = run.eval_workers and not server.has_server(run)
        ends = ("min", "max", "mean") if has_own_models else ()
        names += [
            f"{n}_worker_{end}" for n in names if "_client_" not in n for end in ends
        ]
        by_step = ["train/loss", *names, "consensus/distance_sq"]
    else:
        by_step = ["train/loss", *names]
    final = [
        "steps",
        "epochs",
        "rounds",
        "diverged",
        "train/loss_last_10",
        *names,
        "consensus/distance_sq",
    ]
    final += CLOCK_METRICS if run.step_seconds else ()
    return {False: final + [f"wire/{name}" for name in WIRE_METRICS], True: by_step}
