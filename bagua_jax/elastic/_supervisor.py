"""The launcher of an elastic program; it carries out the membership's orders.

The first launcher is the supervisor. It runs JAX's coordination service for the
workers, so that the run does not depend on any one worker. Launchers of other hosts
follow its orders.
"""

import contextlib
import json
import math
import os
import secrets
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "2")  # hide a log line per connection
from jaxlib import _jax  # pyright: ignore[reportAttributeAccessIssue]

from bagua_jax._internal.system import local_folders, stopping
from bagua_jax._internal.system.children import (
    CRASHED,
    clock,
    describe_exit,
    free_addresses,
)
from bagua_jax.elastic import _copy_files
from bagua_jax.elastic._hosts import ERRORS, Host, Message
from bagua_jax.elastic._membership import (
    HERE,
    End,
    Kill,
    Limits,
    Membership,
    Order,
    Start,
    Tell,
    World,
)

if TYPE_CHECKING:
    from bagua_jax.elastic._host_links import Link, Listener


EVENTS = "events.jsonl"
"""File next to the logs, with a line per start, exit, host change and world."""
_POLL_INTERVAL_S = 0.02
_LONGEST_SILENCE_S = 7 * 86_400
_USAGE_ERROR = 2  # exit status


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


class _Supervisor:
    def __init__(
        self,
        host: Host,
        membership: Membership,
        logs: Path,
        say: Callable[[str], None],
        listener: "Listener | None",
        address: str,
    ):
        self.host, self.membership, self.say = host, membership, say
        self.listener, self.address = listener, address
        self.launch = secrets.token_hex(8)
        self.events = logs / EVENTS
        self.host_names = {HERE: socket.gethostname()}  # keyed by launcher name
        self.files: dict[str, list[str]] = {}  # file names of copies, by host
        self.newest: _copy_files.Mark | None = None  # kept even if a host is lost
        self.pids: dict[int, int] = {}
        self.causes: dict[int, str] = {}  # why each worker ended
        # Versions and settings of this host's first worker; all others must match them.
        self.facts: dict[str, Any] = {}
        self.service: Any = None
        self._last_members: tuple[int, ...] = ()  # members of the last world
        self.status: int | None = None
        self.errors = logs / ERRORS
        self.has_errors = False
        # Whether the program begins from a checkpoint; None until it has said so.
        self.restores: bool | None = None
        self.is_saved = False  # the last world has ended with a checkpoint
        self.is_stopping = False

    def stop(self, number: int) -> None:
        """Pass a signal on to all workers, and serve their world until they end."""
        self.is_stopping = True
        for name in self.membership.workers:
            self.send(name, signal=number)
        self.membership.stop(128 + number)
        until = clock() + self.membership.limits.stop
        while self.status is None and clock() < until:
            self.tick()
            time.sleep(_POLL_INTERVAL_S)
        self.status = 128 + number

    def tick(self) -> None:
        """Process all events, and carry out the resulting orders."""
        now = clock()
        for event in self.host.events():
            self.handle_event(HERE, event, now)
        if self.facts:  # other hosts' workers are checked against these facts
            self.poll_hosts(now)
        if self.status is None:
            self.execute(self.membership.decide(now, self.newest))

    def poll_hosts(self, now: float) -> None:
        if self.listener is None:
            return
        for host, event in self.listener.events():
            if "hello" in event and self.status is None:
                self.host_names[host] = event["hello"]
                size = event["processes"], event["restarts"], event.get("seats")
                self.membership.add_host(host, *size)
                self.say(f"host {event['hello']} joins")
                self.record("host joined", host=event["hello"])
            elif host in self.host_names:
                self.handle_event(host, event, now)
        limit = self.membership.limits.silence
        for host in self.host_names.keys() - {HERE}:
            if self.listener.silence(host) > limit:
                self.remove_host(host, f"has not answered for {limit:g} s", CRASHED)

    def handle_event(self, host: str, event: Message, now: float) -> None:
        name = event.get("worker", -1)
        if "said" in event:
            if "facts" in event["said"]:
                self.check_facts(host, name, event["said"]["facts"])
            self.restores = event["said"].get("restores", self.restores)
            self.is_saved |= event["said"].get("saved", False)
            self.has_errors |= bool(event["said"].get("ready"))
            self.membership.heard(name, event["said"], now)
        elif "output" in event:
            print(event["output"], end="", flush=True)
        elif "files" in event:
            self.files[host] = event["files"]
            found = _copy_files.newest_of(x for own in self.files.values() for x in own)
            self.newest = max(filter(None, (found, self.newest)), default=None)
        elif "pid" in event:
            self.pids[name] = event["pid"]
            self.record("started", **self.describe(name))
        elif "status" in event:
            self.report_exit(name, event)
            self.execute(self.membership.ended(name, event["status"]))
        elif "bye" in event:
            self.remove_host(host, "has left", CRASHED)

    def execute(self, orders: Sequence[Order]) -> None:
        for order in orders:
            if isinstance(order, Start):
                self.send(order.name, start=True)
            elif isinstance(order, Tell):
                self.send(order.name, tell=order.message)
            elif isinstance(order, Kill):
                self.causes[order.name] = f"{order.why}, and was killed"
                self.send(order.name, kill=True)
            elif isinstance(order, World):
                self.start_world(order)
            elif isinstance(order, End):
                self.status = order.status
                if order.why:
                    self.say(f"ends: {order.why}")
                if order.why and self.has_errors:
                    self.say(
                        f"each host has the tracebacks of its workers in {self.errors}"
                    )

    def send(self, name: int, **order: Any) -> None:
        host = self.membership.host_of[name]
        if self.listener and host != HERE:
            self.listener.send(host, {"worker": name, **order})
        else:
            self.host.obey({"worker": name, **order})

    def describe(self, name: int) -> Message:
        host = self.host_names[self.membership.host_of[name]]
        return {"worker": name, "host": host, "pid": self.pids[name]}

    def record(self, event: str, **facts: Any) -> None:
        line = {"time": round(time.time(), 3), "launch": self.launch, "event": event}
        with contextlib.suppress(OSError), open(self.events, "a") as file:
            file.write(json.dumps(line | facts) + "\n")

    def check_facts(self, host: str, name: int, facts: Mapping[str, Any]) -> None:
        """Reject a worker whose code or settings differ from the first worker's."""
        first = self.facts = self.facts or dict(facts)
        different = [
            f"{k} is {facts.get(k)}, not {first.get(k)}"
            for k in {**first, **facts}
            if facts.get(k) != first.get(k)
        ]
        why = (
            f"differs from the first worker: {'; '.join(different[:5])}. Start all "
            "with the same code, versions and settings."
        )
        if different and host == HERE:
            self.execute([End(_USAGE_ERROR, f"worker {name} {why}")])
        elif different:
            self.remove_host(host, why, _USAGE_ERROR)

    def remove_host(self, host: str, why: str, status: int) -> None:
        """Continue without a host, and notify it if it still listens."""
        assert self.listener
        host_name = self.host_names.pop(host)
        self.files.pop(host, None)
        self.listener.send(host, {"end": status, "why": f"this host {why}"})
        if self.status is not None:
            return
        self.say(f"host {host_name} {why}")
        self.record("host lost", host=host_name, why=why)
        for name in self.membership.workers:
            if self.membership.host_of[name] == host:
                self.causes[name] = f"was on host {host_name}, which {why}"
        self.execute(self.membership.lose_host(host))

    def start_world(self, world: World) -> None:
        """Start a coordination service, and tell the members to join it."""
        self.is_saved = False
        if self.service:
            self.service.shutdown()
        (address,), count = free_addresses(1, self.address), len(world.members)
        # Our timeout must expire before JAX's heartbeat timeout, because JAX can end a
        # worker in a way that looks like a bug. Only GPUs need JAX's, to cancel
        # collectives, and it does not allow for a launcher that was suspended.
        seconds = 3 * self.membership.limits.silence if self.host.seats else math.inf
        silence = round(min(seconds, _LONGEST_SILENCE_S))
        self.service = _jax.get_distributed_runtime_service(
            address,
            count,
            heartbeat_timeout=silence,
            shutdown_timeout=5,
            recoverable=True,
        )
        members = [self.describe(name) for name in world.members]
        step = world.origin[1] if world.origin else 0
        self.record(
            "world", world=world.number, step=step, members=members, why=world.why
        )
        size = "1 process" if count == 1 else f"{count} processes"
        pids = ", ".join(str(each["pid"]) for each in members[:8])
        pids += ", ..." * (count > 8)
        because = f", because {world.why}" if world.why else ""
        new = [name for name in world.members if name not in self._last_members]
        if new and self._last_members:
            because += f"; new: worker {', '.join(map(str, new))}"
        self._last_members = world.members
        self.say(f"world {world.number}: {size} (PID {pids}){because}")
        hosts = [self.membership.host_of[name] for name in world.members]
        for rank, name in enumerate(world.members):
            entry = {
                "launch": self.launch,
                "world": world.number,
                "address": address,
                "rank": rank,
                "members": members,
                "peers": [k for k, host in enumerate(hosts) if host == hosts[rank]],
                "origin": world.origin,
                "every": world.every,
                "moved": world.moved,
                "least": self.membership.least,
                "most": self.membership.most,
                "silence": silence,
                "causes": {} if rank else self.causes,
            }
            self.send(name, tell=entry)

    def report_exit(self, name: int, event: Message) -> None:
        status, membership = event["status"], self.membership
        cause = self.causes.setdefault(name, describe_exit(status)[0])
        self.record("ended", **self.describe(name), why=cause)
        is_expected = not status or name not in membership.world.members
        if self.is_stopping and -status in stopping.OF_SCHEDULERS:
            return
        if self.status is None and not (membership.is_done and is_expected):
            print(event["tail"], end="", file=sys.stderr, flush=True)
            self.say(f"worker {name} {cause}. Its log is {event['log']}")

    def report_loss(self) -> None:
        """Say which steps are lost, because the copies end with their launcher."""
        if self.membership.is_done or self.is_saved or self.restores is None:
            return
        if self.restores:
            self.say(
                "steps after the last checkpoint are lost; the same command continues "
                "from that checkpoint, if there is one."
            )
        elif self.newest and self.newest.step:
            self.say(
                f"all steps ({self.newest.step} or more) are lost: the state was only "
                "in memory, and the same command begins at step 0. To continue "
                "instead, save checkpoints and pass restore= to world.begin."
            )

    def close(self) -> None:
        """Stop the workers of all hosts."""
        self.host.close()
        self.report_loss()
        self.status = CRASHED if self.status is None else self.status
        why = f"the first launcher has ended with exit status {self.status}"
        for host in self.host_names.keys() - {HERE}:
            assert self.listener
            self.listener.send(host, {"end": self.status, "why": why})
        while len(self.host_names) > 1:  # until other hosts have left or timed out
            self.poll_hosts(clock())
            time.sleep(_POLL_INTERVAL_S)
        if self.service:
            self.service.shutdown()


