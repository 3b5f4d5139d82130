"""Read a process's number, and the coordinator's address, from its launcher."""

import os
import re
import socket
from collections.abc import Callable
from typing import NamedTuple

from bagua_jax._internal.system import extras
from bagua_jax.processes import addresses, coordinator

__all__ = ["PROCESS", "Place", "Process", "find", "local_number"]

PROCESS = "BAGUA_JAX_PROCESS"
"""Variable that `bagua-jax launch` sets to "rank/process count", such as "1/4"."""
ADDRESS = "JAX_COORDINATOR_ADDRESS"
PORT = "JAX_COORDINATOR_PORT"
_COUNTS = "WORLD_SIZE", "JAX_NUM_PROCESSES", "SKYPILOT_NUM_NODES"
"""Variables that announce other processes, but are not enough to join them."""
_FIRST_PORT, _PORT_COUNT = 61440, 4096  # the same ports as in JAX
# torchrun itself listens on MASTER_PORT, and other jobs often on the next ports.
_TORCHRUN_OFFSET = 1009
_THIS_HOST = ("localhost", "127.0.0.1", "[::1]")


class Process(NamedTuple):
    """One of the processes of a program.

    Attributes:
        index: its number, from 0.
        count: number of processes.
        launcher: ``"launch"``; ``"torchrun"`` (any launcher that sets its variables);
            ``"mpi4py"``; ``"slurm"``; ``"kubeflow"`` (likewise); or ``"jax"`` for
            Kubernetes and TPU pods, which JAX detects.
        hosts: number of hosts with processes.
    """

    index: int
    count: int
    launcher: str
    hosts: int


class Place(NamedTuple):
    """A process, and the settings with which JAX joins it to the others.

    Attributes:
        process: its rank, and the number of processes.
        local: its number among the processes of its host.
        coordinator: ``host:port`` of the coordinator, which runs in process 0.
    """

    process: Process
    local: int
    coordinator: str


def find(*, ask: bool = True) -> Place | None:
    """Read this process's rank and coordinator from its launcher's environment.

    ``JAX_COORDINATOR_ADDRESS`` and ``JAX_COORDINATOR_PORT`` override the launcher's
    address and port.

    Args:
        ask: whether JAX may query Kubernetes or a TPU pod's metadata.

    Returns:
        The :class:`Place` of this process; ``None`` if there is no sign of other
        processes.

    Raises:
        ValueError: if variables contradict each other, or if ``mpiexec`` started the
            process and mpi4py is missing.
    """
    for detect in _DETECTORS:
        if (ask or detect is not _detect_jax_cluster) and (place := detect()):
            return place
    return None


def local_number(*, known_to_jax: bool = False) -> int | None:
    """Return this process's number on its host, if its launcher sets it.

    Args:
        known_to_jax: return ``None`` unless JAX itself would find a number.
    """
    of_jax = ["OMPI_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID"]
    if known_to_jax and os.environ.keys().isdisjoint(of_jax):
        return None
    # The innermost launcher comes first: its processes inherit the others' variables.
    names = ["LOCAL_RANK", "PALS_LOCAL_RANKID", "MPI_LOCALRANKID", *of_jax]
    return next((_env_int(name) for name in names if name in os.environ), None)


def _detect_launch() -> Place | None:
    if PROCESS not in os.environ:
        return None
    found = re.fullmatch(r"(\d{1,9})/(\d{1,9})", os.environ[PROCESS], re.ASCII)
    index, count = map(int, found.groups()) if found else (0, 0)
    if index >= count or ADDRESS not in os.environ:
        raise ValueError(
            f"processes.find: {PROCESS} must be a process's number and their count, "
            f"such as 1/4, with the coordinator's address in {ADDRESS}; got "
            f"{os.environ[PROCESS]!r}. `bagua-jax launch` sets both: unset them, and "
            "use `bagua-jax launch`."
        )
    return Place(Process(index, count, "launch", 1), index, os.environ[ADDRESS])


