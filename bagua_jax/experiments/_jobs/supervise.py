"""Supervise several processes of one host: start, watch, stop and restart them.

Nothing here imports jax. The supervisor polls exit codes, and every process sends
heartbeats through a pipe, so that a process that hangs is noticed as well. After a
failure, processes are killed. SIGTERM and SIGUSR1 are passed on to them, so that they
save and end by themselves.

Processes that must restart together are a team. All processes of a ``jax.distributed``
program are one team; each worker of asynchronous pairs is a team of its own.
"""

import contextlib
import faulthandler
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from bagua_jax._internal.system import local_folders, stopping
from bagua_jax._internal.system.children import (
    CRASHED,
    backoff_s,
    clock,
    describe_exit,
    die_with_parent,
    kill_group,
)
from bagua_jax.experiments._config import require_ranges
from bagua_jax.experiments._jobs import slurm
from bagua_jax.experiments.config.messages import ConfigError

ATTEMPT = "BAGUA_JAX_ATTEMPT"
"""Environment variable: the number of the attempt, and the folder of state copies."""

_PROCESS_ENV = "BAGUA_JAX_PROCESS"  # bagua_jax.processes uses the same variable
_HEARTBEAT_ENV = "BAGUA_JAX_BEAT"
_SUPERVISOR_ENV = "BAGUA_JAX_SUPERVISOR"
_POLL_SECONDS = 0.05
_SHORT_PHASES = ("step", "evaluating", "saving")
_WAITING_PHASE = "waiting"
"""Phase of a finished process that waits for the others, without a timeout."""
_heartbeat_listeners: list[Callable[[int | None], None]] = []


# --- functions that a supervised process calls ---


def is_launched() -> bool:
    """Return whether a supervisor started this process."""
    return _PROCESS_ENV in os.environ


def tie() -> None:
    """Kill this process when its supervisor exits.

    On Linux the kernel does that. On other systems the next heartbeat fails.

    Raises:
        ConfigError: if the environment variables that a supervisor sets are present,
            but the parent of this process is not that supervisor.
    """
    faulthandler.register(signal.SIGUSR2)  # writes a stack trace to the log
    die_with_parent()
    # The parent also differs if the supervisor has already exited.
    if os.environ.get(_SUPERVISOR_ENV) != str(os.getppid()):
        raise ConfigError(
            f"{_PROCESS_ENV}={os.environ[_PROCESS_ENV]!r} is set, but no supervisor "
            "started this process. Unset the variables that `bagua-jax launch` and "
            f"`bagua-jax async` set for their processes: {_PROCESS_ENV}, "
            f"{_SUPERVISOR_ENV} and {_HEARTBEAT_ENV}."
        )


def beat(phase: str, label: str = "", step: int = 0) -> None:
    """Send a heartbeat to the supervisor, if there is one.

    Args:
        phase: the next activity of this process, such as ``"step"``.
        label: label of the run.
        step: number of the step.
    """
    for listener in _heartbeat_listeners:
        listener(step if phase in _SHORT_PHASES else None)
    pipe = os.environ.get(_HEARTBEAT_ENV)
    if pipe is None:
        return
    try:
        os.write(int(pipe), f"{phase}\t{label}\t{step}\n".encode())
    except BlockingIOError:  # the pipe is full: drop this heartbeat
        pass
    except BrokenPipeError:  # the supervisor has exited
        os._exit(CRASHED)


@contextlib.contextmanager
def beating(listener: Callable[[int | None], None]) -> Iterator[None]:
    """Call ``listener`` on every heartbeat while the context is active.

    The argument is the step number while the process trains, evaluates or saves, and
    ``None`` in other phases, such as compilation.
    """
    _heartbeat_listeners.append(listener)
    try:
        yield
    finally:
        _heartbeat_listeners.remove(listener)


# --- the supervisor ---


