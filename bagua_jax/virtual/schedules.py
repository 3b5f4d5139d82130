"""Schedule which model version each worker reads, and when its message is merged.

A synchronization scheme answers two questions: which messages form an update, and when
may a worker start its next job?
"""

import itertools
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

import bagua_jax
from bagua_jax._internal.arguments import require, require_within
from bagua_jax.virtual.clocks import Clock, Trips

if TYPE_CHECKING:  # a run on a clock would import all of that package
    import bagua_jax.asynchrony

__all__ = [
    "Schedule",
    "asynchronous",
    "bounded",
    "bounded_clocks",
    "cyclic",
    "participation",
    "quorum",
    "recorded_islands",
    "sampled",
    "step_times",
]

Trip = Trips | ArrayLike
_Job = tuple[float, int, int]


class Schedule(NamedTuple):
    """K updates of a server's model, each of up to W messages; padded with -1.

    Version v of the model is the one after v updates. A schedule does not depend on the
    values that are trained.

    Attributes:
        time: [K] virtual seconds, not decreasing.
        worker: [K, W] the worker that sent the message.
        count: [K, W] index of the job of that worker, from 0; it selects the batch.
        read: [K, W] the version from which the message was computed.
        weight: [K, W] float32, weight of the message; for a mean they sum to 1.
    """

    time: np.ndarray
    worker: np.ndarray
    count: np.ndarray
    read: np.ndarray
    weight: np.ndarray

    @property
    def staleness(self) -> np.ndarray:
        """Number of updates since the version that was read, [K, W]."""
        late = np.arange(len(self.time))[:, None] - self.read
        return np.where(self.worker >= 0, late, -1)

    @property
    def messages(self) -> int:
        """Number of messages that were merged."""
        return int((self.worker >= 0).sum())

    def updates_by(self, seconds: ArrayLike) -> np.ndarray:
        """Return the number of updates up to and including each time."""
        return np.searchsorted(self.time, seconds, side="right")

    def first(self, updates: int) -> "Schedule":
        """Return a schedule of the first updates only."""
        return Schedule(*(column[:updates] for column in self))

    def shares(self, n: int) -> np.ndarray:
        """Return each worker's share of all messages, [n].

        It is 1/n if all workers send equally often. If their data differ, other shares
        bias the model towards the data of workers that send more often.
        """
        senders = self.worker[self.worker >= 0]
        return np.bincount(senders, minlength=n) / len(senders)

    def weighted(self, sizes: ArrayLike) -> "Schedule":
        """Weight the messages of an update by sizes, such as numbers of samples.

        Args:
            sizes: [n], or [n, T] for each job; they are divided by their sum over the
                update.
        """
        sizes = np.asarray(sizes, np.float64)
        require((sizes > 0).all(), "Schedule.weighted: sizes must be above 0", sizes)
        sizes = (
            sizes[self.worker] if sizes.ndim == 1 else sizes[self.worker, self.count]
        )
        sizes = np.where(self.worker >= 0, sizes, 0.0)
        weight = sizes / sizes.sum(1, keepdims=True)
        return self._replace(weight=weight.astype(np.float32))

    def __str__(self) -> str:
        """Return the number of messages, their staleness, and the end time."""
        late = self.staleness[self.worker >= 0]
        return (
            f"{self.messages:,} messages in {len(self.time):,} updates until "
            f"{self.time[-1]:.4g} s; staleness {late.mean():.3g} on average, "
            f"{late.max()} at most"
        )


def asynchronous(trip: Trip, buffer: int = 1) -> Schedule:
    """Schedule workers that never wait (asynchronous parallel, ASP).

    Args:
        trip: :class:`Trips`, or [n, T] seconds of whole jobs.
        buffer: number of messages per update, as in FedBuff. They have equal weights;
            :func:`~bagua_jax.virtual.damped` shows how to get FedBuff's.

    References:
        Nguyen et al., `Federated Learning with Buffered Asynchronous Aggregation`,
        2022, for the buffer.

    Example (one worker takes 2 s, the other 3 s):
        >>> s = asynchronous(np.array([[2.0, 2.0, 2.0], [3.0, 3.0, 3.0]]))
        >>> s.time.tolist(), s.worker[:, 0].tolist(), s.staleness[:, 0].tolist()
        ([2.0, 3.0, 4.0, 6.0, 6.0], [0, 1, 0, 0, 1], [0, 1, 1, 0, 2])
    """
    rule = "asynchronous: buffer must be an integer >= 1"
    require(isinstance(buffer, int) and buffer >= 1, rule, buffer)
    clock, jobs = _simulate_arrivals(trip, math.inf)
    updates = len(jobs) // buffer
    groups = [jobs[k * buffer : (k + 1) * buffer] for k in range(updates)]
    return _make_schedule(clock, [group[-1][0] for group in groups], groups)


