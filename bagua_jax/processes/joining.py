"""Join the processes of a program through ``jax.distributed``, with clear errors."""

import os
from collections.abc import Mapping
from typing import Any

import jax

from bagua_jax._internal import warning
from bagua_jax._internal.patches import loaded_programs
from bagua_jax._internal.system import stopping, windows
from bagua_jax.processes import (
    _joint_cache,
    _leaving,
    _listening,
    addresses,
    coordinator,
    devices,
    launchers,
    roll_call,
)
from bagua_jax.processes import facts as process_facts
from bagua_jax.processes.launchers import Process

__all__ = [
    "find",
    "initialize",
    "leave",
    "listening_address",
    "start",
    "uses_gloo",
]

_TIMEOUT_SECONDS = 300  # time allowed for all processes to join, as in JAX
_PLACE = "coordinator_address", "num_processes", "process_id"

SLOW_LINK_SECONDS = 300
"""A heartbeat limit that outlasts a minute without a link, and TCP's pause then."""
HEARTBEAT_SECONDS = 10

_heartbeat_seconds = None  # of `start`
_has_started_joining = False
"""Whether this process has started to join others."""


def find() -> Process | None:
    """Find this process's number in the environment variables of its launcher.

    Supported are ``bagua-jax launch``; ``torchrun`` and others that set its variables
    (``RANK``, ``WORLD_SIZE``, ``MASTER_ADDR``, ``MASTER_PORT``); ``mpiexec`` (of MPICH,
    Open MPI and HPE's PALS, if mpi4py is installed); SLURM's ``srun``; Kubeflow and
    others that set ``JAX_PROCESS_ID``, ``JAX_NUM_PROCESSES`` and
    ``JAX_COORDINATOR_ADDRESS``; and the clusters that JAX detects: Kubernetes and TPU
    pods.

    Returns:
        The process; ``None`` if there is no sign of other processes.

    Raises:
        ValueError: if variables contradict each other, or announce processes that
            cannot be found; or if ``mpiexec`` started it and mpi4py is missing.
    """
    place = launchers.find()
    if jax.distributed.is_initialized():
        # Kubeflow's examples join by themselves; `if find(): start()` must then pass.
        if place and place.process.launcher == "kubeflow" and not _heartbeat_seconds:
            return None
    elif place is None:
        _require_no_other_processes()
    return place and place.process


def _require_no_other_processes() -> None:
    for name in launchers._COUNTS:
        if (count := os.environ.get(name) or "1") != "1":
            raise ValueError(
                f"processes.find: {name} is {count}, but the other processes cannot be "
                "found, so each would train alone. To join them, set RANK, WORLD_SIZE, "
                f"MASTER_ADDR and MASTER_PORT in each. To train alone, unset {name}."
            )


def listening_address(*, hosts: int = 1) -> str:
    """Return the address on which this process's collectives listen.

    It is the address of the interface in ``GLOO_SOCKET_IFNAME``, or else the one to
    which the host's name resolves. With an address of another host gloo would hang, and
    a loopback address cannot be reached from other hosts.

    Args:
        hosts: number of hosts with processes.

    Returns:
        A loopback or private address of this host.

    Raises:
        ValueError: if the host's name resolves to no address, to another host's, to a
            public one (unless ``BAGUA_JAX_NETWORK=closed``), or to a loopback address
            although there are several hosts.
    """
    return addresses.listening(hosts)