@dataclass(frozen=True)
class Policy:
    """When to restart processes that die or hang.

    Attributes:
        restarts: Maximum number of restarts after a process has died or hung.
        give_up_after: Number of consecutive restarts without a new step after which no
            more are tried. By default 1, or 5 in an elastic run.
        backoff: Seconds to wait before a restart. They double after each restart that
            gained no step.
        stuck_after: Seconds after which a step, an evaluation or a checkpoint counts as
            hung.
        start_within: Seconds after which starting, compiling or writing the report
            counts as hung.
    """

    restarts: int = 0
    give_up_after: int | None = 1
    backoff: float = 1.0
    stuck_after: float = 60.0
    start_within: float = 600.0

    def __post_init__(self):
        count, seconds = (0, 10**6), (0, 10**9)
        ranges = dict.fromkeys(("restarts", "give_up_after"), count)
        ranges |= dict.fromkeys(("backoff", "stuck_after", "start_within"), seconds)
        require_ranges(self, ranges)


class Program(NamedTuple):
    """The command of a process, and additional environment variables."""

    words: Sequence[str]
    env: Mapping[str, str] = {}


@dataclass
class _Process:
    """One process, and its last heartbeat."""

    index: int
    popen: subprocess.Popen
    pipe: int
    log: Path
    read: int  # offset in its log file up to which lines were shown to the user
    shown: bool  # whether its messages are shown to the user
    phase: str = "starting"
    label: str = ""
    step: int = 0
    since: float = field(default_factory=clock)
    rest: bytes = b""  # start of an incomplete heartbeat

    def listen(self) -> None:
        """Read new heartbeats, and show new messages to the user."""
        with contextlib.suppress(BlockingIOError):
            while received := os.read(self.pipe, 65536):
                *lines, self.rest = (self.rest + received).split(b"\n")
                if lines:
                    self.phase, self.label, step = lines[-1].decode().split("\t")
                    self.step, self.since = int(step), clock()
        if not self.shown:
            return
        with open(self.log, "rb") as file:
            file.seek(self.read)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self.read += len(line)
                if line.startswith(b"bagua-jax: "):
                    text = line.decode(errors="replace")
                    print(text, end="", file=sys.stderr, flush=True)


@dataclass
class _Team:
    """Processes that start and stop together."""

    programs: Callable[[int], Sequence[Program]]
    first: int  # index of its first process
    processes: list[_Process] = field(default_factory=list)
    attempts: int = 0
    start_at: float = 0.0
    ended: float = 0.0  # time at which the processes were last stopped
    furthest: tuple[int, int] = (-1, -1)  # furthest (run index, step) reached so far
    stalls: int = 0  # consecutive restarts without a new step
    status: int | None = None  # exit status, once the team has ended

    def stop(self) -> None:
        """Kill all processes."""
        for process in self.processes:
            kill_group(process.popen.pid)
        while self.processes:
            process = self.processes.pop()
            process.popen.wait()
            process.listen()  # read its last messages
            os.close(process.pipe)
            self.ended = clock()


class _Failure(NamedTuple):
    process: _Process
    reason: str
    status: int