def bounded(trip: Trip, staleness: float) -> Schedule:
    """Schedule workers that may be s jobs ahead of the slowest (SSP).

    Each message is one update.

    A worker starts job t when all workers have finished job t - 1 - s. With s = 0 there
    is a barrier after every job; ``math.inf`` gives :func:`asynchronous`. The bound
    counts jobs, not updates: up to (2 s + 1)(n - 1) updates may happen between the time
    that a worker reads the model and the time that its message is merged.

    Args:
        trip: as in :func:`asynchronous`.
        staleness: s, at least 0.

    References:
        Ho et al., `More Effective Distributed ML via a Stale Synchronous Parallel
        Parameter Server`, 2013.

    Example (the fast worker waits from 2 s to 6 s):
        >>> s = bounded(np.array([[1.0] * 4, [6.0] * 4]), staleness=1)
        >>> s.time[:4].tolist(), s.worker[:4, 0].tolist()
        ([1.0, 2.0, 6.0, 7.0], [0, 0, 1, 0])
    """
    clock, jobs = _simulate_arrivals(trip, staleness)
    return _make_schedule(clock, [job[0] for job in jobs], [[job] for job in jobs])


def bounded_clocks(trip: Trip, staleness: float) -> Schedule:
    """Schedule workers as in :func:`bounded`, but merge n messages in each update.

    Update t is the mean of all workers' t-th messages, and happens when the last of
    them arrives. So no message is staler than s updates. A staleness of 0 gives bulk
    synchronous parallel training (BSP).

    Example:
        >>> s = bounded_clocks(np.array([[1.0] * 4, [6.0] * 4]), staleness=1)
        >>> s.time[:3].tolist(), s.staleness[:3].tolist()
        ([6.0, 12.0, 18.0], [[0, 0], [1, 0], [1, 0]])
    """
    clock, jobs = _simulate_arrivals(trip, staleness)
    groups = [[] for _ in range(clock.jobs)]
    for job in jobs:
        groups[job[2]].append(job)
    groups = [group for group in groups if len(group) == clock.workers]
    return _make_schedule(clock, [group[-1][0] for group in groups], groups)


def quorum(
    trip: Trip,
    q: int,
    grace: float = 0.0,
    late: Literal["keep", "drop"] = "keep",
) -> Schedule:
    """Schedule updates with the first q messages, and those that arrive soon after.

    Args:
        trip: as in :func:`asynchronous`.
        q: number of messages to wait for, 1 to n; q = n is synchronous training (BSP).
        grace: seconds to wait for more messages after the q-th.
        late: what happens to the workers that miss the update. With ``"keep"`` they
            continue, and their message counts in a later update; with ``"drop"`` they
            start again from the new model, like all workers (backup workers).

    References:
        Chen et al., `Revisiting Distributed Synchronous SGD`, 2016, for backup workers.

    Example (each update waits for two of three workers):
        >>> s = quorum(np.array([[1.0] * 3, [2.0] * 3, [5.0] * 3]), 2)
        >>> s.time.tolist(), s.worker.tolist()
        ([2.0, 4.0, 5.0], [[0, 1], [0, 1], [0, 2]])
    """
    clock = Clock(trip)
    n, all_workers = clock.workers, range(clock.workers)
    rule = f"quorum: q must be an integer from 1 to the {n} workers"
    require(isinstance(q, int) and 1 <= q <= n, rule, q)
    require_within("quorum", "grace", grace, 0)
    require(late in ("keep", "drop"), "quorum: late must be 'keep' or 'drop'", late)
    times, groups, now, free = [], [], 0.0, all_workers
    while True:
        for worker in free:
            clock.start(worker, now)
        arrived = list(itertools.islice(iter(clock.arrive, None), q))
        if len(arrived) < q:
            return _make_schedule(clock, times, groups)
        until = arrived[-1][0] + grace
        arrived += iter(lambda until=until: clock.arrive(until), None)
        now = arrived[-1][0] if clock.idle else until
        times.append(now)
        groups.append(arrived)
        free = sorted(worker for _, worker, _ in arrived)
        if late == "drop":
            clock.drop()
            free = all_workers


