"""Uplink, downlink, gradients and communication rounds of a run, for its summary."""

import warnings
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, worker_local
from bagua_jax._internal import warning
from bagua_jax.experiments.config import Run, _building, _caches, catalog
from bagua_jax.experiments.tasks import Task
from bagua_jax.wire import _flow, _work
from bagua_jax.wire._links import (
    Links,
    Parts,
    UnknownError,
    count_links,
    parts_of_links,
)

_REASON = "unknown_uplink_or_downlink"
_FREE = ("seed", "learning_rate")  # arguments that cost no bytes


class _Step(NamedTuple):
    links: Links
    work: tuple[float | None, ...]  # batch gradients, full gradients, rounds
    unknown: tuple[str, ...]  # a sentence for each part of the work that is None
    parts: dict[str, Parts]  # of each known link, after the warm-up


_known: dict[Any, list[_Step]] = _caches.new()  # the runs of a sweep share them


def link_facts(run: Run, task: Task, params: Any) -> dict[str, Any]:
    """Count what a worker would send to a server and get back, in bytes per step.

    The algorithm is traced, which needs no devices and compiles nothing.

    Args:
        run: the run.
        task: its task.
        params: parameters of one worker, or their shapes.

    Returns:
        ``uplink_bytes_per_worker`` and ``downlink_bytes_per_worker``, and the same with
        the prefix ``warmup_`` for a step of the warm-up. If a value is unknown it is
        ``None``, and ``unknown_uplink_or_downlink`` has the reason. ``link_parts``
        has the bytes of each known link by line, and their unit under ``per``.

    Warns:
        UserWarning: if a value is unknown.
    """
    facts = {}
    steps = _steps(run, task, params)
    for prefix, step in zip(("", "warmup_"), steps, strict=True):
        facts[f"{prefix}uplink_bytes_per_worker"] = step.links.uplink
        facts[f"{prefix}downlink_bytes_per_worker"] = step.links.downlink
        if step.links.reason:
            facts.setdefault(_REASON, step.links.reason)
    facts["link_parts"] = {"per": "step of a worker"} | steps[0].parts
    if reason := facts.get(_REASON):
        known = facts["uplink_bytes_per_worker"] is not None
        what = "downlink is" if known else "uplink and the downlink are"
        warning.warn(f"{run.label}: the {what} unknown: {reason}")
    return facts


def in_words(parts: Parts | None) -> str:
    """Write the sum that makes a link.

    >>> in_words({"the model": 2560, "field m": 8})
    '2,568 B = 2,560 (the model) + 8 (field m)'
    """
    if not parts:
        return "unknown" if parts is None else "0 B"

    def number(size: float) -> str:
        return f"{size:,.0f}" if size >= 1000 else f"{size:.4g}"

    if len(parts) == 1:
        return f"{number(*parts.values())} B ({''.join(parts)})"
    terms = (f"{number(size)} ({name})" for name, size in parts.items())
    return f"{number(sum(parts.values()))} B = {' + '.join(terms)}"


def work_facts(
    run: Run, task: Task, params: Any, steps: range | None = None
) -> tuple[float | None, ...]:
    """Count a worker's batch gradients, full gradients and rounds in a mean step.

    Branches and coins are weighted by their shares, as for bytes. A gradient whose
    result is not used does not count. The arguments are those of :func:`link_facts`,
    and ``steps``: those of the mean, by default all. It matters if there is a warm-up.

    Warns:
        UserWarning: if a value is unknown. It is then ``None``.
    """
    later, first = _steps(run, task, params)
    for sentence in later.unknown:
        warning.warn(f"{run.label}: {sentence}")
    steps = steps or range(run.steps)
    end = min(steps.stop, run.algorithm.arguments.get("warmup_steps") or 0)
    share = max(0, end - steps.start) / len(steps)
    return tuple(
        None if a is None or b is None else a + share * (b - a)
        for a, b in zip(later.work, first.work, strict=True)
    )


def _steps(run: Run, task: Task, params: Any) -> list[_Step]:
    """Count a step after the warm-up, and one within it."""
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), params)
    entry, layers = catalog.entry(run.algorithm.name), task.stacks()
    arguments = _building.evaluate(run)[0].algorithm.arguments
    options = {k: v for k, v in arguments.items() if k not in _FREE}
    key = entry.factory, repr((options, run.shape, jax.tree.flatten(shapes), layers))
    if key not in _known:
        _known[key] = _count(run, entry.own_params, layers, shapes)
    return _known[key]


def _count(run: Run, own_params: bool, layers: Any, shapes: Any) -> list[_Step]:
    workers = Workers.abstract(run.shape)
    axis, peers = workers.axis_name, workers.axes[0]

    def step(params):
        tx = catalog.transform(run, axis, layers=layers)
        _flow.noted_step(tx, worker_local(params, axis) if own_params else params, axis)
        return ()

    mapped = jax.shard_map(step, mesh=workers.mesh, in_specs=P(), out_specs=())
    with warnings.catch_warnings(action="ignore"):  # the run has shown them
        jaxpr = jax.make_jaxpr(mapped)(shapes)
    size = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(shapes))

    def count(warmup: bool) -> _Step:
        links = count_links(jaxpr, peers, workers.shape[0], size, warmup=warmup)
        gradients, rounds, unknown = (None, None), None, []
        try:
            gradients = _work.count_gradients(jaxpr, peers, warmup=warmup)
        except UnknownError as error:
            unknown.append(f"the epochs are unknown: {error}")
        try:
            rounds = _work.count_rounds(jaxpr, peers, warmup=warmup)
        except UnknownError as error:
            unknown.append(f"the communication rounds are unknown: {error}")
        parts = {}
        if not warmup and links.uplink is not None:
            parts["uplink"], down = parts_of_links(jaxpr, peers, workers.shape[0])
            parts |= {} if links.downlink is None else {"downlink": down}
        return _Step(links, (*gradients, rounds), tuple(unknown), parts)

    return [count(False), count(True)]
