"""Decide which workers train together, using only events and a clock (no I/O).

A *world* is one membership: workers that train together until one of them dies, hangs
or joins. Then all leave it, and the next world continues from the newest copy of the
state that all members had made. Nothing here imports jax.
"""

import math
import signal
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from bagua_jax._internal.system.children import CRASHED, backoff_s, describe_exit

ROOM = 3
"""Number of state copies that a worker may hold before it waits for the others.

The newest complete copy is included in this number.
"""
COST = 0.01
"""Fraction of the training time that copying the state may take."""
HERE = ""
"""Name of the supervisor's own host."""
GIVE_UP_AFTER = 5
"""Default number of attempts in a row that may gain no step.

It is more than one, because machines are often lost in quick succession.
"""


class Limits(NamedTuple):
    """How long the supervisor waits, in seconds.

    Attributes:
        silence: before a process that does not answer is killed.
        step: for a step, once the first step of a world is done.
        start: for a process to start, and for a world to take its first step.
        leave: for a process to leave a world, before it is killed.
        explain: after a worker reports an error, to see whether another process has
            died and so caused the error.
    """

    silence: float = 10.0
    step: float = 60.0
    start: float = 600.0
    leave: float = 12.0
    explain: float = 1.5

    @property
    def stop(self) -> float:
        """After a signal, for a last step, an evaluation and a checkpoint."""
        return 3 * self.step


class Start(NamedTuple):
    """Start a process under this name."""

    name: int


class Kill(NamedTuple):
    """Kill a process. Its exit is reported later, as an event."""

    name: int
    why: str


class Tell(NamedTuple):
    """Send a message to a worker."""

    name: int
    message: Mapping[str, Any]


class World(NamedTuple):
    """An order to form a world, which is a set of workers that train together.

    Attributes:
        number: counted from 1.
        members: the workers' names, by rank.
        origin: world and step of the copy that it continues from.
        every: steps between two copies.
        moved: whether members may need files of the origin copy from other hosts.
        why: the reason why the previous world ended.
    """

    number: int
    members: tuple[int, ...]
    origin: tuple[int, int] | None
    every: int
    moved: bool = False
    why: str = ""


class End(NamedTuple):
    """End all processes, because training is done or cannot continue."""

    status: int
    why: str = ""


Order = Start | Kill | Tell | World | End


@dataclass
class _Worker:
    phase: Literal["starting", "ready", "training", "done"]
    heard: float  # when its last message arrived
    moved: float  # when it last made progress
    error: str = ""  # the error with which it left its world
    has_lost_connection: bool = False  # that error is not the program's own
    steps: int = 0  # steps begun since it last compiled
    busy_s: float = 0.0  # seconds of the long work that it has announced
    killed: bool = False
    is_stuck: bool = False  # it failed to leave a world that has ended


@dataclass
class _Host:
    size: int  # processes that it runs
    starts: int  # processes that it may still start
    seats: int | None  # processes that can train at once, if its GPUs limit them


@dataclass
class _Attempts:
    """Spaces the attempts to recover from failures, and ends them if they gain nothing.

    An attempt is a new world, or a new process.
    """

    give_up_after: int
    backoff_s: float
    furthest: int = -1  # the highest step that any worker has begun
    stalls: int = -1  # attempts in a row without a new step; -1 after a new step
    next_at: float = -math.inf  # time of the next attempt

    def reach(self, step: int) -> None:
        if step > self.furthest:
            self.furthest, self.stalls = step, -1

    def fail(self, now: float) -> None:
        self.stalls += 1
        self.next_at = now + backoff_s(self.backoff_s, self.stalls)

    @property
    def are_over(self) -> bool:
        return self.stalls >= max(self.give_up_after, 1)


@dataclass
class _CurrentWorld:
    """The current world, and how it will end."""

    number: int = 0
    members: tuple[int, ...] = ()
    formed: float = 0.0
    copied: int = -1  # step of its newest copy that all members have made
    # The time that a copy takes, divided by the time of a step, for each worker.
    cost: dict[int, float] = field(default_factory=dict)
    agreed: int = -1  # step at which all members leave or change the copy interval
    broken: str = ""  # why its members must leave it at once
    has_death: bool = False  # a member died, which explains the errors of the others
    has_stepped: bool = False
    told: float | None = None  # when its members were told to leave


