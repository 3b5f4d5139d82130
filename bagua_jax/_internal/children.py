"""Shared parts of the supervisors of child processes. Nothing here imports jax."""

import contextlib
import os
import signal
import socket

CRASHED = 3
"""Exit status of a failure that a restart may fix."""


def free_addresses(count: int, host: str = "127.0.0.1") -> list[str]:
    """Find free ports. Another program may take one before it is used."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.socket(family)) for _ in range(count)]
        for probe in probes:
            probe.bind((host, 0))
        ports = [probe.getsockname()[1] for probe in probes]
    return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for port in ports]


def kill_group(pid: int) -> None:
    """Kill a child that leads a process group, with its own children.

    It gets SIGKILL, because jax.distributed traps SIGTERM.
    """
    # macOS raises PermissionError if the group holds only processes that have ended.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def describe_exit(code: int) -> tuple[str, int]:
    """Return how a process ended, and the exit status that a shell would show.

    Args:
        code: the ``returncode`` of ``subprocess``: an exit status, or -N for signal N.

    Example:
        >>> describe_exit(-9)
        ('was killed by SIGKILL', 137)
    """
    if code >= 0:
        return f"ended with exit status {code}", code
    names = {each.value: each.name for each in signal.Signals}
    return f"was killed by {names.get(-code, f'signal {-code}')}", 128 - code
