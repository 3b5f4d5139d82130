"""Count the traffic between the workers of a run."""

import functools
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec as P

from bagua_jax import (
    Workers,
    branches,
    buckets,
    primitives,
    wire,
    worker_local,
)
from bagua_jax._internal import warning
from bagua_jax._internal.compiling import optimized_text
from bagua_jax._internal.workarounds import late_devices
from bagua_jax.experiments._config import own_code
from bagua_jax.experiments._setup import building, catalog, personal, server
from bagua_jax.experiments._step import scalars, statistics
from bagua_jax.experiments._step.devices import MAX_HOST_DEVICES
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.step import functions, model_state
from bagua_jax.experiments.config.messages import describe_exception
from bagua_jax.experiments.tasks import Task
from bagua_jax.primitives import collectives

_ANY_RATE = 1e-6
WIRE_METRICS = (
    "bytes_per_worker",
    "messages_per_worker",
    "warmup_bytes_per_worker",
    "warmup_steps",
)


@jax.disable_jit(False)
def host_text(parts: RunParts) -> str | None:
    """Compile the step of a simulated run for host devices, to count its traffic.

    A cheap loss stands in for the task's, which may compile slowly, or only for GPUs.

    Returns:
        Optimized HLO. For more than 256 workers at once: StableHLO for a server's
        cohort, and otherwise ``None``.

    Warns:
        UserWarning: if the step cannot be compiled so. The result is then ``None``.
    """
    run = parts.run
    host = _host_devices()
    if max(len(host), MAX_HOST_DEVICES) < run.taking and not server.has_server(run):
        return None
    try:
        if len(host) < run.taking <= MAX_HOST_DEVICES:
            host = late_devices.cpus(run.taking)
        if len(host) < run.taking or (
            server.has_server(run) and jax.process_count() > 1
        ):
            lowered = _lower(parts, Workers.abstract(run.taking))
            return lowered.as_text(debug_info=True)
        workers = Workers.devices(server.of_cohort(run).shape, devices=host)
        lowered = _lower(parts, workers)
        # It never runs, and its machine code does not affect its collectives.
        return optimized_text(lowered, host, xla_backend_optimization_level=0)
    except Warning:
        raise
    except Exception as error:
        warning.warn(
            f"{run.label}: bytes are not counted: {describe_exception(error)}."
        )
        return None


def at_any_rate(parts: RunParts) -> RunParts:
    """Fix a constant learning rate, so that the next one needs no new compilation.

    It does not change the messages of the library's algorithms and optimizers. Several
    rates stay, because an algorithm may compare them; but not with its outer rate.
    """
    run = parts.run
    if own_code.has_own_code(run.identity | {"task": ""}):
        return parts
    rates = {k: x for k, x in scalars.of(run).items() if "learning_rate" in k}
    rates = {place: x for place, x in rates.items() if "outer_optimizer" not in place}
    if not catalog.uses_optimizer(run.algorithm):
        rates = {place: x for place, x in rates.items() if place[0] != "optimizer"}
    if len({*rates.values()}) != 1 or any(k[-1] != "learning_rate" for k in rates):
        return parts
    return parts.with_numbers(dict.fromkeys(rates, _ANY_RATE))


def _lower(parts: RunParts, workers: Workers) -> jax.stages.Lowered:
    run = parts.run
    initial = parts.shapes
    axis = workers.axis_name
    counted = at_any_rate(parts.of_cohort).with_task(_stand_in(parts.task))
    init, step = functions(counted, axis)

    aggregator = building.aggregator_of(run)

    def mean(tree):
        if aggregator:
            rows = (collectives.all_gather(x, workers.axes[0]) for x in tree)
            combined = [statistics.combined(aggregator, x) for x in rows]
            return worker_local(optax.tree.cast_like(combined, tree), axis)
        return worker_local(
            primitives.exact_mean(tree, buckets.plan(tree), axis_name=axis), axis
        )

    def with_model_state(state, batch, is_last):
        state, report = step(state, batch)
        sent = model_state(state) if server.has_server(run) else None
        if sent is not None and personal.has_own_models(run):
            _, is_kept = personal.kept(run, parts.task)
            sent = jax.tree.map(lambda kept, x: None if kept else x, is_kept, sent)
        sent = jax.tree.leaves(sent)
        sent = [x for x in sent if jnp.issubdtype(x.dtype, jnp.floating)]
        return (
            state,
            report,
            sent and branches.update_every(is_last, building.period(run), mean, sent),
        )

    in_specs = workers.specs(init, initial), workers.spec, P()
    batch = jax.ShapeDtypeStruct((run.taking, run.accumulate), jnp.float32)
    state = jax.eval_shape(workers.spmd(init), initial)
    args = workers.placed((state, batch, jax.ShapeDtypeStruct((), bool)), in_specs)
    traced = workers.spmd(with_model_state, in_specs=in_specs).trace(*args)
    return traced.lower(lowering_platforms=("cpu",))


def _stand_in(task: Task) -> Task:
    """Return a task with the same parameters and state, whose samples are numbers."""

    def loss(params, batch, key=None, state=None):
        value = sum(jnp.sum(abs(x - batch[0]) ** 2) for x in jax.tree.leaves(params))
        return value if task.init_state is None else (value, state)

    return task._replace(loss=loss, weight=task.weight and jnp.sum)


def _host_devices() -> list[Any]:
    try:
        return jax.devices("cpu")
    except RuntimeError:  # JAX_PLATFORMS leaves the CPU out
        return []


def wire_facts(
    text: str | None, arguments: Mapping[str, Any], params: Any
) -> dict[str, Any] | None:
    """Count the traffic of a worker per step, during and after the warm-up.

    Args:
        text: the step as :func:`host_text` returns it.
        arguments: arguments of the algorithm.
        params: parameters of one worker, or their shapes.

    Returns:
        A dict with the bytes and messages per worker and step after the warm-up, the
        bytes during the warm-up, and the length of the warm-up. It also lists all
        collectives of both phases, from which the time on any network can be predicted.
        Its key ``parts`` is the number of buckets of a gradient. ``None``, with a
        warning, if the step cannot be counted.
    """
    if text is None:
        return None
    try:
        steady, first = _count_phases(text)
    except ValueError as error:
        warning.warn(f"bytes are not counted: {error}")
        return None
    facts = (
        steady.bytes_per_worker,
        steady.messages_per_worker,
        first.bytes_per_worker,
        warmup_steps(arguments),
    )
    parts = len(jax.tree.leaves(params))
    if "bucket_bytes" in arguments:
        parts = len(buckets.plan(params, arguments["bucket_bytes"]).buckets)
    return dict(zip(WIRE_METRICS, facts, strict=True)) | {
        "collectives": steady.records(),
        "warmup_collectives": first.records(),
        "parts": parts,
    }


@functools.lru_cache(maxsize=1)  # runs that share a program have the same text
def _count_phases(text: str) -> tuple[wire.WireCount, wire.WireCount]:
    count = wire.count if text.lstrip().startswith("HloModule") else wire.intended
    return count(text), count(wire.in_warmup(text))


def warmup_steps(arguments: Mapping[str, Any]) -> int:
    """Return the number of warm-up steps from an algorithm's arguments."""
    return arguments.get("warmup_steps") or 0