def _detect_torchrun() -> Place | None:
    """Read PyTorch's variables, which many launchers set."""
    names = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
    if not all(os.environ.get(name) for name in names):
        return None
    index, count = _index_and_count("RANK", "WORLD_SIZE")
    host, port = os.environ["MASTER_ADDR"], _env_int("MASTER_PORT")
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        is_room = port + _TORCHRUN_OFFSET < 2**16
        port += _TORCHRUN_OFFSET if is_room else -_TORCHRUN_OFFSET
    address = _coordinator_address(host, port)
    if address.rpartition(":")[0] in _THIS_HOST:
        hosts = 1
    elif addresses.loopback(addresses.join(host, port)):  # as Debian's own name does
        hosts = _env_int("GROUP_WORLD_SIZE", 1)
    else:
        hosts = -(-count // max(_env_int("LOCAL_WORLD_SIZE", 1), 1))
    return Place(
        Process(index, count, "torchrun", hosts), _env_int("LOCAL_RANK", 0), address
    )


def _detect_mpi() -> Place | None:
    # These variables are set by MPICH or Intel MPI, and by Open MPI.
    is_mpi = {"MPI_LOCALNRANKS", "OMPI_COMM_WORLD_SIZE"} & set(os.environ)
    if not (is_mpi or _is_started_by_pals()):
        return None
    try:
        from mpi4py import MPI  # pyright: ignore[reportMissingImports]
    except ImportError as error:
        raise ValueError(
            "processes.start: mpiexec started this process, but mpi4py, which finds "
            f"the other processes, cannot be imported: {error}. Start with "
            f"`bagua-jax launch`, or add mpi4py. {extras.install('mpi')}"
        ) from None
    world = MPI.COMM_WORLD
    names = world.allgather(socket.gethostname())
    index, hosts = world.Get_rank(), len(set(names))
    address, problem = "", ""
    if index == 0:
        try:
            host = "" if ADDRESS in os.environ else addresses.listening(hosts)
            address = _coordinator_address(host, _free_port())
        except ValueError as error:
            problem = str(error)
    address, problem = world.bcast((address, problem))
    if problem:
        raise ValueError(problem)
    local = names[:index].count(names[index])
    return Place(Process(index, len(names), "mpi4py", hosts), local, address)


def _is_started_by_pals() -> bool:
    """Whether the ``mpiexec`` of HPE Cray's PALS has started this process.

    SLURM's plugin ``cray_shasta`` sets the same variables in every task of ``srun``,
    with the job step as the ID of the application.
    """
    step = f"{os.environ.get('SLURM_JOB_ID')}.{os.environ.get('SLURM_STEP_ID')}"
    is_srun = _detect_slurm() is not None and os.environ.get("PALS_APID", step) == step
    return "PALS_RANKID" in os.environ and not is_srun


def _detect_slurm() -> Place | None:
    """Read the variables of the job step that ``srun`` started, not of the job."""
    step = ("SLURM_JOB_ID", "SLURM_STEP_NODELIST", "SLURM_NTASKS", "SLURM_PROCID")
    if not all(name in os.environ for name in (*step, "SLURM_LOCALID")):
        return None
    count = _env_int("SLURM_STEP_NUM_TASKS", _env_int("SLURM_NTASKS"))
    hosts = _env_int("SLURM_STEP_NUM_NODES", 1)
    # The first host is node1 in "node1", "node1,node2", "node[1-4]" and "node[1,3-4]".
    found = re.match(r"([^,[]+)(?:\[([^],-]+))?", os.environ["SLURM_STEP_NODELIST"])
    first = "".join(filter(None, found.groups())) if found else socket.gethostname()
    port_offset = _env_int("SLURM_JOB_ID") + 97 * _env_int("SLURM_STEP_ID", 0)
    address = _coordinator_address(first, _FIRST_PORT + port_offset % _PORT_COUNT)
    process = Process(_env_int("SLURM_PROCID"), count, "slurm", hosts)
    return Place(process, _env_int("SLURM_LOCALID"), address)


def _detect_kubeflow() -> Place | None:
    """Read the variables of Kubeflow Trainer's JAX runtime, and of many job scripts."""
    names = "JAX_PROCESS_ID", "JAX_NUM_PROCESSES"
    if not all(os.environ.get(name) for name in (*names, ADDRESS)):
        return None
    index, count = _index_and_count(*names)
    address = os.environ[ADDRESS]
    if addresses.loopback(address):
        return Place(Process(index, count, "kubeflow", 1), index, address)
    return Place(Process(index, count, "kubeflow", count), local_number() or 0, address)


def _detect_jax_cluster() -> Place | None:
    """Use JAX's detection of Kubernetes and TPU pods."""
    try:
        found = coordinator.detect()
    except (RuntimeError, LookupError, OSError) as error:
        raise ValueError(f"processes.find: JAX's cluster detection: {error}") from error
    if found is None:
        return None
    address, count, index = found
    return Place(
        Process(index, count, "jax", count), 0, _coordinator_address(address, None)
    )


_DETECTORS: tuple[Callable[[], Place | None], ...] = (
    # The innermost launcher comes first, because torchrun and mpiexec may run inside a
    # cluster job.
    _detect_launch,
    _detect_torchrun,
    _detect_mpi,
    _detect_slurm,
    _detect_kubeflow,
    _detect_jax_cluster,
)


def _coordinator_address(host: str, port: int | None) -> str:
    """Return the coordinator's address; the user's variables take precedence."""
    if given := os.environ.get(ADDRESS):
        return given
    return host if port is None else addresses.join(host, os.environ.get(PORT) or port)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("", 0))
        return probe.getsockname()[1]


def _index_and_count(index_name: str, count_name: str) -> tuple[int, int]:
    index, count = _env_int(index_name), _env_int(count_name)
    if index >= count:
        raise ValueError(
            f"processes.find: {index_name} must be below {count_name}; got {index} and "
            f"{count}."
        )
    return index, count


def _env_int(name: str, default: int | None = None) -> int:
    text = os.environ.get(name)
    if text is None and default is not None:
        return default
    if text is None or not re.fullmatch(r"\d{1,12}", text, re.ASCII):
        raise ValueError(f"processes.find: {name} must be a number; got {text!r}.")
    return int(text)
