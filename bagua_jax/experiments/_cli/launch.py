"""``bagua-jax launch``: start a run in several processes, and supervise them."""

import contextlib
import math
import os
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import tyro

from bagua_jax._internal.system import accelerators, stopping, windows
from bagua_jax._internal.system.children import free_addresses
from bagua_jax.elastic import _copy_files, _hosts
from bagua_jax.elastic._membership import GIVE_UP_AFTER, Limits, Membership
from bagua_jax.experiments._cli import run
from bagua_jax.experiments._cli.calibrate import CalibrateCommand
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._cli.shared.terminal import interruptible
from bagua_jax.experiments._config import require_ranges
from bagua_jax.experiments._config.participation import require_everyone
from bagua_jax.experiments._jobs import supervise
from bagua_jax.experiments._store.folders import require_writable
from bagua_jax.experiments.config.messages import ConfigError, RunError

_COORDINATOR_VARIABLE = "JAX_COORDINATOR_ADDRESS"
_CLI_COMMAND = (sys.executable, "-m", "bagua_jax.experiments")


@dataclass(frozen=True)
class LaunchCommand:
    """Start a run in several processes of this host: `launch -n 4 -- run CONFIG`.

    The workers of the config are divided among the processes, which communicate with
    gloo on CPUs and NCCL on GPUs. If GPUs are fewer than workers, each runs several.
    The output of the first process is shown; every
    process has a log in OUTPUT/EXPERIMENT/processes. If a process dies or hangs, all
    are stopped; with `--restarts` they start again from a copy of the state in memory.
    `launch -n 4 -- calibrate` measures the network between the processes.

    With `launch --elastic 2:4 -- run CONFIG` the other processes continue when one
    dies. `launch --elastic 2:4 -- python my.py` does the same for a program that calls
    `bagua_jax.elastic.run`. For several hosts, run the same command on each: the first
    with `--listen`, the others with `--join`, and all with the same secret in the
    environment variable BAGUA_JAX_SECRET.

    Attributes:
        processes: Number of processes on this host. Without `--elastic` it must divide
            the number of workers.
        elastic: Minimum and maximum number of processes that train, such as 2:4.
        spares: Number of further processes on this host that wait to replace a process
            that dies.
        policy: When to restart the processes.
        listen: Private HOST:PORT of this host, at which other hosts can join.
        join: HOST:PORT on which the first host listens.
        silent_after: Seconds without an answer after which a process or a host of an
            elastic run counts as dead.
        leave_within: Seconds that the surviving processes of an elastic run get to
            abandon their current step. After that they are killed and replaced.
    """

    processes: Annotated[int, tyro.conf.arg(aliases=["-n"])] = 0
    elastic: str = ""
    spares: int = 0
    policy: Annotated[supervise.Policy, tyro.conf.arg(name="")] = supervise.Policy(
        give_up_after=None
    )
    words: tyro.conf.Suppress[tuple[str, ...]] = ()
    command: tyro.conf.Suppress[Any] = None
    listen: str = ""
    join: str = ""
    silent_after: float = Limits().silence
    leave_within: float = Limits().leave

    def __post_init__(self):
        ranges = {"processes": (0, 4_096), "spares": (0, 64)}
        ranges |= {"silent_after": (2, 10**9), "leave_within": (0, 10**9)}
        require_ranges(self, ranges, "launch: ")


