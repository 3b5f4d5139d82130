"""The duration of workers' jobs, and the queues at the server's ports."""

import heapq
import math
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from bagua_jax._internal.arguments import require, require_within
from bagua_jax.network import Network

__all__ = ["Clock", "Trips", "round_trips", "trips"]


class Trips(NamedTuple):
    """Durations of the jobs of n workers: receive a model, compute, send a message.

    Attributes:
        compute: [n, T] seconds of computation in each worker's t-th job.
        down: [n] seconds from the server to the worker, without queueing.
        up: [n] seconds from the worker to the server, without queueing.
        sending: seconds for which one model occupies the server's outgoing port.
        receiving: seconds for which one message occupies its incoming port.
    """

    compute: np.ndarray
    down: np.ndarray
    up: np.ndarray
    sending: float = 0.0
    receiving: float = 0.0


def round_trips(
    network: Network, compute: ArrayLike, *, up: float, down: float, server: int = 0
) -> Trips:
    """Compute the durations of jobs if the server is a device of a network.

    The server sends one model at a time, and receives one message at a time; others
    queue at the port. Without queues a server would receive 1,024 messages in the time
    of one, and asynchronous training would look too fast.

    Args:
        network: a network of n + 1 devices: the server and its workers.
        compute: [n, T] seconds of computation, in the order of the other devices; drawn
            (:class:`~bagua_jax.network.ShiftedExponential`) or recorded.
        up: bytes of a message, such as ``compressor.facts.payload_bytes(like)``.
        down: bytes of a model.
        server: index of the server's device.

    Raises:
        ValueError: if compute does not have one row for each other device, or if a
            number is out of range.

    Example (two workers whose messages take 1 s each; the second message queues):
        >>> from bagua_jax import virtual
        >>> from bagua_jax.network import Link, Network
        >>> link = Link(latency=0.0, bandwidth=1e6)
        >>> net = Network.from_levels(3, 1, inside=link, between=link)
        >>> trip = round_trips(net, np.full((2, 2), 5.0), up=1e6, down=0)
        >>> virtual.asynchronous(trip).time.tolist()
        [6.0, 7.0, 12.0]
    """
    rule = f"round_trips: server must be a device of 0 to {network.num_devices - 1}"
    require(0 <= server < network.num_devices, rule, server)
    others = np.arange(network.num_devices) != server
    compute = np.asarray(compute, np.float64)
    rule = f"round_trips: compute must have a row for each of {others.sum()} workers"
    cure = "The network needs one more device than there are workers: the server."
    fits = compute.ndim == 2 and len(compute) == others.sum()
    require(fits, rule, compute.shape, cure)
    out, back = network.bandwidth[server, others], network.bandwidth[others, server]
    found = Trips(
        compute,
        down=network.seconds(down)[server, others],
        up=network.seconds(up)[others, server],
        sending=float(down / out.max()),
        receiving=float(up / back.max()),
    )
    return trips(found)


def trips(trip: Trips | ArrayLike) -> Trips:
    """Validate durations. An array [n, T] gives total job times, without queues.

    Raises:
        ValueError: if a job takes no time, or a duration is not a finite number.
    """
    if not isinstance(trip, Trips):
        compute = np.asarray(trip, np.float64)
        rule = "virtual: durations must be Trips, or [n, T] seconds of n workers' jobs"
        require(compute.ndim == 2 and compute.size > 0, rule, compute.shape)
        zeros = np.zeros(len(compute))
        trip = Trips(compute, zeros, zeros)
    for name in ("sending", "receiving"):
        require_within("Trips", name, getattr(trip, name), 0)
    total = trip.compute + np.asarray(trip.down + trip.up)[:, None]
    valid = (total > 0) & np.isfinite(total) & (trip.compute >= 0)
    rule = "virtual: every job must take a finite time above 0 seconds"
    require(valid.all(), rule, total[~valid][:3].tolist())
    return trip


class Clock:
    """An event queue of running jobs, ordered by their arrival at the server.

    The server's two ports are queues. All random durations were drawn before, so the
    schedule is deterministic.

    Attributes:
        workers: n.
        jobs: T, jobs per worker.
        read: [n, T] time at which the model of each job left the server.
    """

    def __init__(self, trip: Trips | ArrayLike):
        trip = trips(trip)
        self.workers, self.jobs = trip.compute.shape
        self.read = np.full(trip.compute.shape, np.nan)
        self._arrival_of: dict[tuple[int, int], int] = {}  # by worker and job, from 0
        self._arrivals_before = np.full(trip.compute.shape, np.inf)  # each job's read
        whole = trip.compute + np.asarray(trip.down + trip.up)[:, None]
        self._job_seconds = whole.tolist()
        self._send_seconds, self._receive_seconds = trip.sending, trip.receiving
        self._jobs_started = [0] * self.workers
        self._in_flight: list[tuple[float, int, int]] = []
        self._last_send = self._last_receive = -math.inf
        self._end_time = math.inf

    def start(self, worker: int, now: float) -> None:
        """Send the newest model to a worker, which starts its next job.

        The schedule ends as soon as one worker has no jobs left, because the rest of it
        would be biased towards the slow workers.
        """
        job = self._jobs_started[worker]
        if job == self.jobs:
            self._end_time = min(self._end_time, now)
            return
        self._jobs_started[worker] += 1
        departure = max(now, self._last_send + self._send_seconds)
        self._last_send = self.read[worker, job] = departure
        if departure == now:  # otherwise it waits at the port, and its time decides
            self._arrivals_before[worker, job] = len(self._arrival_of)
        arrival = departure + self._job_seconds[worker][job]
        heapq.heappush(self._in_flight, (arrival, worker, job))

    def arrive(self, by: float = math.inf) -> tuple[float, int, int] | None:
        """Receive the next message; return (time, worker, job), or ``None``.

        Messages with the same time are received in the order of workers. ``None`` means
        that no message arrives before ``by``.
        """
        if not self._in_flight:
            return None
        now = max(self._in_flight[0][0], self._last_receive + self._receive_seconds)
        if now > min(by, self._end_time):
            return None
        _, worker, job = heapq.heappop(self._in_flight)
        self._arrival_of[worker, job] = len(self._arrival_of)
        self._last_receive = now
        return now, worker, job

    def ended(self, now: float) -> bool:
        """Return whether the schedule ended before the time ``now``."""
        return now > self._end_time

    def drop(self) -> None:
        """Cancel all running jobs."""
        self._in_flight.clear()

    @property
    def idle(self) -> bool:
        """Whether no job is running."""
        return not self._in_flight