def participation(
    trip: Trip, mask: ArrayLike, weights: ArrayLike | None = None
) -> Schedule:
    r"""Schedule rounds in which only some workers participate.

    Args:
        trip: as in :func:`asynchronous`.
        mask: [n, R] booleans: the participants of each round, from :func:`sampled`,
            :func:`cyclic` or a trace; at least one per round.
        weights: [n], weight of each worker's messages. By default the messages of a
            round have equal weights that sum to 1. If worker i participates with
            probability :math:`p_i`, the weight :math:`1/(n p_i)` keeps the mean over
            all n workers unbiased.

    Example:
        >>> s = participation(np.ones((3, 3)), cyclic(3, 3, 2))
        >>> s.worker.tolist(), s.shares(3).round(3).tolist()
        ([[0, 1], [0, 2], [1, 2]], [0.333, 0.333, 0.333])
    """
    clock, mask = Clock(trip), np.asarray(mask, bool)
    rule = f"participation: mask must have one row for each of {clock.workers} workers"
    require(mask.ndim == 2 and len(mask) == clock.workers, rule, mask.shape)
    empty = np.flatnonzero(~mask.any(0)).tolist()
    require(
        not empty, "participation: every round needs at least one worker", empty[:3]
    )
    times, groups, now = [], [], 0.0
    for present in mask.T:
        for worker in np.flatnonzero(present).tolist():
            clock.start(worker, now)
        arrived = list(iter(clock.arrive, None))
        if len(arrived) < present.sum():  # a worker has no job left
            raise ValueError(
                f"participation: the {clock.jobs:,} jobs of each worker last for only "
                f"{len(times):,} of the mask's {mask.shape[1]:,} rounds. Pass "
                f"{mask.sum(1).max():,} jobs for each, or mask[:, :{len(times)}]."
            )
        now = arrived[-1][0]
        times.append(now)
        groups.append(arrived)
    found = _make_schedule(clock, times, groups)
    if weights is None:
        return found
    weights = np.asarray(weights, np.float32)
    rule = f"participation: weights must be [n] for the {clock.workers} workers"
    require(weights.shape == (clock.workers,), rule, weights.shape)
    present = found.worker >= 0
    return found._replace(weight=np.where(present, weights[found.worker], 0))


def recorded_islands(
    records: Sequence["bagua_jax.asynchrony.Record"], discount: float = 1.0
) -> Schedule:
    """Return the schedule of a recorded run of ``bagua_jax.asynchrony`` islands.

    :func:`~bagua_jax.virtual.simulate` uses it to repeat the run in one program. Your
    local function must also repeat the last move of each learner that left
    (``Move.is_last``), unless the run had ``last_move=False``. A run cannot be repeated
    if all moves of one of its versions were refused.

    Args:
        records: the records of a whole run, from ``asynchrony.read_records(store)``.
        discount: factor on a message's weight for each version that it is late; use the
            same value as in the recorded run.

    Raises:
        ValueError: if a record is missing.

    Example:
        >>> from bagua_jax.asynchrony import Move, Record
        >>> first = Record(0, (Move(0, 1, 0, 10), Move(1, 1, 0, 30)), by=0, seconds=5.0)
        >>> second = Record(1, (Move(2, 1, 0, 10),), by=2, seconds=7.5)
        >>> s = recorded_islands([first, second])
        >>> s.time.tolist(), s.worker.tolist(), s.weight[0].tolist()
        ([0.0, 2.5], [[0, 1], [2, -1]], [0.25, 0.75])
        >>> s.staleness.tolist()
        [[0, 0], [1, -1]]
    """
    versions = [record.version for record in records]
    rule = "recorded_islands: there must be a record of every version from 0 on"
    require(
        bool(versions) and versions == list(range(len(versions))), rule, versions[:9]
    )
    width = max(len(record.moves) for record in records)
    worker, count, read = np.full((3, len(records), width), -1)
    weight = np.zeros((len(records), width), np.float32)
    for k, record in enumerate(records):
        sizes = [move.size * discount ** (k - move.base) for move in record.moves]
        for lane, (move, size) in enumerate(zip(record.moves, sizes, strict=True)):
            worker[k, lane], count[k, lane] = move.learner, move.count - 1
            read[k, lane], weight[k, lane] = move.base, size / sum(sizes)
    seconds = np.maximum.accumulate([record.seconds for record in records])
    return Schedule(seconds - seconds[0], worker, count, read, weight)


