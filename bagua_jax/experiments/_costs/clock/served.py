"""The timeline of a server and its clients."""

import array
import dataclasses
import itertools
from collections.abc import Iterator

import numpy as np

from bagua_jax import virtual
from bagua_jax.experiments._config import ConfigError, Run, participation
from bagua_jax.experiments._config.timeline import Timeline
from bagua_jax.experiments._config.waiting import Buffer
from bagua_jax.experiments._costs.clock import limits
from bagua_jax.experiments._costs.clock.link import Links
from bagua_jax.experiments._costs.clock.speeds import Speeds
from bagua_jax.experiments._costs.counted import Costs
from bagua_jax.experiments._setup import building
from bagua_jax.experiments._setup.data import cohorts
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.tasks import Task
from bagua_jax.experiments.tasks.data import generator
from bagua_jax.virtual._waiting import SECOND, Update, with_a_server

_SAMPLE = 50_000  # jobs from which the length of a whole timeline is estimated
_WAYS = "uplink", "downlink"


def timeline(run: Run, task: Task, data: Feed, speeds: Speeds) -> Timeline:
    """Schedule a run's jobs. Without ``wait``, each update needs its whole cohort."""
    period = building.period(run)
    limits.require_short_round(run, period)
    steps = np.full(run.workers, period)
    if run._is_by_rounds:
        steps = data.local_steps(slice(None))
    travel = _travel(run, task)
    running = participation.read(run.participation, run.workers).taking
    updates = with_a_server(
        lambda worker: travel + speeds.of_job(worker, steps[worker]),
        _queue(run),
        workers=run.workers,
        running=running,
        **(run._buffer or Buffer(running, max_staleness=0)).given(),
    )
    schedule, started = _until_the_end(run, updates, -(-run.steps // period))
    length = min(run.steps, len(started) * period)
    limits.require_short(run, length, "steps")
    made = Timeline(
        seconds=np.r_[0, schedule.time][np.arange(length + 1) // period],
        period=period,
        who=schedule.worker,
        started=started,
        staleness=schedule.staleness.astype(np.int32),
    )
    if not run._has_late_clients:
        return made
    table = virtual.turns(schedule)
    target = np.insert(table.target[:-1, 0], 0, 0)  # the first model is in slot 0
    target[target == table.slots] = -1
    return dataclasses.replace(made, source=table.source[:, 0], target=target)


def _queue(run: Run) -> Iterator[int]:
    """Yield the clients that ``participation`` invites, one by one."""
    if participation.read(run.participation, run.workers).is_cyclic:
        yield from itertools.cycle(range(run.workers))
    for number in itertools.count():
        rng = generator(run.seed, "queue", number)
        yield from rng.permutation(cohorts.invited(run, number)).tolist()


def _travel(run: Run, task: Task) -> int:
    """Return the time of a job's messages, by their counted bytes and rounds."""
    links = Links(run)
    if not links.take_time:
        return 0
    costs = Costs(RunParts(building.endless(run), task))
    if run.algorithm.arguments.get("warmup_steps") and costs.warmup_sends_others():
        raise ConfigError(
            f"link: all jobs of a server need the same bytes, and {run.label} "
            "sends others in its warm-up. Write warmup_steps: 0, or remove link."
        )
    parts = costs.link_parts()
    per_step = costs.work()[2]
    if per_step is None or not {*_WAYS} <= parts.keys():
        raise links.unknown()
    if not any(parts[way] for way in _WAYS):
        return 0
    rounds = max(1, round(per_step * building.period(run), 4))
    return sum(links.one_way(sum(parts[way].values()), rounds) for way in _WAYS)


def _until_the_end(
    run: Run, updates: Iterator[Update], rounds: int
) -> tuple[virtual.Schedule, np.ndarray]:
    """Return the updates of a run, and the jobs that have begun before each."""
    end = limits.end_of(run)
    times = array.array("d")
    started = array.array("q")
    messages = array.array("i")
    for update in itertools.islice(updates, rounds):
        if not times:
            limits.require_in_time(run, update.time)
        if update.time > end:
            break
        times.append(update.time / SECOND)
        started.append(update.started)
        for message in update.messages:
            messages.extend((message.worker, message.job, message.version))
        if update.started > _SAMPLE:
            done = update.time / end if run.seconds else len(times) / rounds
            limits.require_short(run, update.started / done, "jobs")
    who, job, version = np.moveaxis(np.reshape(messages, (len(times), -1, 3)), 2, 0)
    weight = np.full(who.shape, 1 / run.taking, np.float32)
    schedule = virtual.Schedule(np.array(times), who, job, version, weight)
    return schedule, np.array(started)
