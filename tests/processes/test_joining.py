"""Test how processes join: launcher variables, addresses and missing processes."""

import os
import re
import socket
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import pytest

from bagua_jax import processes
from bagua_jax.processes import (
    addresses,
    coordinator,
    devices,
    joining,
    launchers,
    roll_call,
)
from bagua_jax.processes.launchers import Place, Process

pytestmark = pytest.mark.quick

HERE = socket.gethostname()


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch):
    """Remove variables that the launcher of the test run itself may have set."""
    ours = ("SLURM_", "MPI_", "OMPI_", "PALS_", "BAGUA_JAX_", "JAX_COORD", "KUBERNETES")
    torch = ("RANK", "WORLD_SIZE", "MASTER_", "LOCAL_", "TORCHELASTIC", "GLOO_")
    for name in list(os.environ):
        if name.startswith((*ours, *torch)) or "VISIBLE_DEVICES" in name:
            monkeypatch.delenv(name)


# --- launch lines, as docs/processes.md lists them, and the variables that they set ---

SLURM = {
    "SLURM_JOB_ID": "4242",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NODELIST": "gpu[07-10]",
    "SLURM_STEP_NUM_NODES": "4",
    "SLURM_STEP_NUM_TASKS": "32",
    "SLURM_NTASKS": "32",
    "SLURM_PROCID": "9",
    "SLURM_LOCALID": "1",
}
TORCHRUN = {
    "RANK": "9",
    "WORLD_SIZE": "16",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "8",
    "MASTER_ADDR": "10.0.0.1",
    "MASTER_PORT": "29500",
}
EIGHT = "0,1,2,3,4,5,6,7"
LINES = {  # command line: (its variables, the expected Place, the process's GPUs)
    "srun --ntasks-per-node=8 --gpus-per-node=8": (
        SLURM | {"CUDA_VISIBLE_DEVICES": EIGHT},
        Place(Process(9, 32, "slurm", 4), 1, "gpu07:61586"),
        [1],
    ),
    "srun --ntasks-per-node=8 --gpus-per-task=1": (
        SLURM | {"CUDA_VISIBLE_DEVICES": "0"},
        Place(Process(9, 32, "slurm", 4), 1, "gpu07:61586"),
        [0],
    ),
    # This shell runs in its own SLURM step, but has the job's SLURM_NTASKS.
    "a shell of salloc -n 32": (
        SLURM
        | {
            "SLURM_STEP_NODELIST": "gpu07",
            "SLURM_STEP_NUM_NODES": "1",
            "SLURM_STEP_NUM_TASKS": "1",
            "SLURM_PROCID": "0",
            "SLURM_LOCALID": "0",
        },
        Place(Process(0, 1, "slurm", 1), 0, "gpu07:61586"),
        [0],
    ),
    # torchrun itself listens on MASTER_PORT, so the coordinator uses a distant port.
    "torchrun --nnodes=2 --nproc-per-node=8": (
        TORCHRUN | {"TORCHELASTIC_USE_AGENT_STORE": "True"},
        Place(Process(9, 16, "torchrun", 2), 1, "10.0.0.1:30509"),
        [1],
    ),
    "RANK=1 WORLD_SIZE=2 MASTER_ADDR=10.0.0.1 MASTER_PORT=29500": (
        {
            "RANK": "1",
            "WORLD_SIZE": "2",
            "MASTER_ADDR": "10.0.0.1",
            "MASTER_PORT": "29500",
        },
        Place(Process(1, 2, "torchrun", 2), 0, "10.0.0.1:29500"),
        [0],
    ),
    "torchrun inside srun": (
        SLURM | TORCHRUN,
        Place(Process(9, 16, "torchrun", 2), 1, "10.0.0.1:29500"),
        [1],
    ),
    "srun with JAX_COORDINATOR_ADDRESS": (
        SLURM | {"JAX_COORDINATOR_ADDRESS": "10.9.0.7:9123"},
        Place(Process(9, 32, "slurm", 4), 1, "10.9.0.7:9123"),
        [1],
    ),
    "srun with JAX_COORDINATOR_PORT": (
        SLURM | {"JAX_COORDINATOR_PORT": "9124", "SLURM_STEP_NODELIST": "a-1,b2"},
        Place(Process(9, 32, "slurm", 4), 1, "a-1:9124"),
        [1],
    ),
}


