"""Prepare the devices of a run before jax starts its first backend."""

import contextlib
import dataclasses
import os
import socket
import sys
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from bagua_jax import Workers, processes
from bagua_jax._internal.patches import loaded_programs, shared_programs
from bagua_jax._internal.system import accelerators, local_folders, machine
from bagua_jax.experiments._config import Conditions, ExperimentConfig, keywords
from bagua_jax.experiments._jobs import recovery, slurm, supervise
from bagua_jax.experiments._setup import own_fields
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.processes import _listening, launchers
from bagua_jax.processes.devices import are_cpus, evenly
from bagua_jax.processes.joining import HEARTBEAT_SECONDS, SLOW_LINK_SECONDS

MAX_HOST_DEVICES = 256
"""Maximum number of simulated workers for which host devices are created, one per
worker. More would take minutes."""


class NotJoined(RunError):
    """The processes of a run could not connect; another attempt may succeed."""

    status = supervise.CRASHED


def prepare(config: ExperimentConfig) -> None:
    """Join the processes of a run or make its host devices, and start jax.

    Raises:
        ConfigError: if the workers do not fit the devices, or the processes cannot be
            joined.
        NotJoined: if a process does not answer.
    """
    if config.where == "processes":
        if copies := recovery.current():
            if copies.line:  # in an elastic run the devices are already set up
                warn_of_unused_gpus()
                return
            shared_programs.share(copies.folder / "compiled")
        usual = SLOW_LINK_SECONDS if config.background else HEARTBEAT_SECONDS
        limit = config.heartbeat_seconds or usual
        if config._is_by_rounds:  # it must not depend on the number of processes
            fix_threads(2)
        process = find_process()
        slots = slots_of(config, process.count, process.hosts) if process else 1
        join_processes(slots, facts_of(config), heartbeat_seconds=limit)
    else:
        _warn_of_separate_tasks()
        prepare_host_devices(config)
    warn_of_unused_gpus()
    if config._needs_server and config.where != "simulate":
        used = len(for_cohorts(config))
        if used < jax.device_count() and not are_cpus() and processes.is_first():
            _say(f"the cohort uses {used} of {jax.device_count()} devices.")
        return
    n, found = config.workers, jax.devices()
    if config.where == "processes" and len(found) > n:
        raise ConfigError(
            f"workers: the processes have {len(found)} devices "
            f"({found[0].device_kind}), and each needs a worker; got {n}. Use a "
            f"multiple of {len(found)} workers, or --where simulate."
        )
    each = make_workers(config).per_device
    if config.where == "simulate":
        if min(len(found), config.taking) > 1 and not are_cpus():
            _say(_about_idle_devices(config))
    elif each > 1 and processes.is_first():
        _say(f"{n} workers share {n // each} x {found[0].device_kind}, {each} on each.")


def find_process() -> processes.Process | None:
    """Call ``processes.find``, and raise ``ConfigError`` for wrong variables."""
    try:
        return processes.find()
    except ValueError as error:
        raise ConfigError(f"where: {error}") from None


def warn_of_unused_gpus() -> None:
    """Warn if a job has GPUs that this process does not use; this may start jax."""
    if not slurm.has_gpus() or jax.default_backend() != "cpu":
        return
    if platforms := machine.variables_for_other_hosts().get("JAX_PLATFORMS"):
        cure = f"Unset JAX_PLATFORMS, which is {platforms}."
    elif accelerators.has_gpu_plugin():
        cure = "Check the node's driver, and run `bagua-jax doctor` there."
    else:
        cure = 'Install JAX for GPUs, as with pip install ".[cuda]".'
    host = socket.gethostname()
    _say(f"WARNING: this job has GPUs, but JAX computes on CPUs on {host}. {cure}")


def _warn_of_separate_tasks() -> None:
    """Warn if a launcher has started several processes that will not join."""
    for name in ("SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE", *launchers._COUNTS):
        if (count := os.environ.get(name) or "1") != "1":
            _say(
                f"warning: this is one of {count} processes ({name}), and each trains "
                "alone. To train together, add --where processes."
            )
            return


