"""Run each part in its own processes, so that a crash or a hang ends only that part."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax

from bagua_jax import processes
from bagua_jax._internal.system.machine import keep_freed_memory
from benchmarks.gpu import checks, rows, speeds

HOME = Path(__file__).parents[2]


class Part(NamedTuple):
    """A part of the benchmark."""

    rows: Callable[[rows.Size], Iterator[rows.Row]]
    share: float  # of the time; all parts that are not timed have the same share
    is_timed: bool = True
    processes: int = 1


PARTS = {
    "results": Part(checks.results, 0.2, is_timed=False),
    "attention": Part(checks.simulated_attention, 0.2, is_timed=False),
    "devices": Part(checks.devices, 0.2, is_timed=False, processes=2),
    "attention_joined": Part(checks.joined_attention, 0.2, is_timed=False, processes=2),
    "study": Part(speeds.study, 0.3),
    "share": Part(speeds.share, 0.2),
    "codecs": Part(speeds.codecs, 0.12),
    "convolutions": Part(speeds.convolutions, 0.1),
    "sorts": Part(speeds.sorts, 0.08),
    "steps": Part(speeds.steps, 4),
}


def work(name: str, size: str | None, gpus: int, network: str, ports: int) -> None:
    """Be a process of a part: print each row as soon as it is measured."""
    keep_freed_memory()  # otherwise a copy's time on a CPU includes page faults
    if name == "share":
        jax.config.update("jax_mock_gpu_topology", f"{speeds.GPUS_OF_A_STEP}x1x1")
    if gpus or PARTS[name].processes > 1:
        processes.start(gpus or PARTS[name].processes)
    device = jax.local_devices()[0]
    size = size or rows.size_for(device)
    about = {"device": device.device_kind, "platform": device.platform, "size": size}
    print(json.dumps(about | {"process": jax.process_index()}), flush=True)
    sizes = rows.SIZES[size]._replace(network=network, ports=ports)
    for row in PARTS[name].rows(sizes):
        print(json.dumps(row), flush=True)


def start(name: str, limit: float, *flags: str) -> dict[str, Any]:
    """Run a part for at most so many seconds; return its rows and what it printed."""
    command = [sys.executable, "-m", "benchmarks.gpu", "--work", name, *flags]
    begun = time.monotonic()
    with contextlib.ExitStack() as stack:
        out, errors = (stack.enter_context(tempfile.TemporaryFile("w+")) for _ in "12")
        started = [
            subprocess.Popen(
                command,
                stdout=subprocess.DEVNULL if rank else out,
                stderr=errors,
                cwd=HOME,
                env=variables,
                process_group=0,
            )
            for rank, variables in enumerate(_environments(name))
        ]
        for process in started:
            stack.callback(_kill, process)
        why = _wait(started, limit)
        out.seek(0)
        errors.seek(0)
        lines, complaints = out.readlines(), errors.read()[-4000:]
    whole = [line for line in lines if line[0] == "{" and line.endswith("\n")]
    about, *found = map(json.loads, whole or ["{}"])
    if why:
        last = "".join(complaints.strip().splitlines()[-1:])[:300]
        found.append(rows.failed("the rest", f"{why}. {last}".strip()))
    return {
        "about": about,
        "rows": found,
        # check_devices and libraries of collectives print there, too.
        "printed": "".join(line for line in lines if line[0] != "{"),
        "errors": complaints if why else "",
        "seconds": round(time.monotonic() - begun, 1),
    }


def _environments(name: str) -> list[dict[str, str]]:
    """Return the variables of each process of a part."""
    part, variables = PARTS[name], dict(os.environ)
    variables["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"  # processes share the GPU
    variables.setdefault("XLA_PYTHON_CLIENT_MEM_FRACTION", "0.9")
    if (wanted := variables.get("JAX_PLATFORMS")) and "cpu" not in wanted:
        variables["JAX_PLATFORMS"] = f"{wanted},cpu"  # the results need both
    if part.processes == 1:
        return [variables]
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    variables |= {
        "WORLD_SIZE": str(part.processes),
        "LOCAL_RANK": "0",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "NCCL_SOCKET_IFNAME": "lo",
    }
    # NCCL refuses two ranks on one GPU, unless it takes them for two hosts.
    return [
        variables | {"RANK": str(rank), "NCCL_HOSTID": f"rank{rank}"}
        for rank in range(part.processes)
    ]


def _wait(started: list[subprocess.Popen], limit: float) -> str:
    """Return why the processes did not end well, or nothing."""
    end = time.monotonic() + limit
    for process in started:
        try:
            if status := process.wait(max(end - time.monotonic(), 0)):
                return f"exit status {status}"
        except subprocess.TimeoutExpired:
            return f"not ready after {limit:.0f} s; --minutes gives more time"
    return ""


def _kill(process: subprocess.Popen) -> None:
    """End a process with its children; jax.distributed would trap SIGTERM."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
