"""Uplink, downlink, gradients and communication rounds of a run, for its summary."""

import bisect
import dataclasses
import functools
import math
import warnings
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, worker_local
from bagua_jax._internal import warning
from bagua_jax._internal.local_steps import Briefing
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup import building, catalog, personal
from bagua_jax.experiments._step import scalars
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.config.messages import describe_exception
from bagua_jax.wire import _flow, _timetable, _work
from bagua_jax.wire._links import (
    Links,
    Parts,
    Taken,
    UnknownError,
    count_links,
    parts_of_links,
)

_REASON = "unknown_uplink_or_downlink"
_FREE = ("seed", "learning_rate")  # arguments that cost no bytes
_MAX_STEPS = 2**24  # of a timetable


class _Step(NamedTuple):
    links: Links
    work: tuple[float | None, ...]  # batch gradients, full gradients, rounds
    unknown: tuple[str, ...]  # a sentence for each part of the work that is None
    parts: dict[str, Parts]  # of each known link


@dataclasses.dataclass(frozen=True)
class Counted:
    """A timetable, and the costs of each of its kinds of steps."""

    table: _timetable.Timetable
    kinds: list[_Step]
    expected: list[list[str]]  # for each kind, the costs that depend on stated shares


def link_facts(parts: RunParts, recorded: Collection[str] = ()) -> dict[str, Any]:
    """Count what a worker would send to a server and get back, in bytes per step.

    The algorithm is traced, which needs no devices and compiles nothing.

    Args:
        parts: of the run.
        recorded: the links that the method has recorded; they need no count.

    Returns:
        ``uplink_bytes_per_worker`` and ``downlink_bytes_per_worker``, and the same with
        the prefix ``warmup_`` for a step of the warm-up. If a value is unknown it is
        ``None``, and ``unknown_uplink_or_downlink`` has the reason. ``link_parts``
        has the bytes of each known link by line, and their unit under ``per``.

    Warns:
        UserWarning: if a value is unknown.
    """
    run = parts.run
    facts = {}
    steps = shared_trace(parts).stated
    for prefix, step in zip(("", "warmup_"), steps, strict=True):
        facts[f"{prefix}uplink_bytes_per_worker"] = step.links.uplink
        facts[f"{prefix}downlink_bytes_per_worker"] = step.links.downlink
        if step.links.reason:
            facts.setdefault(_REASON, step.links.reason)
    facts["link_parts"] = {"per": "step of a worker"} | steps[0].parts
    unknown = [
        link
        for link in ("uplink", "downlink")
        if link not in recorded and any(getattr(x.links, link) is None for x in steps)
    ]
    if unknown:
        what = f"{' and the '.join(unknown)} {'are' if unknown[1:] else 'is'}"
        keywords = ", ".join(f"{link}_bytes=..." for link in unknown)
        warning.warn(
            f"{run.label}: the {what} unknown: {facts[_REASON]} If the data decide "
            f"what is sent, state it with client.record({keywords}); see "
            "docs/writing_algorithms.md."
        )
    else:
        facts.pop(_REASON, None)
    return facts


def expected(parts: RunParts, counts: Sequence[int], coins: bool = False) -> list[str]:
    """Name the costs that depend on stated shares, because coins or data choose.

    ``counts`` are the algorithm's counters in the run's steps; ``coins`` is as in
    :func:`timetable`.
    """
    if found := timetable(parts, coins):
        kinds = np.unique(found.table.order[counts])
        return sorted({cost for kind in kinds for cost in found.expected[kind]})
    trace = shared_trace(parts)
    return trace.expected(Taken(), trace.stated[0])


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
    parts: RunParts, steps: Sequence[int] | None = None, coins: bool = False
) -> tuple[float | None, ...]:
    """Count a worker's batch gradients, full gradients and rounds in a mean step.

    A gradient whose result is not used does not count. ``steps`` are the counts of the
    steps in the mean, by default all; ``coins`` is as in :func:`timetable`.

    Warns:
        UserWarning: if a value is unknown. It is then ``None``.
    """
    run = parts.run
    later, first = shared_trace(parts).stated
    for sentence in later.unknown:
        warning.warn(f"{run.label}: {sentence}")
    steps = steps or range(run.steps)
    share = bisect.bisect_left(steps, _stated_warmup(run)) / len(steps)
    stated = tuple(
        None if a is None or b is None else a + share * (b - a)
        for a, b in zip(later.work, first.work, strict=True)
    )
    if not (found := timetable(parts, coins)):
        return stated
    work = np.array([kind.work for kind in found.kinds], float)
    means = work[found.table.order[steps]].mean(0).tolist()
    executed = tuple(None if math.isnan(x) else x for x in means)
    if found.table.period and found.table.warmup_steps <= 1:
        return *stated[:2], executed[2]  # epochs are counted per mean step of a period
    return executed


def timetable(parts: RunParts, coins: bool = False) -> Counted | None:
    """Find what each step of a run costs; ``None`` if all cost what is stated.

    With ``coins``, those are tossed as in the run, whose seed decides them. Otherwise
    they are weighted by their shares, which suits a prediction for any seed.

    Warns:
        UserWarning: if the algorithm's counters cannot run alone.
    """
    run = parts.run
    trace = shared_trace(parts)
    if run.steps > _MAX_STEPS or not trace.forks:
        return None
    # A user's method may choose its periods by the learning rate, or by its seed.
    differs = names.is_own(run.algorithm.name) and _numbers(run) != trace.numbers
    key = trace, run.steps, differs and _numbers(run)
    known: dict[Any, Counted | None] = caches.command().timetables
    if key not in known:
        trace = Trace(parts) if differs else trace
        known[key] = trace.timetable(run)
    stated = known[key]
    if not (coins and stated and any(stated.expected)):
        return stated
    key = *key, run.seed, run.algorithm.arguments.get("seed")
    if key not in known:
        trace = Trace(parts, briefing=Briefing(population=run.workers, seed=run.seed))
        tossed = trace.timetable(run, coins=True)
        known[key] = tossed if tossed and not any(tossed.expected) else stated
    return known[key]