def slots_of(config: Conditions, count: int, hosts: int = 1) -> int:
    """Return how many workers ``count`` processes run at the same time.

    Raises:
        ConfigError: if a cohort cannot be divided among them.
    """
    cohort = config.taking
    if config._is_by_rounds and cohort >= count:  # one client on each device
        each = (accelerators.offered() or 0) * hosts // count
        return count * max(1, min(each, cohort // count))
    if config._needs_server and cohort % count:
        cure = "at most" if config._is_by_rounds else "a number that divides"
        raise ConfigError(
            f"participation: a cohort of {cohort} cannot be divided among {count} "
            f"processes. For the processes, use {cure} {cohort}."
        )
    return cohort


def for_cohorts(config: Conditions) -> list[Any]:
    """Return the devices among which a server's cohort is divided."""
    if config.where == "simulate":
        return jax.local_devices()[:1]
    most = min(jax.device_count(), config.taking)
    if not config._is_by_rounds:  # each device takes equally many clients
        counts = range(processes.count(), most + 1, processes.count())
        return evenly(max(x for x in counts if config.taking % x == 0))
    if config.where == "devices" and are_cpus():
        most = min(most, _cores())
    return evenly(most)


def _cores() -> int:
    return os.cpu_count() or 1


def to_host(x: Any) -> np.ndarray:
    """Copy an array to this host; if it spans processes, all of them must call this."""
    if isinstance(x, jax.Array) and not x.is_fully_addressable:
        return processes.fetch(x)
    return np.asarray(x)


def largest(number: int) -> int:
    """Return the largest number of any process; all of them must call this."""
    return int(processes.fetch(np.array([number], np.int32)).max())


def make_workers(run: Conditions) -> Workers:
    """Return the workers of a run, on the devices that :func:`prepare` has found.

    Raises:
        ConfigError: if devices are fewer than workers, which cannot share them.
    """
    if run.where == "simulate" or run._is_by_rounds:
        return Workers.simulate(run.taking if run.is_sampled else run.shape)
    if run._needs_server:
        return Workers.devices(run.taking, devices=for_cohorts(run))
    if jax.device_count() < run.workers:
        return _on_shared_devices(run)
    used = evenly(run.workers)
    placed = [used[i] for i in run.places]
    if run.where == "processes" and len(used) < jax.device_count():
        placed = placed or used
    return Workers.devices(run.shape, devices=placed or None)


def _on_shared_devices(run: Conditions) -> Workers:
    found, n = jax.devices(), run.workers
    there = f"{len(found)} devices ({found[0].device_kind})"
    for name in ("placement", "overlap", "background"):
        if getattr(run, name):
            raise ConfigError(
                f"{name}: needs a device for each worker; got {n} workers and {there}. "
                f"Leave it out, or use {len(found)} workers."
            )
    if n % len(found):
        raise ConfigError(
            f"workers: {n} workers cannot be divided equally among {there}. Use a "
            f"multiple of {len(found)}, or --where simulate."
        )
    try:
        return Workers.devices(run.shape, devices=found)
    except ValueError as error:
        raise ConfigError(str(error).replace("Workers.devices", "per_node")) from None


def _about_idle_devices(config: ExperimentConfig) -> str:
    """Say that a simulation uses one of several accelerators, and what uses more."""
    count, n = jax.device_count(), config.taking
    cure = f"`where: devices` (--where devices) uses {min(count, n)}"
    if n > count and n % count and not config._is_by_rounds:
        cure += f", if the workers are a multiple of {count}"
    kind = jax.devices()[0].device_kind
    return (
        f"the simulation leaves {count - 1} of {count} devices ({kind}) idle. {cure}."
    )


def _say(message: str) -> None:
    print(f"bagua-jax: {keywords.spoken(message)}", file=sys.stderr, flush=True)


def join_processes(
    workers: int,
    facts: Mapping[str, Any],
    spare: bool = False,
    *,
    heartbeat_seconds: int = HEARTBEAT_SECONDS,
) -> None:
    """Join the other processes of a run.

    Args:
        workers: number of workers in all processes together.
        facts: values that must be equal in all processes, by name.
        spare: whether each worker gets a spare CPU device.
        heartbeat_seconds: see :func:`bagua_jax.processes.start`.

    Raises:
        ConfigError: if there are no other processes, their number does not divide the
            workers, or the facts differ.
        NotJoined: if a process does not answer.
    """
    jax.config.update("jax_enable_preemption_service", False)  # it swallows SIGTERM
    try:
        processes.start(
            workers,
            facts=facts,
            spare_devices=spare,
            heartbeat_seconds=heartbeat_seconds,
        )
    except ValueError as error:
        raise ConfigError(f"where: {error}") from None
    except ConnectionError as error:
        raise NotJoined(str(error)) from error
    if processes.uses_gloo():  # only process 0 would find programs in JAX's cache
        jax.config.update("jax_enable_compilation_cache", False)
    # Gloo logs every connection to file descriptor 1: send that to stderr.
    kept = {"encoding": sys.stdout.encoding, "errors": sys.stdout.errors}
    sys.stdout = os.fdopen(os.dup(1), "w", buffering=1, **kept)
    os.dup2(2, 1)


def facts_of(config: ExperimentConfig) -> dict[str, Any]:
    """List the fields of a config by path, to compare them between processes.

    The output folder is left out: its path may differ between hosts.
    """
    fields = dataclasses.asdict(config)
    del fields["output"]
    leaves, _ = jax.tree_util.tree_flatten_with_path(
        fields, is_leaf=lambda x: x is None
    )
    return {
        "config." + jax.tree_util.keystr(path, simple=True, separator="."): leaf
        for path, leaf in leaves
    }


def stay_on_cpus() -> None:
    """Leave all GPUs and TPUs to the processes that this one starts."""
    jax.config.update("jax_platforms", "cpu")  # children would inherit a variable


def divide(
    command: str, count: int, each: int = 1, *, are_joined: bool = False
) -> list[dict[str, str]]:
    """Return the variables that give each child process its GPUs or TPU chips.

    Args:
        command: name of the command, in messages.
        count: number of processes.
        each: devices per process. Separate programs get fewer if the host has fewer.
        are_joined: whether they are one program of ``jax.distributed``.

    Raises:
        ConfigError: if there are too many processes for the devices.
    """
    try:
        if are_joined:
            return accelerators.for_one_program(count, each)
        if each > (accelerators.offered() or each):
            each = accelerators.devices_for(count, each)
        return accelerators.for_separate_programs(
            count, each, lambda message: _say(f"{command}: {message}")
        )
    except ValueError as error:
        raise ConfigError(f"{command}: {error}") from None


def prepare_host_devices(config: ExperimentConfig) -> None:
    """Make a host device for each worker, and cache compiled programs on disk.

    A simulation needs host devices too, because its step is also compiled for separate
    devices to count its traffic: one for each worker that takes part in a step. So
    do workers that share GPUs.
    """
    if config.where == "devices":
        config = own_fields.widest(config)
        _listening.choose_alone()
    is_few = config.taking <= MAX_HOST_DEVICES
    if config.where != "simulate" and config._is_by_rounds:
        fix_threads(2 * _cores())
        _set_host_devices(config.taking if is_few else _cores())
    elif config.where != "simulate" and (are_cpus() or is_few):
        request_host_devices(config.taking)
    elif is_few:
        _set_host_devices(config.taking)
    has_folder = jax.config.values["jax_compilation_cache_dir"] is not None
    if not has_folder and (folder := local_folders.programs()):
        jax.config.update("jax_compilation_cache_dir", str(folder))
        loaded_programs.replace_damaged_entries(str(folder))
        jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.01)
        # In a full home, JAX's cache warns, but XLA's fails a compilation for GPUs.
        if "JAX_PERSISTENT_CACHE_ENABLE_XLA_CACHES" not in os.environ:
            jax.config.update("jax_persistent_cache_enable_xla_caches", "none")


def request_host_devices(count: int) -> None:
    """Make host devices for workers that run at the same time."""
    # Ask for two threads per device. With fewer, collectives on CPUs can deadlock.
    fix_threads(2 * count)
    _set_host_devices(count)


def fix_threads(count: int) -> None:
    """Set the number of XLA's threads if CPUs train, unless the user has set it.

    On GPUs the same variable would limit the threads of the compiler.
    """
    if are_cpus():
        os.environ.setdefault("NPROC", str(count))


def _set_host_devices(count: int) -> None:
    with contextlib.suppress(RuntimeError):  # jax has started: keep its devices
        jax.config.update("jax_num_cpu_devices", count)