class Pace:
    """Decides for one worker when to copy its state, wait for others, and leave.

    Args:
        first: the step at which the world begins.
        every: steps between two copies.

    Attributes:
        leaves: whether all workers leave the world now, because a worker joins.

    Example:
        >>> pace = Pace(first=0, every=10)
        >>> [step for step in range(25) if pace.is_due(step) and pace.may_go_on(step)]
        [0, 10, 20]
    """

    def __init__(self, first: int, every: int):
        self._next_copy_step, self._copy_interval = first, every
        self._copied: list[int] = []
        self._complete_step = -1  # newest copy that all members have made
        # Changes that the supervisor announced, by the step at which they take effect.
        self._changes: dict[int, Mapping[str, Any]] = {}
        self.leaves = False

    def heard(self, message: Mapping[str, Any]) -> None:
        """Process a message from the supervisor.

        ``{"all": n}`` says that all members have copied step n. ``{"at": n, ...}``
        announces a change that takes effect at step n.
        """
        self._complete_step = message.get("all", self._complete_step)
        if "at" in message:
            self._changes[message["at"]] = message

    @property
    def whole(self) -> int:
        """Step of the newest copy that all members have made, or -1."""
        return self._complete_step

    @property
    def is_joined(self) -> bool:
        """Whether a worker waits to join."""
        return any("join" in change for change in [*self._changes.values()])

    def is_due(self, step: int) -> bool:
        """Whether the state must be copied after this many steps."""
        return step == self._next_copy_step

    def may_go_on(self, step: int) -> bool:
        """Whether to continue after a copy of this step; not if others are far behind.

        If true, the worker has received every change that was agreed for this step.
        """
        self._copied = [
            made for made in self._copied if self._complete_step <= made < step
        ]
        self._copied.append(step)
        if len(self._copied) > ROOM:
            return False
        change = self._changes.pop(step, {})
        self._copy_interval = change.get("every", self._copy_interval)
        self.leaves = "join" in change
        self._next_copy_step = step + self._copy_interval
        return True


