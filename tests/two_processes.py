"""Run a program in two processes that it joins with ``jax.distributed``."""

import os
import socket
import subprocess
import sys


def run_two(program, *arguments, devices, statuses=(0, 0)):
    """Run ``python PROGRAM ADDRESS INDEX ARGUMENTS``; return what each one printed.

    ``program`` is a list, such as ``["-c", text]``. Each process has ``devices`` CPU
    devices, and must end with its status, unless ``statuses`` is ``None``.
    """
    with socket.create_server(("localhost", 0)) as server:
        address = f"localhost:{server.getsockname()[1]}"
    settings = {
        "JAX_NUM_CPU_DEVICES": str(devices),
        "JAX_PLATFORMS": "cpu",
        "JAX_ENABLE_COMPILATION_CACHE": "false",
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    started = [
        subprocess.Popen(
            [sys.executable, *program, address, str(k), *arguments],
            env=os.environ | settings,
            stdout=subprocess.PIPE,
            text=True,
        )
        for k in range(2)
    ]
    try:
        said = [process.communicate(timeout=600)[0] for process in started]
    finally:
        for process in started:
            process.kill()
            process.wait()
    if statuses is not None:
        assert [process.returncode for process in started] == list(statuses), said
    return said
