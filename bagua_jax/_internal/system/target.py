"""The device for which a program is being traced: this machine's, or a planned one."""

import sys
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import jax

from bagua_jax._internal.system.memory import memory_bytes

_PLANNED = jax.make_user_context(None)


class Target(NamedTuple):
    """A kind of device. Choices that depend on it may cost time, never a number.

    Attributes:
        is_cpu: whether it is a CPU.
        memory_bytes: the memory that a program may use on it.
        device: JAX's device; ``None`` for a plan, which can call no library of kernels.
    """

    is_cpu: bool
    memory_bytes: int
    device: Any = None


def planning_for(memory_bytes: int) -> AbstractContextManager:
    """Trace for an absent accelerator that has this memory."""
    return _PLANNED(Target(is_cpu=False, memory_bytes=memory_bytes))


def current() -> Target:
    """Return the accelerator that is being planned for, or else the default device.

    >>> with planning_for(80 * 10**9):
    ...     current()
    Target(is_cpu=False, memory_bytes=80000000000, device=None)
    """
    if planned := _PLANNED.value:
        return planned
    device = jax.local_devices()[0]
    if device.platform == "cpu":
        return Target(True, memory_bytes(), device)
    # Some allocators state no limit.
    limit = (device.memory_stats() or {}).get("bytes_limit") or sys.maxsize
    return Target(False, limit, device)


def bytes_of(compiled: jax.stages.Compiled) -> int:
    """Return the memory that a program needs on a device, by the compiler's count."""
    stats: Any = compiled.memory_analysis()
    if stats is None:
        return 0
    kept = stats.argument_size_in_bytes + stats.output_size_in_bytes
    return kept - stats.alias_size_in_bytes + stats.temp_size_in_bytes


def require_room(needed: int, subject: str) -> None:
    """Raise a ``MemoryError`` that begins with ``subject``, if the device has less."""
    device = current()
    if needed > device.memory_bytes:
        place = "this machine has" if device.is_cpu else "JAX may use"
        room = gigabytes(device.memory_bytes)
        raise MemoryError(f"{subject} {gigabytes(needed)}, and {place} {room}")


def gigabytes(size: int) -> str:
    """Write bytes as ``0.25 GB`` or ``18.1 GB``."""
    return f"{size / 1e9:,.1f} GB" if size >= 1e9 else f"{size / 1e9:.2g} GB"