def supervise(
    words: Sequence[str],
    membership: Membership,
    logs: Path,
    *,
    env: Mapping[str, str] | None = None,
    say: Callable[[str], None] = _say,
    look: Callable[[], None] = lambda: None,
    listener: "Listener | None" = None,
    address: str = "127.0.0.1",
    seats: Sequence[Mapping[str, str]] = (),
) -> int:
    """Run a program in several processes, which continue when one of them dies.

    The output of the worker of rank 0 is printed here.

    Args:
        words: the command line of the program, which calls
            :func:`bagua_jax.elastic.run`.
        membership: how many workers, spares and restarts there may be.
        logs: existing folder for a log of each process, and for :data:`EVENTS`.
        env: defaults for the environment of the workers.
        say: prints a line about each event.
        look: a callback that runs many times per second.
        listener: admits the launchers of other hosts.
        address: IP address of this host that all workers can reach.
        seats: for each worker that can train on this host at once, the environment
            variables that select its GPUs; empty on CPUs.

    Returns:
        0, or the exit status of the failure that ended the program.

    Raises:
        KeyboardInterrupt: on Ctrl-C. As in every other case, all workers are stopped.
        SystemExit: after SIGTERM or SIGUSR1, when the workers of all hosts have ended.
    """
    host = Host(words, logs, _worker_environment(logs, env), seats)
    supervisor = _Supervisor(host, membership, logs, say, listener, address)
    with (
        stopping.delayed(stopping.OF_SCHEDULERS) as signals,
        contextlib.closing(supervisor),
    ):
        while supervisor.status is None:
            supervisor.tick()
            look()
            time.sleep(_POLL_INTERVAL_S)
            if signals.pending:
                supervisor.stop(signals.pending)
        return supervisor.status