def start(
    num_workers: int,
    *,
    heartbeat_seconds: int = 10,
    facts: Mapping[str, Any] | None = None,
    spare_devices: bool = False,
) -> Process:
    """Join the other processes of this program. Call it before you use JAX.

    The workers are divided equally among the processes. On CPUs each process creates
    one host device per worker. On GPUs it uses one GPU per worker: the ones that the
    launcher assigned to it, or its share of the host's GPUs. If these are fewer,
    ``Workers.devices(num_workers)`` puts several workers on each.

    JAX notes SIGTERM for orbax's ``reached_preemption``, so that signal no longer ends
    the process. A handler that you have set before this call runs too.

    Args:
        num_workers: number of workers of all processes together.
        heartbeat_seconds: if a process is silent for this long, it is considered dead,
            and the others stop. A link may be down for about a third of it, so pass
            300 for a slow link.
        facts: values that must be equal in all processes, by name, such as the fields
            of a config; see :func:`initialize`. The number of workers is added, and on
            CPUs the number of XLA's threads.
        spare_devices: whether each worker also gets a spare CPU device. On CPUs these
            are the second half of each process's devices. Only ``background=True`` on a
            mesh of some of the processes needs them.

    Returns:
        This process.

    Raises:
        ValueError: if no other processes are found, if their number does not divide
            that of the workers, if an address cannot be used, or if processes differ.
        ConnectionError: if the processes cannot be joined, but a new attempt may
            succeed.

    Example, in a program that ``mpiexec -n 2`` or ``srun -n 2`` starts::

        process = bagua_jax.processes.start(num_workers=8)
        workers = bagua_jax.Workers.devices()     # eight, four of them here
    """
    global _heartbeat_seconds
    place = launchers.find()
    if place is None or place.process.count > 1:
        windows.refuse("processes.start: training in several processes")
    if place is None:
        raise ValueError(
            "processes.start: no environment variables of a launcher were found. Start "
            "the program with `bagua-jax launch -n 2 -- run CONFIG`, mpiexec (with "
            "mpi4py), srun or torchrun, or set RANK, WORLD_SIZE, MASTER_ADDR and "
            "MASTER_PORT by hand."
        )
    count = place.process.count
    local_workers, rest = divmod(num_workers, count)
    if rest or not local_workers:
        raise ValueError(
            f"processes.start: {num_workers} workers cannot be divided equally among "
            f"{count} processes. Choose a number of workers that is a multiple of the "
            "number of processes."
        )
    own_facts: dict[str, Any] = {"workers": num_workers}
    if spare_devices or devices.are_cpus():  # raises if gloo has no usable address
        addresses.listening(place.process.hosts, place.coordinator)
    if devices.are_cpus():
        # NPROC sets the number of XLA's threads. With fewer than two threads per
        # device, collectives can deadlock on CPUs. The number also decides how
        # matrix products are split, which changes their last bits. So it must not
        # depend on the number of processes.
        own_facts["NPROC"] = os.environ.setdefault("NPROC", str(2 * num_workers))
    twice = spare_devices and devices.are_cpus()  # otherwise all CPU devices are spare
    jax.config.update("jax_num_cpu_devices", local_workers * (1 + twice))
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    initialize(
        facts={**(facts or {}), **own_facts},
        heartbeat_timeout_seconds=heartbeat_seconds,
        coordinator_address=place.coordinator,
        coordinator_bind_address=(
            _bind_address(place.coordinator, place.process.hosts)
            if place.process.index == 0
            else None
        ),
        num_processes=count,
        process_id=place.process.index,
        local_device_ids=_own_gpus(local_workers, place.local),
        # Disable JAX's own detection, because it interprets SLURM's variables
        # differently.
        cluster_detection_method="deactivate",
    )
    _heartbeat_seconds = heartbeat_seconds
    return place.process


def warn_of_short_heartbeat() -> None:
    """Warn if :func:`start` has joined hosts with the limit that suits fast links."""
    is_default = _heartbeat_seconds == HEARTBEAT_SECONDS
    if is_default and not addresses.loopback(coordinator.address()):
        warning.warn(
            "local_training: background=True is for slow links, but a link that is "
            "down for a few seconds would end this run. Pass "
            f"heartbeat_seconds={SLOW_LINK_SECONDS} to processes.start."
        )


def _own_gpus(count: int, local: int) -> list[int] | None:
    try:
        return devices.own_gpus(count, local)
    except ValueError:
        if devices.are_cpus():
            return None
        raise


