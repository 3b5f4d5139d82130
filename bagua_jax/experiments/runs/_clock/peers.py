"""The timeline of workers without a server."""

import dataclasses
import itertools
import math
from collections.abc import Iterator

import jax
import numpy as np

from bagua_jax.experiments.config import ConfigError, Run, _building, catalog
from bagua_jax.experiments.config._pacing import is_schedule
from bagua_jax.experiments.config._timeline import Timeline
from bagua_jax.experiments.runs._accounting import links
from bagua_jax.experiments.runs._clock import limits
from bagua_jax.experiments.runs._clock.speeds import Speeds, on_link
from bagua_jax.experiments.runs._training.needs import AXIS, model_shapes
from bagua_jax.experiments.tasks import Task
from bagua_jax.topologies import Topology
from bagua_jax.virtual._waiting import SECOND, Exchange, in_step, in_ticks

_UNIT = "steps of all workers together"


def synchronous(run: Run, task: Task, speeds: Speeds) -> Timeline:
    """Let workers wait in each exchange: for all, or in gossip for their neighbours."""
    period = _building.period(run)
    steps = run.steps
    if run.seconds:  # more than the slowest worker can take alone
        mean = limits.end_of(run) / speeds.means.max()
        steps = math.ceil(mean + 10 * mean**0.5 + 30 + period)
    limits.require_short(run, steps * run.workers, _UNIT)
    ends = in_step(speeds.of_all(steps), _exchanges(run, task, steps))
    if run.seconds:
        limits.require_in_time(run, ends[period - 1])
        steps = ends.searchsorted(limits.end_of(run), "right") // period * period
    return Timeline(seconds=np.r_[0, ends[:steps]] / SECOND, period=period)


def without_waiting(run: Run, task: Task, speeds: Speeds) -> Timeline:
    """Cut time into ticks, so short that a worker ends at most one batch in each."""
    if not (tick := speeds.shortest):
        raise ConfigError(
            "step_seconds: wait: never counts time in shortest batches, so A in A+B "
            f"must be positive; got {run.step_seconds}. Write one such as 0.02+0.1."
        )
    _require_one_gradient_at_a_time(run, task)
    limits.require_in_time(run, tick)
    steps = int(limits.end_of(run) // tick)
    limits.require_short(run, steps * run.workers, _UNIT)
    exchanges = [*_exchanges(run, task, steps)]
    _require_fast_link(run, max((x.time for x in exchanges if x), default=0), tick)
    durations = speeds.of_all(steps)
    limits.require_in_time(run, math.ceil(durations[0].min() / tick) * tick)
    ends = in_ticks(durations, tick)
    # An exchange follows the update of its tick.
    exchanged = np.cumsum([0, *map(bool, exchanges[:-1])])[:, None]
    begins = np.roll(ends, 1, axis=0)
    return Timeline(
        seconds=np.arange(steps + 1.0) * tick / SECOND,
        staleness=exchanged - np.maximum.accumulate(begins * exchanged),
        ends=ends,
    )


def _require_one_gradient_at_a_time(run: Run, task: Task) -> None:
    """Refuse what the optimizer of ``_pacing.at_own_pace`` cannot slow down."""
    if links.work_facts(run, task, model_shapes(run, task))[:2] != (1, 0):
        raise ConfigError(
            f"algorithms.{run.label}.wait: with never, {run.algorithm.name} would get "
            "its second gradients in every tick, and in no time. Remove wait."
        )
    optimizer = catalog.optimizer(run, task.stacks())
    state = jax.eval_shape(optimizer.init, model_shapes(run, task))
    has_counter = any(map(is_schedule, jax.tree.leaves(state, is_leaf=is_schedule)))
    rate = _building.evaluate(run)[0].optimizer.learning_rate
    if isinstance(rate, str | dict) and not has_counter:
        raise ConfigError(
            f"optimizer: {run.optimizer.name} has no separate counter for its "
            "schedule, which must follow the time with wait: never. Use a constant "
            "rate, or sgd or adam."
        )


def _require_fast_link(run: Run, travel: int, tick: int) -> None:
    late = catalog.late(run)
    needed = math.ceil(travel / tick)
    if needed > (allowed := late.steps if late else 1):
        raise ConfigError(
            f"link: an exchange of {run.label} takes {needed:,} ticks of "
            f"{tick / SECOND:.3g} s, and the method uses its result within {allowed}. "
            "Use a faster link, or a method with that delay, such as "
            f"async_model_average(local_steps={needed}, staleness={needed})."
        )


def _exchanges(run: Run, task: Task, steps: int) -> Iterator[Exchange | None]:
    """Yield the communication of each step, as the algorithm's counters decide it."""
    params = model_shapes(run, task)
    counted = links.timetable(dataclasses.replace(run, steps=steps), task, params)
    kinds = counted.kinds if counted else links._trace(run, task, params).stated[:1]
    order = counted.table.order[:steps].tolist() if counted else [0] * steps
    rounds = [kind.work[2] for kind in kinds]
    if any(x is None or 0 < x < 1 - 1e-9 for x in rounds):
        raise ConfigError(
            f"step_seconds: a coin or the data decide in which steps {run.label} "
            "exchanges, so its waiting is not known before training. Use a method with "
            "a fixed period, or predict its time with --network and --compute."
        )
    up = [on_link(run, kind.links.uplink) for kind in kinds]
    down = [on_link(run, kind.links.downlink) for kind in kinds]
    graphs = _graphs(run, task)
    warmup = run.algorithm.arguments.get("warmup_steps") or 0
    for step, k in enumerate(order):
        if not rounds[k]:
            yield None
        elif graphs and step >= warmup:  # neighbours send and receive at once
            yield Exchange(max(up[k], down[k]), next(graphs))
        else:
            yield Exchange(up[k] + down[k])


def _graphs(run: Run, task: Task) -> Iterator[np.ndarray] | None:
    """Yield the senders and receivers of each exchange, if the workers gossip."""
    if catalog.entry(run.algorithm.name).family != "gossip":
        return None
    built = catalog.relaxation(run, AXIS, None, task.stacks(), factory=dict)
    given = [x for x in built.values() if isinstance(x, Topology)]
    if len(given) != 1:
        return None
    return itertools.cycle(
        np.array([x for send in step.sends for x in send.pairs], int).reshape(-1, 2).T
        for step in given[0].steps
    )