def step_times(compute: ArrayLike, exchange: float = 0.0, every: int = 1) -> np.ndarray:
    r"""Return the time at which synchronous workers finish each step.

    Between exchanges each worker runs by itself; at an exchange all wait for the
    slowest. Use it for any synchronous run, whose results do not depend on time.

    Args:
        compute: [n, T] seconds of each worker's steps.
        exchange: seconds of an exchange, such as
            ``network.communication_time(...).seconds``.
        every: H, steps between exchanges.

    Returns:
        [T] seconds at which the last worker finishes each step.

    Example (with H = 2, the two workers' slow steps fall into the same period):
        >>> compute = np.array([[1.0, 3.0], [3.0, 1.0]])
        >>> step_times(compute).tolist(), step_times(compute, every=2).tolist()
        ([3.0, 6.0], [3.0, 4.0])
    """
    compute = np.asarray(compute, np.float64)
    require(compute.ndim == 2, "step_times: compute must be [n, T]", compute.shape)
    require_within("step_times", "exchange", exchange, 0)
    require(every >= 1, "step_times: every must be at least 1", every)
    ends, begun = np.empty(compute.shape[1]), 0.0
    for first in range(0, len(ends), every):
        block = slice(first, first + every)
        ends[block] = begun + np.cumsum(compute[:, block], 1).max(0)
        if first + every <= len(ends):
            ends[first + every - 1] += exchange
        begun = ends[block][-1]
    return ends


def sampled(rng: np.random.Generator, n: int, rounds: int, taking: int) -> np.ndarray:
    """Draw random participants: ``taking`` of n workers in each round, [n, rounds]."""
    _check_participants("sampled", n, taking)
    return rng.random((n, rounds)).argsort(0).argsort(0) < taking


def cyclic(n: int, rounds: int, taking: int) -> np.ndarray:
    """Choose participants in turn: ``taking`` of n workers per round, [n, rounds]."""
    _check_participants("cyclic", n, taking)
    return (np.arange(n)[:, None] - taking * np.arange(rounds)) % n < taking


def _check_participants(caller: str, n: int, taking: int) -> None:
    rule = f"{caller}: taking must be from 1 to the {n} workers"
    require(1 <= taking <= n, rule, taking)


def _simulate_arrivals(trip: Trip, staleness: float) -> tuple[Clock, list[_Job]]:
    """Run workers that may be a bounded number of jobs ahead of the slowest."""
    clock = Clock(trip)
    valid = staleness >= 0
    require(valid, "bounded: staleness must be at least 0 jobs", staleness)
    ended, jobs = [0] * clock.workers, []
    # histogram[k] is the number of workers that have finished exactly k jobs.
    histogram = [clock.workers] + [0] * clock.jobs
    slowest, waiting = 0, set()
    for worker in range(clock.workers):
        clock.start(worker, 0.0)
    while job := clock.arrive():
        jobs.append(job)
        now, worker, count = job
        ended[worker] += 1
        histogram[count] -= 1
        histogram[count + 1] += 1
        free = [worker]
        if not histogram[slowest]:  # the slowest worker finished a job
            slowest += 1
            waiting.add(worker)
            free = sorted(w for w in waiting if ended[w] <= slowest + staleness)
            waiting.difference_update(free)
        elif ended[worker] > slowest + staleness:
            waiting.add(worker)
            continue
        for worker in free:
            clock.start(worker, now)
    return clock, jobs


def _make_schedule(
    clock: Clock, times: list[float], groups: list[list[_Job]]
) -> Schedule:
    """Build the schedule; the messages of an update are sorted by worker."""
    rule = "virtual: the jobs must last for at least one update"
    require(len(times) > 0, rule, 0, "Pass more jobs: [n, T] with a larger T.")
    sizes = np.array([len(group) for group in groups])
    row = np.repeat(np.arange(len(groups)), sizes)
    worker, count = np.array([job[1:] for group in groups for job in group], np.int64).T
    order = np.lexsort((count, worker, row))
    worker, count = worker[order], count[order]
    col = np.arange(len(row)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    time = np.array(times)
    # Of the updates at the time of a read, it has those whose messages came before it.
    by_time = np.searchsorted(time, clock.read[worker, count], side="right")
    last_arrivals = [clock._arrival_of[group[-1][1:]] for group in groups]
    by_order = np.searchsorted(last_arrivals, clock._arrivals_before[worker, count])
    read = np.minimum(by_time, by_order)
    workers, jobs_of, version = np.full((3, len(groups), sizes.max()), -1)
    workers[row, col], jobs_of[row, col], version[row, col] = worker, count, read
    weight = np.where(workers >= 0, 1 / sizes[:, None], 0).astype(np.float32)
    return Schedule(time, workers, jobs_of, version, weight)