class Membership:
    """Decides which workers train together.

    The supervisor reports events with :meth:`heard` and :meth:`ended`. It calls
    :meth:`decide` many times per second to get its orders.

    Args:
        least: the minimum number of workers in a world.
        most: the maximum number of workers in a world.
        spares: started processes that wait to replace a worker that dies.
        restarts: processes that may be started to replace dead ones. Surviving workers
            that gloo aborts, or that cannot leave their world, are always replaced.
        limits: how long to wait.
        here: workers on the supervisor's host, if other hosts may join.
        seats: how many of them can train at once, if the host's GPUs limit that.
        give_up_after: restarts or new worlds in a row that may gain no step. After
            that, only worlds with fewer members are tried.
        backoff: seconds before a dead process is replaced; they double after each
            attempt that gained no step.

    Attributes:
        host_of: the host of each worker that was ever started.
        is_done: whether all steps are taken.
    """

    def __init__(
        self,
        least: int,
        most: int,
        *,
        spares: int = 0,
        restarts: int = 0,
        limits: Limits = Limits(),  # noqa: B008  (immutable)
        here: int | None = None,
        seats: int | None = None,
        give_up_after: int = GIVE_UP_AFTER,
        backoff: float = 0.0,
    ):
        self.least, self.most, self.spares = least, most, spares
        self.limits = limits
        self.workers: dict[int, _Worker] = {}
        self.world = _CurrentWorld()
        # Members of the worlds whose copies may still be needed, by world number.
        self._past_members: dict[int, tuple[int, ...]] = {}
        self.host_of: dict[int, str] = {}
        self._hosts: dict[str, _Host] = {}
        self._accepts_hosts = here is not None
        self.add_host(HERE, (here or most) + spares, restarts, seats)
        self._attempts = _Attempts(give_up_after, backoff)
        self._failed_start = False  # a process has died before it was in a world
        self._copy_interval = 1  # steps between two copies
        self._startup_wait_s = math.inf  # seconds to wait for a worker that starts
        self._idle_since: float | None = None  # when the last worker stopped training
        self._failure_status = 1  # exit status if too many workers have died
        self._is_ending = self.is_done = False
        self._final_status = 0  # first nonzero exit status after training is done
        self._stop_status = 0  # exit status, once a signal has ended the run

    # --- events ---

    def stop(self, status: int) -> None:
        """Start no more processes or worlds, and end when the members have left."""
        self._stop_status = status

    def add_host(
        self, host: str, processes: int, restarts: int, seats: int | None = None
    ) -> None:
        """Record a host's processes, their restarts, and how many can train at once."""
        self._hosts[host] = _Host(processes, processes + restarts, seats)

    def lose_host(self, host: str) -> list[Order]:
        """Record that a host is gone, with its workers and copies."""
        lost = [name for name in self.workers if self.host_of[name] == host]
        orders = [x for name in lost for x in self.ended(name, CRASHED)]
        del self._hosts[host]
        return orders

    def heard(self, name: int, message: Mapping[str, Any], now: float) -> None:
        """Process a worker's message.

        ``{"ready": error}``: it waits for a world; ``error`` is "" if it left its last
        world without an error. ``"network": True`` is added if a lost connection can
        have caused the error.
        ``{"step": n}``: it begins the step after n; with ``None``, it begins work
        that may take as long as compiling.
        ``{"busy": s}``: it begins work that may take s seconds; 0 ends that work.
        ``{"cost": c}``: a copy takes as long as c steps.
        ``{"done": True}``: it has taken all steps.
        Anything else: it is alive.
        """
        worker = self.workers.get(name)
        if worker is None:
            return
        worker.heard = now
        if "ready" in message:
            worker.phase, worker.error, worker.moved = "ready", message["ready"], now
            worker.has_lost_connection = message.get("network", False)
        if worker.phase != "training":
            return
        if "step" in message:
            worker.steps = 0 if message["step"] is None else worker.steps + 1
            worker.moved = now
            if message["step"] is not None:
                self._attempts.reach(message["step"])
            if worker.steps > 1 and not self.world.has_stepped:
                self.world.has_stepped, self._startup_wait_s = (
                    True,
                    now - self.world.formed,
                )
        elif "busy" in message:
            worker.moved, worker.busy_s = now, message["busy"]
        elif "cost" in message:
            self.world.cost[name] = message["cost"]
        elif "done" in message:
            worker.phase, worker.moved = "done", now

    def ended(self, name: int, status: int) -> list[Order]:
        """Record that a process has ended, with an exit status, or -N for signal N."""
        worker, world = self.workers.pop(name), self.world
        how, code = describe_exit(status)
        if self.is_done:  # each process runs to its end independently
            if name in world.members:
                self._final_status = self._final_status or code
            return [] if self.workers else [End(self._final_status)]
        if self._is_ending or self._stop_status:  # the others may still be saving
            return []
        if worker.phase == "starting" and self.host_of[name] != HERE:
            return []  # a host that cannot start the program must not end the run
        if worker.phase == "starting" and not status:
            return self._abort(1, "the program ended without calling elastic.run")
        if status > 0 and status != CRASHED:
            return self._abort(status, f"worker {name} {how}")
        self._failure_status = code or 1
        if name in world.members:
            world.broken = world.broken or f"worker {name} is gone"
            if worker.is_stuck or status == -signal.SIGABRT:
                self._hosts[self.host_of[name]].starts += 1
            else:
                world.has_death = True
        elif worker.moved >= self._attempts.next_at:  # count each attempt once
            self._failed_start = True
        return []

    # --- decisions ---

    def decide(self, now: float, newest: tuple[int, int] | None = None) -> list[Order]:
        """Return the orders to carry out now.

        Args:
            now: the time of a monotonic clock, in seconds.
            newest: world and step of the newest copy that all its members have made.
        """
        if self._is_ending:
            return []
        world = self.world
        members = {n: w for n, w in self.workers.items() if n in world.members}
        busy = {n: w for n, w in members.items() if w.phase in ("training", "done")}
        if self._stop_status and not busy:
            return self._abort(self._stop_status, "")
        all_done = all(w.phase == "done" for w in members.values())
        if busy and all_done and not world.broken:
            self._is_ending = self.is_done = True
            return [
                Tell(name, {"end": True})
                if name in members
                else Kill(name, "was a spare")
                for name in self.workers
            ]
        orders = self._kill_stalled(busy, now)
        failed = {n: w for n, w in members.items() if w.error and not world.has_death}
        if failed:
            orders += self._triage_errors(failed, now)
        has_broken = world.broken and world.told is None
        if has_broken:
            world.told = now
            orders += [Tell(name, {"leave": world.broken}) for name in busy]
        if has_broken or self._failed_start:
            self._attempts.fail(now)
            self._failed_start = False
        if now >= self._attempts.next_at:
            orders += self._start_workers(now)
        if busy or failed:
            self._idle_since = None
            return orders + self._coordinate_copies(busy, newest)
        if self._idle_since is None:
            self._idle_since = now
        return orders + self._form_world(newest, now)

    def _abort(self, status: int, why: str) -> list[Order]:
        self._is_ending = True
        return [End(status, why)]

    def _vacancies(self) -> list[str]:
        """Return the host of each process that is yet to be started."""
        running = Counter(self.host_of[name] for name in self.workers)
        return [
            name
            for name, host in self._hosts.items()
            for _ in range(min(host.size - running[name], host.starts))
            if not self._attempts.are_over and not self._stop_status
        ]

    def _start_workers(self, now: float) -> list[Order]:
        """Start processes: all at first, and later replacements for dead ones."""
        orders: list[Order] = []
        for host in self._vacancies():
            name = len(self.host_of)
            self.workers[name] = _Worker("starting", now, now)
            self.host_of[name] = host
            self._hosts[host].starts -= 1
            orders.append(Start(name))
        return orders

    def _kill_stalled(self, busy: Mapping[int, _Worker], now: float) -> list[Order]:
        """Kill workers that do not start, answer or leave.

        If no worker makes progress, all are told to leave. Workers that wait in a
        collective can leave, but the one that hangs cannot.
        """
        limits, world = self.limits, self.world
        reasons: dict[int, str] = {}
        for name, worker in self.workers.items():
            if worker.phase == "starting":
                if now - worker.moved > limits.start:
                    reasons[name] = f"has not started within {limits.start:g} s"
                    reasons[name] += " (--start-within)"
            elif now - worker.heard > limits.silence:
                reasons[name] = f"has not answered for {limits.silence:g} s"
                reasons[name] += " (--silent-after)"
        if world.told is not None and now - world.told > limits.leave:
            for name in [name for name in busy if name not in reasons]:
                reasons[name] = f"has not left its world within {limits.leave:g} s"
                reasons[name] += " (--leave-within)"
                busy[name].is_stuck = True
        is_warm = all(w.steps > 1 for w in busy.values() if w.phase == "training")
        limit = limits.step if is_warm else limits.start
        if busy and now > max(w.moved + max(w.busy_s, limit) for w in busy.values()):
            flag = "--stuck-after" if is_warm else "--start-within"
            world.broken = world.broken or (
                f"nobody has moved for {limit:g} s (raise {flag}, or put long work "
                "into `with world.busy():`)"
            )
        orders: list[Order] = []
        for name, why in reasons.items():
            if not self.workers[name].killed:
                self.workers[name].killed = True
                orders.append(Kill(name, why))
        return orders

    def _triage_errors(self, failed: Mapping[int, _Worker], now: float) -> list[Order]:
        """Classify errors: a lost connection, or a program error that ends the run."""
        if now - min(w.moved for w in failed.values()) < self.limits.explain:
            return []  # the death of another worker may still explain them
        at_fault = {n: w for n, w in failed.items() if not w.has_lost_connection}
        if not at_fault:
            error = next(iter(failed.values())).error.splitlines()[0]
            self.world.broken = (
                self.world.broken or f"a connection broke ({error:.200})"
            )
            for worker in failed.values():
                worker.error = ""
            return []
        for worker in at_fault.values():
            # It counts as training until its process exits.
            worker.phase, worker.error = "training", ""
        return [Tell(name, {"raise": True}) for name in at_fault]

    def _coordinate_copies(
        self, busy: Mapping[int, _Worker], newest: tuple[int, int] | None
    ) -> list[Order]:
        """Announce the newest complete copy; schedule a join or a new copy interval.

        No worker can be more than ``ROOM`` copies ahead of the newest complete one.
        """
        world = self.world
        if world.broken or newest is None or newest[0] != world.number:
            return []
        if newest[1] <= world.copied:
            return []
        world.copied = newest[1]
        orders: list[Order] = [Tell(name, {"all": world.copied}) for name in busy]
        if world.copied < world.agreed:
            return orders
        change: dict[str, Any] = {}
        waiting = [name for name, w in self.workers.items() if w.phase == "ready"]
        size = len(self._seated([*world.members, *waiting])[: self.most])
        if size > len(world.members):
            change = {"join": True}
        elif len(world.cost) == len(world.members):
            min_interval = max(1, math.ceil(max(world.cost.values()) / COST))
            if not min_interval <= self._copy_interval <= 2 * min_interval:
                change = {"every": min_interval * 4 // 3}
        if change:
            world.agreed = world.copied + ROOM * self._copy_interval
            self._copy_interval = change.get("every", self._copy_interval)
            orders += [Tell(name, {"at": world.agreed, **change}) for name in busy]
        return orders

    def _form_world(self, newest: tuple[int, int] | None, now: float) -> list[Order]:
        """Form a world of the ready workers, unless it is worth waiting for more."""
        living = {n: w for n, w in self.workers.items() if not w.killed}
        ready = [name for name, worker in living.items() if worker.phase == "ready"]
        last, attempts = self.world, self._attempts
        ready = self._seated(sorted(ready, key=lambda name: name not in last.members))
        if attempts.are_over and not self.least <= len(ready) < len(last.members):
            return self._give_up()
        if attempts.stalls > 0 and now < attempts.next_at:
            return []
        starting = any(w.phase == "starting" for w in self.workers.values())
        starting = starting or bool(self._vacancies())
        assert self._idle_since is not None
        if len(ready) < self.most and starting:
            if len(ready) < self.least or now - self._idle_since < self._startup_wait_s:
                return []
        if len(ready) < self.least:
            if len(self.workers) > len(living):  # killed workers will be replaced
                return []
            if self._accepts_hosts and now - self._idle_since < self.limits.start:
                return []  # another host may still join
            reason = f"{len(ready)} workers are left, and {self.least} are needed"
            return self._abort(self._failure_status, reason)
        before = self._past_members.get(newest[0], ()) if newest else ()
        members, number = self._assign_ranks(before, ready), last.number + 1
        self._past_members = {number: members} | ({newest[0]: before} if newest else {})
        self.world = _CurrentWorld(number, members, formed=now)
        self._idle_since = None
        for name in members:
            self.workers[name] = _Worker("training", now, now)
        old, new = ([self.host_of[name] for name in x] for x in (before, members))
        moved = bool(old) and old != new and len({*old, *new}) > 1
        why = last.broken or ("a worker joins" if last.number else "")
        return [World(number, members, newest, self._copy_interval, moved, why)]

    def _give_up(self) -> list[Order]:
        stalls, last = self._attempts.stalls, self.world
        attempts = "1 attempt" if stalls == 1 else f"{stalls} attempts in a row"
        why = last.broken or "a process died while it started"
        status = self._failure_status if last.has_death or not last.broken else CRASHED
        return self._abort(
            status, f"{attempts} made no progress (--give-up-after): {why}"
        )

    def _seated(self, names: list[int]) -> list[int]:
        """Return the first workers of each host, as many as can train there."""
        seated, taken = [], Counter[str]()
        for name in names:
            host = self.host_of[name]
            taken[host] += 1
            seats = self._hosts[host].seats
            if seats is None or taken[host] <= seats:
                seated.append(name)
        return seated

    def _assign_ranks(
        self, before: tuple[int, ...], ready: list[int]
    ) -> tuple[int, ...]:
        """Order the members: survivors keep their order, and their ranks if possible.

        A dead worker is best replaced on its own host, which has its copies.
        """
        new = [name for name in ready if name not in before]
        seats = {name: name for name in before if name in ready}
        for anywhere in (False, True):
            for dead in [name for name in before if name not in seats]:
                host = self.host_of[dead]
                if fit := [x for x in new if anywhere or self.host_of[x] == host]:
                    seats[dead] = fit[0]
                    new.remove(fit[0])
        return (*(seats[name] for name in before if name in seats), *new)[: self.most]