def follow(
    words: Sequence[str],
    link: "Link",
    logs: Path,
    *,
    processes: int,
    restarts: int,
    limits: Limits,
    env: Mapping[str, str] | None = None,
    say: Callable[[str], None] = _say,
    seats: Sequence[Mapping[str, str]] = (),
) -> int:
    """Run workers on this host for the supervisor of another host.

    Args:
        words: as in :func:`supervise`. The supervisor cannot choose the program.
        link: the connection to the supervisor.
        logs: existing folder for a log of each process.
        processes: the number of processes on this host, including spares.
        restarts: processes that may be started here to replace dead ones.
        limits: how long to wait for the supervisor.
        env: defaults for the environment of the workers.
        say: prints a line about each event.
        seats: as in :func:`supervise`.

    Returns:
        The exit status that the supervisor sends, or 3 if it does not answer.

    Raises:
        SystemExit: after SIGTERM or SIGUSR1, when the workers of this host have ended.
    """
    size = {"processes": processes, "restarts": restarts, "seats": len(seats) or None}
    link.exchange([{"hello": socket.gethostname(), **size}])
    host = Host(words, logs, _worker_environment(logs, env), seats)
    with stopping.delayed(stopping.OF_SCHEDULERS) as signals, contextlib.closing(host):
        while not signals.pending:
            for order in link.exchange(host.events()):
                if "end" in order:
                    say(f"ends: {order['why']}")
                    return order["end"]
                if "start" in order:
                    say(f"worker {order['worker']} starts on this host")
                host.obey(order)
            limit = limits.silence if link.answered else limits.start
            if link.silence() > limit:
                say(
                    f"ends: the first launcher has not answered for {limit:g} s. Check "
                    "that it runs, with this address and the same BAGUA_JAX_SECRET."
                )
                return CRASHED
            time.sleep(_POLL_INTERVAL_S)
        _let_save(host, link, signals.pending, limits)
        raise signals.exception(signals.pending)


def _let_save(host: Host, link: "Link", number: int, limits: Limits) -> None:
    """Pass a signal on to this host's workers, and relay messages until they end."""
    for name in host.workers:
        host.obey({"worker": name, "signal": number})
    until = clock() + limits.stop
    while host.workers and clock() < until:
        for order in link.exchange(host.events()):
            if "end" in order:
                return
            if "start" not in order:
                host.obey(order)
        time.sleep(_POLL_INTERVAL_S)


def _worker_environment(logs: Path, env: Mapping[str, str] | None) -> dict[str, str]:
    compiled = logs.absolute() / "compiled" / local_folders.PYTHON
    return {
        "OMP_NUM_THREADS": "1",
        "PYTHONUNBUFFERED": "1",
        "JAX_COMPILATION_CACHE_DIR": str(compiled),  # for GPUs
        local_folders.OWN_PROGRAMS: str(compiled),
        **(env or {}),
        **os.environ,
    }