@pytest.mark.parametrize("line", LINES)
def test_launcher_variables_give_the_process_number_address_and_gpus(monkeypatch, line):
    variables, place, gpus = LINES[line]
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert launchers.find() == place
    assert processes.find() == place.process
    assert devices.own_gpus(1, place.local) == gpus


@pytest.mark.parametrize("line", LINES)
def test_options_that_the_caller_omits_are_detected_and_passed_to_jax(
    monkeypatch, line
):
    variables, (process, _, meeting), gpus = LINES[line]
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    ours = {"coordinator_address": meeting, "num_processes": process.count}
    ours |= {"process_id": process.index}
    told = joining._with_detected_options(
        {"process_id": None, "heartbeat_timeout_seconds": 9}
    )
    assert told.items() >= {**ours, "heartbeat_timeout_seconds": 9}.items()
    assert told["cluster_detection_method"] == "deactivate"
    # With one process per host, JAX uses all visible GPUs.
    by_hand = "RANK=1" in line
    assert told["local_device_ids"] == (None if by_hand else gpus)
    own = {"coordinator_address": "a:1", "num_processes": 9, "process_id": 3}
    told = joining._with_detected_options(own)
    assert told.items() >= own.items()
    assert told["local_device_ids"] == (gpus if "SLURM_LOCALID" in variables else None)


def test_every_launch_command_in_the_docs_is_tested():
    page = Path(__file__).parents[2] / "docs" / "processes.md"
    lines = re.findall(r"^\| `(srun|torchrun|RANK)([^`]*)` \|", page.read_text(), re.M)
    assert len(lines) == 4
    for word, more in lines:
        assert f"{word}{more}".removesuffix(" --no-python") in LINES


@pytest.mark.parametrize(
    "launcher", ["MPI_LOCALNRANKS", "OMPI_COMM_WORLD_SIZE", "PALS_RANKID"]
)
def test_mpi_ranks_agree_on_the_address_of_rank_0(monkeypatch, launcher):
    """A mock replaces mpi4py and returns the values that the ranks would exchange."""
    names, told = ["a", "a", "b", "b"], []

    class World:
        def __init__(self, rank):
            self.rank = rank

        def Get_rank(self):  # noqa: N802
            return self.rank

        def allgather(self, own):
            return names

        def bcast(self, own):
            told.append(own)
            return told[0]

    monkeypatch.setenv(launcher, "2")
    monkeypatch.setattr(addresses, "listening", lambda hosts: f"10.0.0.{hosts}")
    found = []
    for rank in range(4):
        module = type(sys)("mpi4py")
        module.MPI = type("MPI", (), {"COMM_WORLD": World(rank)})
        monkeypatch.setitem(sys.modules, "mpi4py", module)
        found.append(launchers.find())
    assert [each.local for each in found] == [0, 1, 0, 1]
    assert [each.process for each in found] == [
        Process(k, 4, "mpi4py", 2) for k in range(4)
    ]
    (meeting,) = {each.coordinator for each in found}
    assert meeting.startswith("10.0.0.2:") and addresses.split(meeting)


WITHOUT_PRIVATE_NAMES = """
import builtins
original = builtins.__import__

def renamed(name, scope=None, *rest, **options):
    is_ours = (scope or {}).get("__name__", "").startswith("bagua_jax")
    if is_ours and name.startswith(("jax._src", "jaxlib")):
        raise ImportError(f"{name} was renamed")
    return original(name, scope, *rest, **options)

builtins.__import__ = renamed
import jax, jax.numpy as jnp
from bagua_jax import *
from bagua_jax import algorithms, processes
from bagua_jax.asynchrony import Island
from bagua_jax.experiments._train import train

tx = algorithms.gradient_allreduce(axis_name="workers")
mean = jax.vmap(lambda g: tx.update(g, tx.init(g))[0], axis_name="workers")
print(processes.find(), mean(jnp.array([[1.0], [3.0]])).tolist())
"""


