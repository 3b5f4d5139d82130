"""The memory that a task's data must fit into."""

import contextlib
import os
from pathlib import Path


def memory_bytes() -> int:
    """Return the memory of this machine, or that of its container."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for name in ("memory.max", "memory/memory.limit_in_bytes"):
        with contextlib.suppress(OSError, ValueError):
            memory = min(memory, int(Path("/sys/fs/cgroup", name).read_text()))
    return memory
