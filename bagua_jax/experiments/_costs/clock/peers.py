"""The timeline of workers without a server."""

import math

import jax
import numpy as np

from bagua_jax.experiments._config import ConfigError, Run
from bagua_jax.experiments._config.timeline import Timeline
from bagua_jax.experiments._costs.clock import limits
from bagua_jax.experiments._costs.clock.exchanges import Exchanges
from bagua_jax.experiments._costs.clock.speeds import Speeds
from bagua_jax.experiments._costs.counted import Costs
from bagua_jax.experiments._setup import building, catalog
from bagua_jax.experiments._setup.pacing import is_schedule
from bagua_jax.experiments._step.needs import model_shapes
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.tasks import Task
from bagua_jax.virtual._waiting import SECOND, in_step, in_ticks

_UNIT = "steps of all workers together"
_SAMPLE = 4_000  # steps from which the length of a long timeline is estimated


def synchronous(run: Run, task: Task, speeds: Speeds) -> Timeline:
    """Let workers wait in each exchange: for all, or in gossip for their neighbours."""
    period = building.period(run)
    exchanges = Exchanges(run, task)
    if run.seconds:
        ends = _beyond_the_end(run, speeds, exchanges, period)
        limits.require_in_time(run, ends[period - 1])
        steps = ends.searchsorted(limits.end_of(run), "right") // period * period
    else:
        steps = run.steps
        limits.require_short(run, steps * run.workers, _UNIT)
        ends = in_step(speeds.of_all(steps), exchanges.first(steps))
    return Timeline(seconds=np.r_[0, ends[:steps]] / SECOND, period=period)


def _beyond_the_end(
    run: Run, speeds: Speeds, exchanges: Exchanges, period: int
) -> np.ndarray:
    """Return the ends of a round's steps at least, and of more than fit the run."""
    end = limits.end_of(run)
    mean = end / speeds.means.max()
    # This is more than the slowest worker can take alone, but exchanges take time too.
    steps = math.ceil(mean + 10 * mean**0.5 + 30 + period)
    most = limits.MAX_STEPS // run.workers
    if steps > most:
        limits.require_short_round(run, period * run.workers)
        steps = max(period, min(most, _SAMPLE))
    durations = speeds.of_all(steps)
    while (ends := in_step(durations, exchanges.first(steps)))[-1] <= end:
        needed = math.floor(steps * end / ends[-1]) + 1
        limits.require_short(run, needed * run.workers, _UNIT)
        steps = min(most, math.ceil(1.1 * needed))
        durations = np.vstack([durations, speeds.of_all(steps - len(durations))])
    return ends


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
    exchanges = Exchanges(run, task).first(steps)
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
    if Costs(RunParts(run, task)).work()[:2] != (1, 0):
        raise ConfigError(
            f"algorithms.{run.label}.wait: with never, {run.algorithm.name} would get "
            "its second gradients in every tick, and in no time. Remove wait."
        )
    optimizer = catalog.optimizer(run, task.stacks())
    state = jax.eval_shape(optimizer.init, model_shapes(run, task))
    has_counter = any(map(is_schedule, jax.tree.leaves(state, is_leaf=is_schedule)))
    rate = building.evaluate(run)[0].optimizer.learning_rate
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