def main(command: LaunchCommand) -> int:
    """Supervise the processes; return 0 or the exit status of the first failure."""
    windows.refuse("launch", ConfigError)
    if command.elastic:
        return _launch_elastic(command)
    if command.spares or command.listen or command.join:
        raise ConfigError(
            "launch: --spares, --listen and --join need --elastic MIN:MAX."
        )
    if command.command is None:
        raise ConfigError(
            "launch: write the command after --, as in "
            "`bagua-jax launch -n 2 -- run demo`."
        )
    n = command.processes
    if not n:
        raise ConfigError(
            "launch: -n is missing: give the number of processes, such as -n 2."
        )
    if isinstance(command.command, CalibrateCommand):
        workers, labels = command.command.workers or n, ["calibrate"]
        folder = Path("runs") / "calibrate" / "processes"
    else:
        config = command.command.experiment
        workers = config.workers
        if config._needs_server:
            from bagua_jax.experiments._step import devices  # imports jax

            workers = devices.slots_of(config, n)
        labels = [each.label for each in config.algorithms]
        folder = Path(config.output) / config.experiment / "processes"
    if workers % n:
        raise ConfigError(
            f"launch: {workers} workers cannot be divided equally among {n} processes. "
            "Choose a divisor of the number of workers."
        )
    each = workers // n
    if not isinstance(command.command, CalibrateCommand):  # it measures real links
        each = _refusing(accelerators.devices_for, n, each)
    seats = _refusing(accelerators.for_one_program, n, each)
    interruptible()
    require_writable(folder)
    words = [*_CLI_COMMAND, *command.words]
    given = os.environ.get(_COORDINATOR_VARIABLE, "")
    copies = _copy_files.make_folder() if command.policy.restarts else ""

    def programs(attempt: int) -> list[supervise.Program]:
        """Choose an address for the coordinator, with another port for each attempt."""
        address = given
        if attempt or not given:
            host = given.rpartition(":")[0].strip("[]") or "127.0.0.1"
            (address,) = free_addresses(1, host)
        env = {_COORDINATOR_VARIABLE: address, supervise.ATTEMPT: f"{attempt} {copies}"}
        return [supervise.Program(words, env | seat) for seat in seats]

    try:
        (status,) = supervise.supervise(
            [programs],
            n,
            folder,
            name="launch",
            labels=labels,
            workers=workers,
            policy=command.policy,
        )
    finally:
        if copies:
            shutil.rmtree(copies, ignore_errors=True)
    return status


def _refusing[T](divide: Callable[[int, int], T], count: int, each: int) -> T:
    """Divide this host's devices; turn a refusal into that of the command."""
    try:
        return divide(count, each)
    except ValueError as error:
        raise ConfigError(f"launch: {error}") from None


def _elastic_seats(count: int, each: int) -> list[dict[str, str]]:
    """Select the devices of each process that can train on this host; none on CPUs."""
    found = accelerators.kind()
    if found == "tpu" and count > 1:
        raise ConfigError(
            f"launch: an elastic run has one process per host on TPUs; got {count}. "
            "Use -n 1 with --listen and --join, or --restarts without --elastic."
        )
    if found != "gpu":
        return [{}] * (found == "tpu")
    each = _refusing(accelerators.devices_for, count, each)
    _refusing(accelerators.for_one_program, count, each)  # refuses too many
    return accelerators.gpu_seats(each) or []


def _launch_elastic(command: LaunchCommand) -> int:
    """Start this host's processes of an elastic run."""
    least, most = _parse_elastic_range(command)
    if command.command is None:
        script = next((x for x in command.words if x.endswith(".py")), "program")
        words, workers, top = command.words, most, Path("runs") / Path(script).stem
    elif _hosts.LINE in os.environ:
        return _run_elastic_process(command.command)
    else:
        config = command.command.experiment
        words = [
            *_CLI_COMMAND,
            "launch",
            "--elastic",
            command.elastic,
            "--",
            *command.words,
        ]
        require_everyone(config, "launch --elastic")
        workers, top = config.workers, Path(config.output) / config.experiment
    if workers < most:
        raise ConfigError(
            f"launch: {most} processes need at least {most} workers; the config has "
            f"{workers}. Lower the maximum of --elastic, or raise --workers."
        )
    if command.command is not None and least < most and accelerators.kind() != "cpu":
        raise ConfigError(
            "launch: a config's workers are divided equally among GPUs, so the number "
            "of processes must be fixed, as in --elastic 4:4 --spares 1."
        )
    here = command.processes if command.listen or command.join else most
    seats = _elastic_seats(min(here, most), math.ceil(workers / most))
    try:
        return _supervise_elastic(command, words, workers, top / "processes", seats)
    except KeyboardInterrupt:  # the supervisor has said what is lost
        _notify("interrupted." + " Other hosts go on." * bool(command.join))
        return base.INTERRUPTED


