"""The memory of this machine."""

import contextlib
import os
import sys
from pathlib import Path


def memory_bytes() -> int:
    """Return the memory of this machine, or the limit of its container or process."""
    if sys.platform == "win32":  # it has neither sysconf nor resource
        return sys.maxsize
    import resource

    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for name in ("memory.max", "memory/memory.limit_in_bytes"):
        with contextlib.suppress(OSError, ValueError):
            memory = min(memory, int(Path("/sys/fs/cgroup", name).read_text()))
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return memory if limit == resource.RLIM_INFINITY else min(memory, limit)