def _bind_address(given: str, hosts: int = 1) -> str:
    """Return the address on which the coordinator listens, in process 0.

    This is the address to which the other processes connect. By default JAX would
    listen on every interface.

    Args:
        given: the coordinator's ``host:port``.
        hosts: number of hosts with processes, as far as it is known.
    """
    if chosen := os.environ.get("JAX_COORDINATOR_BIND_ADDRESS"):
        return chosen
    host, port = _split_coordinator_address(given)
    if "KUBERNETES_SERVICE_HOST" in os.environ and not addresses._is_this_host(host):
        # A pod's name appears late in the DNS, or still has the last pod's address.
        return addresses.join(addresses.listening(hosts), port)
    try:
        address = addresses.resolve(host)
    except OSError:
        return given  # the attempt to listen will raise a clear error
    hint = (
        "Set JAX_COORDINATOR_ADDRESS to host:port, the same in all processes, with an "
        "address of the first host in the cluster's own network: "
        + ", ".join(f"{v} ({k})" for k, v in addresses.interfaces().items())
    )
    if not addresses.is_private(address) and not coordinator.is_encrypted():
        raise ValueError(
            f"processes: the coordinator would listen on {address}, a public "
            f"address, where anyone could join. {hint}. If a firewall closes this "
            f"network to others, set {addresses.CLOSED}=closed."
        )
    if addresses.is_loopback(address) and hosts > 1:
        raise ValueError(
            f"processes: the coordinator's host {host!r} resolves to {address} "
            f"here, which the other hosts cannot reach. {hint}."
        )
    return addresses.join(address, port)


def initialize(*, facts: Mapping[str, Any] | None = None, **options: Any) -> None:
    """Call ``jax.distributed.initialize``, and compare the processes that joined.

    Every process compares its facts with those of process 0: the versions of jax,
    jaxlib and this package, :func:`code_identity`, and ``facts``. Processes that differ
    would run different programs, whose collectives hang or sum unrelated values.

    The coordinator listens only on the address to which the others connect, unless
    ``coordinator_bind_address`` or ``JAX_COORDINATOR_BIND_ADDRESS`` names another. Gloo
    and NCCL listen only on loopback and private addresses. On GPUs, JAX's compilation
    cache is turned off unless all processes see the same folder.

    Args:
        facts: values that must be equal in all processes, by name.
        **options: options of ``jax.distributed.initialize``.

    Raises:
        ValueError: in every process, if any process differs from process 0; the message
            has that process's number, and the names and values that differ. Likewise if
            a process has no private address for its collectives. In process 0, if its
            address is not a ``host:port`` on which this host can listen, or is a public
            address (unless ``BAGUA_JAX_NETWORK=closed``).
        ConnectionError: if the processes cannot be joined, but a new attempt may
            succeed: the coordinator's port is in use, or some processes are missing.
        RuntimeError: as ``jax.distributed.initialize``, if it was called before, or if
            JAX was used before.

    Communication:
        Through the coordinator: the facts of process 0, and five short texts per
        process. No program is compiled.

    Example (in each of two processes that know their number)::

        bagua_jax.processes.initialize(
            coordinator_address="10.0.0.1:9000", num_processes=2, process_id=index
        )
    """
    global _has_started_joining
    if "cluster_detection_method" not in options:
        options = _with_detected_options(options)
    options = _with_options_that_jax_finds(options)
    address = options.get("coordinator_address")
    bind = options.get("coordinator_bind_address")
    for given in (address, bind):
        if given is not None:
            _split_coordinator_address(given)
    count, index = options.get("num_processes"), options.get("process_id")
    if address and isinstance(count, int) and isinstance(index, int):
        seconds = options.get("initialization_timeout", _TIMEOUT_SECONDS)
        bypass_proxy(address)
        if index == 0:
            bind = options["coordinator_bind_address"] = bind or _bind_address(address)
            roll_call.call(roll_call.listen(bind), count, seconds, address)
        else:
            roll_call.meet(address, index, count, seconds)
    _has_started_joining = True
    try:
        with stopping.keeping_sigterm("processes.initialize"):
            jax.distributed.initialize(**options)
        found = process_facts.compare(process_facts.environment() | dict(facts or {}))
        if not (found := found or _listening.choose_together()):
            _joint_cache.drop_unless_shared()
    except jax.errors.JaxRuntimeError as error:
        raise ConnectionError(
            "processes.initialize: the processes could not be "
            f"joined{f' at {address}' if address else ''}: {error}"
        ) from error
    if found:
        jax.distributed.shutdown()  # waits until all processes have read the result
        raise ValueError(f"processes.initialize: {found}")
    loaded_programs.guard_cache()


