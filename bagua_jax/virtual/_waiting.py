"""The rules of waiting that a config can state, as schedules without an end.

Times are whole nanoseconds, so that jobs of equal length end together.
"""

import collections
import dataclasses
import heapq
import math
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import numpy as np

SECOND = 10**9


class Message(NamedTuple):
    """The result of a job."""

    arrival: int
    worker: int
    job: int  # the worker's earlier jobs
    version: int  # the server's updates before the job began


@dataclasses.dataclass(frozen=True)
class Update:
    """An update of the server's model."""

    time: int
    messages: list[Message]  # in the order of workers
    started: int  # jobs so far; each has received a model


def with_a_server(
    duration_of: Callable[[int], int],
    queue: Iterator[int],
    *,
    workers: int,
    running: int,
    first: int,
    max_staleness: float = math.inf,
    max_lead: float = math.inf,
) -> Iterator[Update]:
    """Yield a server's updates.

    Messages with equal times arrive in the order of workers, and jobs start after each
    arrival. So a worker downloads the model right after its own update.

    A worker whose message is in the server's buffer starts no job. So the messages of
    an update come from different workers.

    Args:
        duration_of: draws the time of a worker's next job.
        queue: who takes the next free place; workers that are not idle are skipped.
        workers: the number of all workers.
        running: the most jobs at a time.
        first: the messages of an update.
        max_staleness: a job is cancelled as soon as its model is more updates old.
            With 0, jobs start only after an update.
        max_lead: a worker waits while it has finished more jobs than this beyond the
            slowest worker's.

    Example (one worker takes 2, the other 3):
        >>> durations = [2, 3].__getitem__
        >>> updates = with_a_server(durations, iter(()), workers=2, running=2, first=1)
        >>> [next(updates).time for _ in range(5)]
        [2, 3, 4, 6, 6]
    """
    in_flight: list[Message] = []
    buffer: list[Message] = []
    idle = set(range(workers))
    ahead: list[int] = []  # workers that wait for the slowest
    begun = [0] * workers
    finishers: collections.Counter[int] = collections.Counter()  # of each k-th job
    now = version = started = finished_by_all = 0
    while True:
        places = running - len(in_flight) if max_staleness or not buffer else 0
        order = iter([*idle]) if running == workers else queue
        for _ in range(min(places, len(idle))):
            worker = next(x for x in order if x in idle)
            arrival = now + duration_of(worker)
            heapq.heappush(in_flight, Message(arrival, worker, begun[worker], version))
            idle.remove(worker)
            begun[worker] += 1
            started += 1
        now = in_flight[0].arrival
        buffer.append(heapq.heappop(in_flight))
        if len(buffer) < first:
            continue
        yield Update(now, sorted(buffer, key=lambda x: x.worker), started)
        version += 1
        for message in buffer:
            finishers[message.job] += 1
            if begun[message.worker] - finished_by_all > max_lead:
                ahead.append(message.worker)
            else:
                idle.add(message.worker)
        buffer.clear()
        if finishers[finished_by_all] == workers:
            finished_by_all += 1
            idle.update(ahead)
            ahead.clear()
        if (oldest := version - max_staleness) > 0:
            idle.update(x.worker for x in in_flight if x.version < oldest)
            in_flight = [x for x in in_flight if x.version >= oldest]
            heapq.heapify(in_flight)


@dataclasses.dataclass(frozen=True)
class Exchange:
    """The communication at the end of a synchronous step.

    Attributes:
        time: how long its messages travel, in all rounds together.
        links: [2, messages] senders and receivers; ``None`` if all wait for all.
        rounds: how often the links are used, one time after the other.
    """

    time: int
    links: np.ndarray | None = None
    rounds: int = 1


def in_step(durations: np.ndarray, exchanges: Iterable[Exchange | None]) -> np.ndarray:
    """Return when the last worker ends each step, if each waits for its senders.

    Args:
        durations: [T, n] times of the workers' steps.
        exchanges: one for each step, or ``None`` for a local step.

    Example:
        >>> in_step(np.array([[1, 3], [3, 1]]), [None, Exchange(2)]).tolist()
        [3, 6]
    """
    clocks = np.zeros_like(durations[0])
    ends = []
    for of_step, exchange in zip(durations, exchanges, strict=True):
        clocks += of_step
        if exchange and exchange.links is None:
            clocks[:] = clocks.max() + exchange.time
        elif exchange and exchange.links is not None:
            senders, receivers = exchange.links
            each = exchange.time // exchange.rounds
            for _ in range(exchange.rounds):
                np.maximum.at(clocks, receivers, clocks[senders] + each)
        ends.append(clocks.max())
    return np.array(ends)


def in_ticks(durations: np.ndarray, tick: int) -> np.ndarray:
    """Return in which of T ticks each worker ends a step, if nobody waits; [T, n].

    ``durations`` are [T, n] times of the workers' steps, each at least a tick.

    Example:
        >>> in_ticks(np.array([[2, 3]] * 3), 2).T.tolist()
        [[True, True, True], [False, True, True]]
    """
    times = tick * np.arange(len(durations) + 1, dtype=float)
    done = [ends.searchsorted(times, "right") for ends in durations.cumsum(0).T]
    return np.diff(done).T > 0