def supervise(
    teams: Sequence[Callable[[int], Sequence[Program]]],
    count: int,
    folder: Path,
    *,
    name: str,
    labels: Sequence[str],
    workers: int,
    policy: Policy,
    log: str = "{}.log",
    shown: bool = True,
    fatal: Container[int] = (),
    look: Callable[[], None] = lambda: None,
) -> list[int]:
    """Run several processes until all have finished or failed permanently.

    No process is left when this returns or raises.

    Args:
        teams: for each team a function from the number of earlier attempts to the
            commands of its processes. All teams have the same size.
        count: number of processes of all teams.
        folder: existing folder for the logs.
        name: name of the command, in messages.
        labels: labels of the runs, in the order in which they are trained.
        workers: number of workers of all processes.
        policy: when to restart processes.
        log: file name of a process's log.
        shown: whether the first process prints to the supervisor's stdout instead of
            its own log.
        fatal: exit statuses that end all teams.
        look: a callback that is called regularly while the processes run.

    Returns:
        For each team 0, or the exit status of the process that failed: 128 plus the
        number of the signal if it was killed. Teams that were stopped because another
        one had a fatal status have that status.

    Raises:
        KeyboardInterrupt: on Ctrl-C.
        SystemExit: after SIGTERM or SIGUSR1, when all processes have ended.
    """
    size = count // len(teams)
    groups = [_Team(programs, k * size) for k, programs in enumerate(teams)]
    restarts = 0

    def say(message: str) -> None:
        print(f"bagua-jax: {name}: {message}", file=sys.stderr, flush=True)

    def plan_restart(team: _Team, failure: _Failure, reached: tuple[int, int]) -> bool:
        """Decide whether to restart a team."""
        nonlocal restarts
        if failure.status not in (CRASHED, *range(128, 256)):
            return False  # a restart cannot fix this error
        team.stalls = 0 if reached > team.furthest else team.stalls + 1
        team.furthest = max(team.furthest, reached)
        if restarts == policy.restarts:
            if restarts:
                say(f"giving up after {restarts} restarts.")
            return False
        if team.stalls >= (policy.give_up_after or 1):
            say("giving up: no new step since the previous failure (--give-up-after).")
            return False
        restarts += 1
        wait = backoff_s(policy.backoff, team.stalls)
        say(f"restart {restarts} of at most {policy.restarts} in {wait:g} s")
        team.start_at = clock() + wait
        return True

    with (
        stopping.delayed(stopping.OF_SCHEDULERS) as signals,
        contextlib.ExitStack() as stack,
    ):
        for team in groups:
            stack.callback(team.stop)
        while any(team.status is None for team in groups):
            for team in groups:
                if signals.pending:
                    _let_save(groups, signals.pending, policy)
                    raise signals.exception(signals.pending)
                if team.status is not None:
                    continue
                if not team.processes:
                    if clock() >= team.start_at:
                        _start_team(team, count, folder, log, shown)
                    continue
                outcome = _poll_team(team, groups, policy)
                if outcome is None:
                    continue
                reached = max(_run_and_step(p, labels) for p in team.processes)
                team.stop()
                if isinstance(outcome, int):
                    team.status = outcome
                    continue
                stops_all = len(groups) == 1 or outcome.status in fatal
                _report_failure(outcome, workers // count, stops_all, say)
                if not plan_restart(team, outcome, reached):
                    team.status = outcome.status
                if outcome.status in fatal:
                    statuses = (each.status for each in groups)
                    return [outcome.status if s is None else s for s in statuses]
            look()
            time.sleep(_POLL_SECONDS)
    return [team.status or 0 for team in groups]


def _let_save(groups: Sequence[_Team], number: int, policy: Policy) -> None:
    """Pass a signal on to all processes, and wait until they have ended or hang."""
    children = [process for team in groups for process in team.processes]
    for process in children:
        process.popen.send_signal(number)
    until = clock() + policy.start_within  # for a program that ignores the signal
    while clock() < until and any(x.popen.poll() is None for x in children):
        for team in groups:
            for process in team.processes:
                process.listen()
            if _detect_hang(team, groups, policy):
                team.stop()
        time.sleep(_POLL_SECONDS)


def _start_team(team: _Team, count: int, folder: Path, log: str, shown: bool) -> None:
    """Start the processes of a team."""
    # The compilation cache lets other and restarted processes reuse compiled programs.
    compiled = folder.absolute() / "compiled" / local_folders.PYTHON
    shared = {
        "JAX_COMPILATION_CACHE_DIR": str(compiled),
        local_folders.OWN_PROGRAMS: str(compiled),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES": "-1",
        "OMP_NUM_THREADS": "1",
    }
    programs = team.programs(team.attempts)
    for index, program in enumerate(programs, team.first):
        path = folder / log.format(index)
        read, write = os.pipe()
        try:
            os.set_blocking(read, False)
            os.set_blocking(write, False)
            own = {_PROCESS_ENV: f"{index}/{count}", _HEARTBEAT_ENV: str(write)}
            own[_SUPERVISOR_ENV] = str(os.getpid())
            with open(
                path, "ab" if team.attempts or slurm.requeues() else "wb"
            ) as file:
                begins = file.tell()
                popen = subprocess.Popen(
                    program.words,
                    env={**shared, **os.environ, **program.env, **own},
                    stdin=subprocess.DEVNULL,
                    stdout=None if shown and not index else file,
                    stderr=file,
                    pass_fds=(write,),
                    start_new_session=True,  # Ctrl-C reaches only the supervisor
                )
        except BaseException:
            os.close(read)
            raise
        finally:
            os.close(write)
        process = _Process(index, popen, read, path, begins, shown and not index)
        team.processes.append(process)
    team.attempts += 1


def _poll_team(
    team: _Team, groups: Sequence[_Team], policy: Policy
) -> "_Failure | int | None":
    """Return 0 if a team has finished, its failure, or ``None`` while it runs."""
    for process in team.processes:
        process.listen()
    codes = [process.popen.poll() for process in team.processes]
    if not any(code is None for code in codes) and not any(codes):
        return 0
    # If a signal killed a process, report that one: it made the others fail.
    for process, code in sorted(
        zip(team.processes, codes, strict=True), key=lambda pair: pair[1] or 0
    ):
        if code:
            process.listen()
            return _Failure(process, *describe_exit(code))
    return _detect_hang(team, groups, policy)


def _detect_hang(
    team: _Team, groups: Sequence[_Team], policy: Policy
) -> _Failure | None:
    """If a process has hung, find the one that the others wait for."""
    living = [p for p in team.processes if p.popen.poll() is None]
    for process in living:
        since, limit, flag = process.since, policy.start_within, "--start-within"
        if process.phase in _SHORT_PHASES:
            limit, flag = policy.stuck_after, "--stuck-after"
        # A waiting process times out only if no other process makes progress either.
        elif process.phase == _WAITING_PHASE:
            since = max(p.since for each in groups for p in each.processes)
            since = max(since, *(each.ended for each in groups))
        if clock() - since > limit:
            culprit = min(living, key=lambda p: p.since)
            for p in living:  # write stack traces to the logs
                with contextlib.suppress(ProcessLookupError):
                    os.kill(p.popen.pid, signal.SIGUSR2)
            time.sleep(0.5)
            waited = clock() - culprit.since
            reason = f"has made no progress for {waited:.0f} s ({flag})"
            return _Failure(culprit, reason, 128 + signal.SIGALRM)
    return None


def _run_and_step(process: _Process, labels: Sequence[str]) -> tuple[int, int]:
    if process.label not in labels:
        return -1, 0
    return labels.index(process.label), process.step


def _report_failure(
    failure: _Failure, count: int, stops_all: bool, say: Callable[[str], None]
) -> None:
    """Report which process failed, where and why, and show the end of its log."""
    process, reason, _ = failure
    first = process.index * count
    whose = (
        f"worker {first}" if count == 1 else f"workers {first} to {first + count - 1}"
    )
    at = f"step {process.step}" if process.phase == "step" else process.phase
    at += f" of {process.label}" if process.label else ""
    others = "all processes are stopped" if stops_all else "the others continue"
    say(
        f"process {process.index} ({whose}, host {socket.gethostname()}) "
        f"{reason} at {at}; {others}. Its log is {process.log}."
    )
    lines = process.log.read_text(encoding="utf-8", errors="replace").splitlines()
    lines = [x for x in lines if x.strip() and not x.startswith("[Gloo]")][-8:]
    for line in lines:
        # Skip the lines that listen() has already shown to the user.
        if not process.shown or not line.startswith("bagua-jax: "):
            print(f"    {line:.1000}", file=sys.stderr, flush=True)
