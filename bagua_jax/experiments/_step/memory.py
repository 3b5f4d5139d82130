"""Predict the memory of a simulation, and find a setting with which it fits."""

import contextlib
import dataclasses
import warnings
from collections.abc import Iterator
from typing import Any

import jax

from bagua_jax import Workers
from bagua_jax._internal.jaxprs import sizes
from bagua_jax._internal.system import target
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building, server
from bagua_jax.experiments._setup.data import precision
from bagua_jax.experiments._step import gradients, program, stepping
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Data, Task

# Generous bounds, which spare small models a trace or a compilation.
_MOST_COPIES = 32  # of the parameters, for each worker
_MOST_ARRAYS = 8  # of activations, for each result of a product
_SMALL = 10**8  # bytes


def applies_to(run: Run) -> bool:
    """Return whether all workers are on one device; a server has its own check."""
    return run.where == "simulate" and not server.has_server(run)


def require_room_for_states(parts: RunParts, data: Data) -> None:
    """Raise ``MemoryError`` before states are made that would exhaust the memory."""
    run = parts.run
    copies = _MOST_COPIES * run.workers * _bytes(parts.shapes)
    if applies_to(run) and copies > target.current().memory_bytes:
        least = _Step(run, parts.task, data).least_bytes
        target.require_room(least, "its states and gradients need")


def prediction(run: Run, task: Task, data: Data) -> str:
    """Say how much memory a run needs. Nothing is allocated, but it may be compiled.

    Raises:
        ConfigError: if it needs more than the device has.
    """
    device = target.current()
    step = _Step(run, task, data)
    if step.most_bytes < _SMALL:
        return f"predicted memory: less than {target.gigabytes(_SMALL)}"
    try:
        target.require_room(step.least_bytes, "its states and gradients need")
        target.require_room(needed := step.compiled_bytes(), "its step needs")
    except MemoryError as error:
        raise ConfigError(
            f"algorithms.{run.label}: {error}. {cure(run, task, data)} For another "
            f"device, use `bagua-jax plan CONFIG --cluster 1:h100 --per-device "
            f"{run.workers}`."
        ) from None
    return (
        f"predicted memory: {target.gigabytes(needed)} of "
        f"{target.gigabytes(device.memory_bytes)} on {device.device.device_kind}"
    )


def cure(run: Run, task: Task, data: Data) -> str:
    """Name the nearest setting that fits, by compiling smaller ones."""
    room = 0.95 * target.current().memory_bytes  # for data, and for the evaluation
    for other in _smaller(run):
        with contextlib.suppress(ConfigError, ValueError):  # as for too few workers
            step = _Step(other, task, data)
            if step.least_bytes < room and (needed := step.compiled_bytes()) < room:
                return f"{_flags(run, other)} needs {target.gigabytes(needed)}."
    return "Use a smaller model: not even one worker with one sample at a time fits."


def _smaller(run: Run) -> Iterator[Run]:
    """Yield the run with smaller micro-batches, and then with fewer workers."""
    size = run.batch_size
    batches = [run]
    while size != "full" and size > 1:
        size = max(k for k in range(1, max(1, size // 4) + 1) if size % k == 0)
        parts = int(run.samples) // size
        batches.append(dataclasses.replace(run, batch_size=size, accumulate=parts))
    yield from batches[1:]
    workers = run.workers
    while workers := workers // 2:
        for other in batches:
            yield dataclasses.replace(other, workers=workers, per_node=1)


def _flags(run: Run, other: Run) -> str:
    names = ["workers", "per_node", "batch_size", "accumulate"]
    if run.global_batch_size:  # then the batch of a worker follows from the others
        names[2] = "global_batch_size"
        total = other.workers * int(other.samples)
        other = dataclasses.replace(other, global_batch_size=total)
    flags = " ".join(
        f"--{name.replace('_', '-')} {getattr(other, name)}"
        for name in names
        if getattr(other, name) != getattr(run, name)
    )
    if other.workers == run.workers:
        return f"With {flags} it has the same batches, and"
    return f"With {flags} it"


class _Step:
    """The step of a run, for shapes in place of arrays."""

    def __init__(self, run: Run, task: Task, data: Data):
        self._parts = RunParts(building.endless(run), task)
        inputs = stepping.source_of(run, task, data).batch(0, slice(1))
        self._row = precision.shapes(jax.tree.map(lambda x: x[0], inputs))
        self._workers = Workers.simulate(run.shape)

    @property
    def most_bytes(self) -> int:
        run, task, params = self._parts.run, self._parts.task, self._parts.shapes
        batch = self._row.batch if isinstance(self._row, stepping.Inputs) else self._row
        gradient = gradients.gradient(run, task, jax.value_and_grad)
        axes = [*zip(self._workers.axes, self._workers.shape, strict=True)]
        traced = jax.make_jaxpr(gradient, axis_env=axes)(params, batch)
        activations = _MOST_ARRAYS * sizes.of_products(traced.jaxpr.eqns)
        return run.workers * (_MOST_COPIES * _bytes(params) + activations)

    @property
    def least_bytes(self) -> int:
        _, state = self._step_and_state()
        return _bytes(state) + self._workers.num_workers * _bytes(self._parts.shapes)

    def compiled_bytes(self) -> int:
        step, state = self._step_and_state()
        n = self._workers.num_workers
        batch = jax.tree.map(lambda x: x.update(shape=(n, *x.shape)), self._row)
        with warnings.catch_warnings(action="ignore"):
            lowered = jax.jit(step, donate_argnums=0).lower(state, batch)
        return target.bytes_of(lowered.compile())

    def _step_and_state(self) -> tuple[Any, Any]:
        arguments = (self._parts.shapes,)
        with warnings.catch_warnings(action="ignore"):  # the run shows them
            init, step, _ = program.over_workers(
                self._parts, self._workers, None, (), arguments
            )
            return step, jax.eval_shape(init, *arguments)


def _bytes(tree: Any) -> int:
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))