def _supervise_elastic(
    command: LaunchCommand,
    words: Sequence[str],
    workers: int,
    folder: Path,
    seats: list[dict[str, str]],
) -> int:
    from bagua_jax.elastic import _supervisor

    policy = command.policy
    limits = Limits(
        command.silent_after,
        policy.stuck_after,
        policy.start_within,
        command.leave_within,
    )
    options: dict[str, Any] = {"say": _notify, "seats": seats}
    # On CPUs, the number of XLA's threads affects the rounding of sums.
    if accelerators.kind() == "cpu":
        options["env"] = {"NPROC": str(2 * workers)}
    with contextlib.ExitStack() as stack:
        if command.listen or command.join:
            options |= _open_socket(command, stack)
        interruptible()
        require_writable(folder)
        if command.join:
            return _supervisor.follow(
                words,
                logs=folder,
                processes=command.processes + command.spares,
                restarts=policy.restarts,
                limits=limits,
                **options,
            )
        given = policy.give_up_after
        membership = Membership(
            *_parse_elastic_range(command),
            spares=command.spares,
            restarts=policy.restarts,
            limits=limits,
            here=command.processes if command.listen else None,
            seats=len(seats) or None,
            give_up_after=GIVE_UP_AFTER if given is None else given,
            backoff=policy.backoff,
        )
        return _supervisor.supervise(words, membership, folder, **options)


def _notify(text: str) -> None:
    base.complain(f"launch: {text}", 0)


def _parse_elastic_range(command: LaunchCommand) -> tuple[int, int]:
    """Check the flags of an elastic run; return its minimum and maximum size."""
    least, _, most = command.elastic.partition(":")
    is_pair = least.isdecimal() and most.isdecimal()
    if not (is_pair and 1 <= int(least) <= int(most) <= 4_096):
        raise ConfigError(
            "launch: --elastic must be the minimum and maximum number of processes, "
            f"from 1 to 4096, such as 2:4; got {command.elastic!r}."
        )
    if not command.words:
        raise ConfigError(
            "launch: write the command after --: `run CONFIG`, or `python my.py` for a "
            "program that calls bagua_jax.elastic.run."
        )
    if command.listen and command.join:
        raise ConfigError(
            "launch: use --listen on the first host, --join on the others."
        )
    if (command.listen or command.join) and not command.processes:
        raise ConfigError(
            "launch: -n is missing: give the number of processes on this host, such as "
            "-n 2."
        )
    return int(least), int(most)


def _open_socket(command: LaunchCommand, stack: contextlib.ExitStack) -> dict[str, Any]:
    """Open the socket to other hosts; return the launcher's arguments for it."""
    from bagua_jax.asynchrony import hub
    from bagua_jax.elastic import _host_links
    from bagua_jax.processes import addresses

    try:
        kind = _host_links.Link if command.join else _host_links.Listener
        end = kind(command.join or command.listen, hub.secret_of_environment())
    except (ValueError, ImportError) as error:
        hint = f" It is read from {hub.SECRET}." if "secret must" in str(error) else ""
        raise ConfigError(f"{error}{hint}") from None
    stack.callback(end.close)
    if command.join:
        _notify(f"joining {command.join}; the output appears on that host")
        return {"link": end}
    _notify(f"other hosts can join with --join {command.listen}")
    host, _ = addresses.split(command.listen)
    return {"listener": end, "address": addresses.resolve(host)}


def _run_elastic_process(command: run.RunCommand) -> int:
    """Run a config as one process of an elastic run."""
    from bagua_jax.elastic import _worker
    from bagua_jax.experiments._jobs import recovery
    from bagua_jax.experiments._step import devices, program

    def work(line: _worker.Line) -> int:
        try:
            with recovery.in_world(line):
                return run.main(command)
        except stopping.Stop as stop:
            line.tell(saved=stop.is_agreed)
            if stop.is_own:  # its launcher decides whether the others continue
                signal.raise_signal(stop.number)
            line.leave()
        except (ConfigError, RunError) as error:
            # Exit at once, because other processes may be waiting for this one.
            os._exit(base.complain(str(error), getattr(error, "status", base.USAGE)))
        finally:
            program.forget_compiled()

    config = command.experiment
    return _worker.serve(work, config.workers, devices.facts_of(config))