@pytest.mark.release
def test_one_process_needs_no_private_name_of_jax():
    words = [sys.executable, "-c", WITHOUT_PRIVATE_NAMES]
    done = subprocess.run(words, capture_output=True, text=True, timeout=300)
    assert done.stdout == "None [[2.0], [2.0]]\n", done.stderr
    assert "so they are not found" in done.stderr


def test_kubernetes_and_tpu_pods_are_found_as_jax_finds_them(monkeypatch):
    asked = []

    class Cluster:
        @staticmethod
        def auto_detect_unset_distributed_params(*options):
            asked.append(options[0])
            return "job-0.pods:55527", 4, 2, None

    monkeypatch.setattr("jax._src.clusters.ClusterEnv", Cluster)
    assert launchers.find() == Place(Process(2, 4, "jax", 4), 0, "job-0.pods:55527")
    monkeypatch.setenv("JAX_COORDINATOR_ADDRESS", "127.0.0.1:9000")
    assert launchers.find().coordinator == asked[-1] == "127.0.0.1:9000"

    def refuse(*options):
        raise RuntimeError(
            'jobs must be indexed by setting `completionMode: "Indexed"`'
        )

    monkeypatch.setattr(Cluster, "auto_detect_unset_distributed_params", refuse)
    with pytest.raises(ValueError, match="completionMode"):
        launchers.find()


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"RANK": "2", "WORLD_SIZE": "2"}, "RANK must be below WORLD_SIZE"),
        ({"RANK": "one"}, "RANK must be a number; got 'one'"),
        ({"MASTER_PORT": "-5"}, "MASTER_PORT must be a number"),
    ],
)
def test_contradictory_launcher_variables_are_refused(monkeypatch, variables, words):
    for name, value in (TORCHRUN | variables).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=words):
        launchers.find()


@pytest.mark.parametrize(
    ("visible", "count", "local", "own"),
    [
        ("0,1,2,3", 2, 1, [2, 3]),  # two processes share four GPUs
        ("0,1", 2, 3, [0, 1]),  # each process sees only its own GPUs
        ("0", 2, 0, [0]),  # too few GPUs: JAX gets fewer devices than workers
        ("0,-1,2", 1, 1, [0]),  # CUDA ignores the list from -1 on
        ("", 1, 0, None),
        (None, 2, 1, [2, 3]),
    ],
)
def test_own_gpus_selects_visible_gpus_by_local_rank(
    monkeypatch, visible, count, local, own
):
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert devices.own_gpus(count, local) == own


def set_variables(monkeypatch, text: str) -> None:
    for word in text.split():
        monkeypatch.setenv(*word.split("="))


@pytest.mark.parametrize("rank", ["OMPI_COMM_WORLD_LOCAL_RANK", "LOCAL_RANK"])
def test_a_launcher_inside_a_job_chooses_the_gpu(monkeypatch, rank):
    set_variables(monkeypatch, f"CUDA_VISIBLE_DEVICES=0,1 SLURM_LOCALID=0 {rank}=1")
    own = {"coordinator_address": "a:1", "num_processes": 2, "process_id": 1}
    assert joining._with_detected_options(own)["local_device_ids"] == [1]


@pytest.mark.parametrize(
    ("variables", "is_refused"),
    [
        ("LOCAL_WORLD_SIZE=4 NVIDIA_VISIBLE_DEVICES=all", True),
        ("LOCAL_WORLD_SIZE=4 CUDA_VISIBLE_DEVICES=0,1 SLURM_LOCALID=0", True),
        ("MPI_LOCALRANKID=3 CUDA_VISIBLE_DEVICES=0,1 SLURM_GPUS_ON_NODE=2", True),
        ("MPI_LOCALRANKID=3 CUDA_VISIBLE_DEVICES=6,7 SLURM_GPUS_ON_NODE=8", False),
        ("LOCAL_WORLD_SIZE=4 CUDA_VISIBLE_DEVICES=0,1 SLURM_LOCALID=3", False),
    ],
)
def test_no_process_takes_the_gpu_of_another(monkeypatch, variables, is_refused):
    set_variables(monkeypatch, variables)
    monkeypatch.setattr(devices, "visible_gpus", lambda: 2)
    if is_refused:
        with pytest.raises(ValueError, match="need 4 GPUs, and there are 2"):
            devices.own_gpus(1, 3)
    else:
        assert devices.own_gpus(1, 3) == [0]


