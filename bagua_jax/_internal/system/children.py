"""Shared parts of the supervisors of child processes. Nothing here imports jax."""

import contextlib
import ctypes
import os
import signal
import socket
import sys
import time

CRASHED = 3
"""Exit status of a failure that a restart may fix."""
_MAX_BACKOFF_S = 60.0
_LONGEST_TICK_S = 0.5
_read_at, _awake_s = time.monotonic(), 0.0


def clock() -> float:
    """Return the seconds for which this supervisor has been watching its children.

    Call it several times per second. A longer pause counts as half a second, because
    the supervisor was then suspended (Ctrl-Z, ``docker pause``, ``scontrol suspend``),
    and could not have heard its children.
    """
    global _read_at, _awake_s
    before, _read_at = _read_at, time.monotonic()
    _awake_s += min(_read_at - before, _LONGEST_TICK_S)
    return _awake_s


def backoff_s(first_s: float, stalls: int) -> float:
    """Return the wait before a restart, after ``stalls`` restarts without a new step.

    Example:
        >>> [backoff_s(1.0, stalls) for stalls in (0, 1, 2, 9999)], backoff_s(90.0, 1)
        ([1.0, 2.0, 4.0, 60.0], 90.0)
    """
    return max(first_s, min(first_s * 2.0 ** min(stalls, 64), _MAX_BACKOFF_S))


def free_addresses(count: int, host: str = "127.0.0.1") -> list[str]:
    """Find free ports. Another program may take one before it is used."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.socket(family)) for _ in range(count)]
        for probe in probes:
            probe.bind((host, 0))
        ports = [probe.getsockname()[1] for probe in probes]
    return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for port in ports]


def die_with_parent() -> None:
    """On Linux, let the kernel kill this process when its parent exits."""
    if sys.platform.startswith("linux"):
        pr_set_pdeathsig = 1
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGKILL)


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