def _stated_warmup(run: Run) -> int:
    return run.algorithm.arguments.get("warmup_steps") or 0


def _numbers(run: Run) -> str:
    run, _ = building.evaluate(run)
    return repr((run.algorithm.arguments, run.optimizer, run.steps))


def shared_trace(parts: RunParts) -> "Trace":
    """Trace a run's step, unless another run's trace has the same bytes."""
    run = parts.run
    entry = catalog.entry(run.algorithm.name)
    layers = parts.task.stacks()
    # A user's method may choose how often it sends by its learning rate.
    free = ("seed",) if names.is_own(run.algorithm.name) else _FREE
    options = {
        place: value
        for place, value in scalars.fields_of(run)
        if place[0] == "algorithm" and not any(name in place for name in free)
    }
    shapes = jax.tree.flatten(_shapes(parts.shapes))
    key = entry.factory, repr((options, run.shape, shapes, layers, run.personal))
    known: dict[Any, Trace] = caches.command().cost_traces
    if key not in known:
        known[key] = Trace(parts)
    return known[key]


def _shapes(params: Any) -> Any:
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), params)


class Trace:
    """The traced step of a run's algorithm; ``further`` are keywords of its update."""

    def __init__(self, parts: RunParts, **further: Any):
        run = parts.run
        params = parts.shapes
        workers = Workers.abstract(run.shape)
        axis = workers.axis_name
        own_params = catalog.entry(run.algorithm.name).own_params

        def step(x):
            x = worker_local(x, axis) if own_params else x
            _flow.noted_step(tx, x, axis, **further)
            return ()

        mapped = jax.shard_map(step, mesh=workers.mesh, in_specs=P(), out_specs=())
        with warnings.catch_warnings(action="ignore"):  # the run has shown them
            tx = parts.transform(axis)
            self.jaxpr = jax.make_jaxpr(mapped)(_shapes(params))
        self.axes = dict(zip(workers.axes, workers.shape, strict=True))
        self.numbers = _numbers(run)
        sent = jax.tree.leaves(personal.exchanged(run, params))
        self._size = sum(x.size * x.dtype.itemsize for x in sent)

    @functools.cached_property
    def stated(self) -> list[_Step]:
        """A step after the warm-up, and one within it, by the shares of branches."""
        return [self.count(Taken()), self.count(Taken(warmup=True))]

    @functools.cached_property
    def forks(self) -> dict[int, Any]:
        """The equations whose branches differ in their costs, by their ids."""
        return _timetable.forks(self.jaxpr, self.axes)

    def expected(self, taken: Taken, step: _Step) -> list[str]:
        """Name the costs of a step that change with the shares of its open branches."""
        rng = np.random.default_rng(0)  # unrelated shares, so that no changes cancel
        shares = {
            place: rng.dirichlet(np.ones(len(taken.shares(eqn)))).tolist()
            for place, eqn in self.forks.items()
            if place not in taken.decided
        }
        if not shares:
            return []
        other = self.count(Taken(taken.warmup, {**taken.decided, **shares}))
        pairs = {
            "bytes": (step.links.uplink, other.links.uplink),
            "uplink": (step.links.uplink, other.links.uplink),
            "downlink": (step.links.downlink, other.links.downlink),
            "epochs": (step.work[:2], other.work[:2]),
            "rounds": (step.work[2], other.work[2]),
        }
        return [
            cost
            for cost, pair in pairs.items()
            if not np.allclose(*np.array(pair, float), rtol=1e-9, equal_nan=True)
        ]

    def timetable(self, run: Run, coins: bool = False) -> Counted | None:
        """Find what each step of a run costs; see :func:`timetable`."""
        try:
            table = _timetable.of_step(
                self.jaxpr, self.axes, run.steps, _stated_warmup(run), coins=coins
            )
        except Exception as error:  # a finished run must get its summary
            warning.warn(
                f"{run.label}: its costs are by the stated shares of its branches, "
                f"because its counters do not run alone: {describe_exception(error)}."
            )
            return None
        kinds = [*map(self.count, table.kinds)]
        return Counted(table, kinds, [*map(self.expected, table.kinds, kinds)])

    def count(self, taken: Taken) -> _Step:
        """Count the costs of a step that takes these branches."""
        peers, n = next(iter(self.axes.items()))
        links = count_links(self.jaxpr, peers, n, self._size, taken)
        gradients, rounds, unknown = (None, None), None, []
        try:
            gradients = _work.count_gradients(self.jaxpr, peers, taken)
        except UnknownError as error:
            unknown.append(f"the epochs are unknown: {error}")
        try:
            rounds = _work.count_rounds(self.jaxpr, peers, taken)
        except UnknownError as error:
            unknown.append(f"the communication rounds are unknown: {error}")
        parts = {}
        if links.uplink is not None:
            parts["uplink"], down = parts_of_links(self.jaxpr, peers, n, taken)
            parts |= {} if links.downlink is None else {"downlink": down}
        return _Step(links, (*gradients, rounds), tuple(unknown), parts)