def _with_detected_options(options: dict[str, Any]) -> dict[str, Any]:
    """Add options that the caller left out, from the launcher's variables."""
    given = {name: value for name, value in options.items() if value is not None}
    is_complete = given.keys() >= {*_PLACE}
    if not is_complete:
        place = launchers.find()
        if place is None:
            return options
        found = (place.coordinator, place.process.count, place.process.index)
        given = {**dict(zip(_PLACE, found, strict=True)), **given}
    if "local_device_ids" not in given:
        local = launchers.local_number(known_to_jax=is_complete)
        own = None if local is None else _own_gpus(1, local)
        given["local_device_ids"] = own
    return {**given, "cluster_detection_method": "deactivate"}


def _with_options_that_jax_finds(options: dict[str, Any]) -> dict[str, Any]:
    """Add what JAX would find later, because the address to listen on depends on it."""
    given = {name: value for name, value in options.items() if value is not None}
    if address := os.environ.get(launchers.ADDRESS):
        given.setdefault("coordinator_address", address)
    method = given.get("cluster_detection_method", "deactivate")
    if method == "deactivate" or given.keys() >= {*_PLACE}:
        return given
    return (
        dict(zip(_PLACE, coordinator.detect(method=method) or (), strict=False)) | given
    )


def bypass_proxy(address: str) -> None:
    """Make gRPC connect to the coordinator directly if the host uses a proxy."""
    if not {"grpc_proxy", "https_proxy", "http_proxy"} & os.environ.keys():
        return
    jax.config.update("jax_check_proxy_envs", False)  # no warning about the proxy
    excluded = os.environ.get("no_grpc_proxy") or os.environ.get("no_proxy") or ""
    host = _split_coordinator_address(address)[0]
    if host not in excluded.split(","):
        os.environ["no_grpc_proxy"] = ",".join(filter(None, (excluded, host)))


def _split_coordinator_address(address: str) -> tuple[str, int]:
    try:
        return addresses.split(address)
    except ValueError as error:
        raise ValueError(
            f"processes.initialize: the coordinator: {error} Correct it in the call, "
            "or in the environment variable JAX_COORDINATOR_ADDRESS or "
            "JAX_COORDINATOR_PORT."
        ) from None


def uses_gloo() -> bool:
    """Return whether collectives use gloo: on CPUs, if processes are joined.

    Where a mesh is set, its devices decide: a host with GPUs has meshes of CPUs too.
    """
    if not jax.distributed.is_initialized():
        return False
    device = jax.sharding.get_abstract_mesh().abstract_device
    return (device.device_kind if device else jax.default_backend()) == "cpu"


def leave(status: int) -> None:
    """Exit immediately if this process has failed and is one of several.

    A normal exit of a process of ``jax.distributed`` waits for the others, which may be
    waiting for this one. Open files are flushed; exit handlers do not run.

    Args:
        status: exit status. With 0, or with a single process, the function returns.
    """
    if status and (_has_started_joining or jax.distributed.is_initialized()):
        _leaving.leave(status)