@pytest.mark.parametrize(("first", "hosts"), [("127.0.1.1", 2), ("127.0.0.1", 1)])
def test_a_name_on_the_loopback_does_not_hide_a_second_host(monkeypatch, first, hosts):
    set_variables(monkeypatch, "RANK=0 WORLD_SIZE=4 GROUP_WORLD_SIZE=2 MASTER_PORT=9")
    monkeypatch.setenv("MASTER_ADDR", first)
    assert launchers.find(ask=False).process.hosts == hosts


@pytest.mark.parametrize(("gpus", "threads"), [(0, "16"), (1, None)])
def test_the_thread_count_is_raised_for_cpu_workers_only(monkeypatch, gpus, threads):
    for name, value in {**TORCHRUN, "RANK": "0", "WORLD_SIZE": "1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.delenv("NPROC", raising=False)
    monkeypatch.setattr(devices, "are_cpus", lambda: not gpus)
    monkeypatch.setattr(joining.jax.config, "update", lambda name, value: None)
    given = {}
    monkeypatch.setattr(joining, "initialize", lambda **options: given.update(options))
    processes.start(8, facts={"seed": 1})
    expected = {"seed": 1, "workers": 8} | ({"NPROC": threads} if threads else {})
    assert given["facts"] == expected and os.environ.get("NPROC") == threads
    assert given["coordinator_bind_address"] == "127.0.0.1:29500"


# --- addresses ---


def test_public_addresses_count_as_private_only_in_a_network_declared_closed(
    monkeypatch,
):
    from bagua_jax.processes import _sockets

    private = [
        "127.0.0.1",
        "10.1.2.3",
        "192.168.1.1",
        "100.64.0.7",
        "fd00::2",
        "fe80::1%eth0",
    ]
    assert all(map(addresses.is_private, private))
    public = ["8.8.8.8", "100.128.0.1", "2600::1"]
    assert not any(map(addresses.is_private, public))
    assert _sockets.endpoint("100.64.0.7:5555") == "tcp://100.64.0.7:5555"
    with pytest.raises(ValueError, match="BAGUA_JAX_NETWORK=closed"):
        _sockets.endpoint("8.8.8.8:5555")
    monkeypatch.setenv("BAGUA_JAX_NETWORK", "closed")
    assert all(map(addresses.is_private, public))
    assert _sockets.endpoint("8.8.8.8:5555") == "tcp://8.8.8.8:5555"


@pytest.mark.skipif(sys.platform != "linux", reason="asks Linux for interfaces")
def test_the_listening_address_can_be_chosen_by_interface(monkeypatch):
    monkeypatch.setattr(addresses, "resolve", lambda host: "8.8.8.8")
    monkeypatch.setattr(addresses.socket.socket, "bind", lambda *args: None)
    with pytest.raises(ValueError, match="a public address.*BAGUA_JAX_NETWORK=closed"):
        addresses.listening()
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    assert addresses.listening() == "127.0.0.1"
    with pytest.raises(ValueError, match="interface lo has the address 127.*2 hosts"):
        addresses.listening(2)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib9")
    with pytest.raises(ValueError, match=r"must name one interface .*lo.*got 'ib9'"):
        addresses.listening()
    monkeypatch.delenv("GLOO_SOCKET_IFNAME")
    monkeypatch.setenv("BAGUA_JAX_NETWORK", "closed")
    assert addresses.listening() == "8.8.8.8"
    monkeypatch.undo()  # under `launch` a host's name does not matter
    monkeypatch.setattr(socket, "gethostname", lambda: "no-such-host.invalid")
    assert addresses.listening(1, "127.0.0.1:9000") == "127.0.0.1"


def test_a_public_coordinator_needs_a_closed_network_or_encryption(monkeypatch):
    with pytest.raises(ValueError, match="a public address, where anyone could join"):
        joining._bind_address("8.8.8.8:9000")
    monkeypatch.setattr(coordinator, "is_encrypted", lambda: True)
    assert joining._bind_address("8.8.8.8:9000") == "8.8.8.8:9000"
    with pytest.raises(ValueError, match="resolves to 127.0.0.1 here, which the other"):
        joining._bind_address("127.0.0.1:9000", hosts=2)
    monkeypatch.setenv("JAX_COORDINATOR_BIND_ADDRESS", "10.0.0.9:9000")
    assert joining._bind_address("8.8.8.8:9000") == "10.0.0.9:9000"


@pytest.mark.parametrize("source", ["argument", "variable", "bind variable", "jax"])
def test_initialize_listens_only_on_the_coordinators_address(monkeypatch, source):
    address, hosts = f"127.0.0.1:{free_port()}", []
    options = {"num_processes": 1, "process_id": 0, "coordinator_address": address}
    if source == "variable":
        monkeypatch.setenv(
            "JAX_COORDINATOR_ADDRESS", options.pop("coordinator_address")
        )
    elif source == "bind variable":
        monkeypatch.setenv("JAX_COORDINATOR_BIND_ADDRESS", address)
        options["coordinator_address"] = "localhost:1"
    elif source == "jax":
        options = {"cluster_detection_method": "mpi4py"}
        monkeypatch.setattr(coordinator, "detect", lambda method: (address, 1, 0))

    def call(server, *_):
        with server:
            hosts.append(addresses.join(*server.getsockname()))

    def stop(coordinator_bind_address, **_):
        hosts.append(coordinator_bind_address)
        raise InterruptedError

    monkeypatch.setattr(roll_call, "call", call)
    monkeypatch.setattr(jax.distributed, "initialize", stop)
    monkeypatch.setattr(joining, "_has_started_joining", False)
    with pytest.raises(InterruptedError):
        processes.initialize(**options)
    assert hosts == [address, address]


def test_srun_on_a_cray_is_not_taken_for_mpiexec(monkeypatch):
    monkeypatch.setitem(sys.modules, "mpi4py", None)
    for name, value in (SLURM | {"SLURM_STEP_ID": "3"}).items():
        monkeypatch.setenv(name, value)
    expected = launchers.find(ask=False)
    monkeypatch.setenv("PALS_RANKID", SLURM["SLURM_PROCID"])
    monkeypatch.setenv("PALS_APID", f"{SLURM['SLURM_JOB_ID']}.3")
    assert launchers.find(ask=False) == expected
    monkeypatch.setenv("PALS_APID", "5f1c0e9a")  # mpiexec, inside that job step
    with pytest.raises(ValueError, match="mpiexec started this process"):
        launchers.find(ask=False)


# --- the roll call, which waits until all processes have connected ---


def meet_all(count: int, who: list[int], seconds: float = 20.0) -> list[str]:
    """Run the roll call with one thread per process; return each thread's outcome."""
    server = roll_call.listen(f"127.0.0.1:{free_port()}")
    where = addresses.join(*server.getsockname())
    outcome = [""] * len(who)

    def run(k: int, index: int):
        try:
            if index == 0:
                roll_call.call(server, count, seconds, where)
            else:
                roll_call.meet(where, index, count if index < 90 else 90, seconds)
            outcome[k] = "joined"
        except Exception as error:
            outcome[k] = f"{type(error).__name__}: {error}"

    threads = [threading.Thread(target=run, args=each) for each in enumerate(who)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return outcome


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def test_the_startup_roll_call_ignores_stray_connections():
    port = free_port()
    server = roll_call.listen(f"127.0.0.1:{port}")
    noise = [socket.create_connection(("127.0.0.1", port)) for _ in range(3)]
    noise[0].sendall(b"GET / HTTP/1.1\r\n\r\n")
    noise[1].sendall(b'{"process": [1], "count": 3, "host": {}}\n')
    with ThreadPoolExecutor() as pool, warnings.catch_warnings():
        warnings.simplefilter("ignore")  # one stray connection causes a warning
        where = f"127.0.0.1:{port}"
        others = [pool.submit(roll_call.meet, where, k, 3, 20.0) for k in (1, 2)]
        roll_call.call(server, 3, 20.0, "here")
        # `meet` returns only if process 0 has admitted the peer.
        assert [peer.exception() for peer in others] == [None, None]
    with socket.create_server(("127.0.0.1", port)):
        pass  # the port is free again for the coordinator
    for one in noise:
        one.close()


def test_every_connected_process_reports_the_missing_ones():
    found = meet_all(5, [0, 2], seconds=0.5)
    for text in found:
        assert text.startswith(
            "Missing: processes.initialize: processes 1, 3, 4 of 5 have"
        )
        assert "not connected to 127.0.0.1:" in text and HERE in text


def test_a_duplicate_process_number_is_reported(monkeypatch):
    monkeypatch.setattr(roll_call, "warn", lambda message: None)
    first, *others = meet_all(3, [0, 1, 1], seconds=1.0)
    assert "process 2 of 3 has" in first
    assert sorted(text.partition(":")[0] for text in others) == [
        "Missing",
        "ValueError",
    ]
    assert any("two processes have the number 1" in text for text in others)


def test_an_early_warning_names_the_awaited_process(monkeypatch):
    said = []
    monkeypatch.setattr(roll_call, "warn", said.append)
    monkeypatch.setattr(roll_call, "_FIRST_WARNING_S", 0.2)
    meet_all(2, [0], seconds=0.5)
    assert said and "process 1 of 2 has not connected to 127.0.0.1:" in said[0]
    del said[:]
    where = f"127.0.0.1:{free_port()}"
    with pytest.raises(ConnectionError, match=f"cannot reach process 0 at {where}"):
        roll_call.meet(where, 1, 2, 0.5)
    assert "nothing listens on port" in said[0]


ALONE = """
import sys
from bagua_jax.processes import joining
from bagua_jax.experiments import cli
from bagua_jax.experiments._step import devices

def run(argv):
    devices.join_processes(2, {})
cli.parse = run
join = joining.initialize
joining.initialize = lambda **o: join(**o, initialization_timeout=1)
sys.exit(cli.main([]))
"""


@pytest.mark.release
def test_a_run_exits_with_status_3_if_a_process_never_connects():
    """The roll call gives a clean exit; without it, jaxlib would abort the process."""
    variables = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    ran = subprocess.run(
        [sys.executable, "-c", ALONE],
        env=os.environ | variables | {"MASTER_PORT": str(free_port())},
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 3, ran.stderr
    assert "bagua-jax: " in ran.stderr
    assert "process 1 of 2 has not connected" in ran.stderr


JOIN = """
from bagua_jax import Workers, processes
place = processes.start(num_workers=4)
workers = Workers.devices()
print(place.index, workers.num_workers, len(workers.own), len(processes.hosts()))
"""


@pytest.mark.release
def test_two_processes_join_by_pytorch_variables_despite_a_proxy():
    port = str(free_port())
    env = os.environ | {
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": port,
    }
    env |= {"http_proxy": f"http://127.0.0.1:{free_port()}"}  # nobody listens there
    env |= {"GLOO_SOCKET_IFNAME": "lo"} if sys.platform == "linux" else {}
    words = [sys.executable, "-c", JOIN]
    ran = [
        subprocess.Popen(words, env=env | {"RANK": rank}, stdout=-1, text=True)
        for rank in "01"
    ]
    # The output also contains Gloo's messages.
    said = [each.communicate(timeout=1200)[0] for each in ran]
    assert "0 4 2 2\n" in said[0] and "1 4 2 2\n" in said[1], said


def test_gloo_is_checked_on_gpu_hosts_that_exchange_in_the_background(monkeypatch):
    place = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    for name, value in (place | {"GLOO_SOCKET_IFNAME": "missing0"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("MASTER_PORT", "29500")
    monkeypatch.setattr(processes.devices, "are_cpus", lambda: False)
    with pytest.raises(ValueError, match="GLOO_SOCKET_IFNAME must name one interface"):
        processes.start(2, spare_devices=True)
