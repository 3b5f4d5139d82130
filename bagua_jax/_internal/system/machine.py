"""Facts about this machine, and process settings; needs only the standard library."""

import contextlib
import ctypes
import functools
import logging
import os
import platform
import subprocess
import sys
import time
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from bagua_jax._internal.system import redaction
from bagua_jax._version import __version__


def processor() -> str:
    """Return processor and number of cores, such as ``"AMD EPYC, 2 cores"``."""
    name = platform.processor() or platform.machine()
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text("utf-8").splitlines():
            if line.startswith("model name"):
                name = line.partition(":")[2].strip()
                break
    cores = getattr(os, "process_cpu_count", os.cpu_count)()
    return f"{name}, {cores} cores"


def thread_limits() -> str:
    """Return the variables that limit the threads of BLAS, and so change its sums."""
    names = "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"
    limits = [f"{name}={os.environ[name]}" for name in names if name in os.environ]
    return " ".join(limits) or "none"


def environment() -> dict[str, Any]:
    """Collect everything besides the config that can influence results."""
    import jax

    return {
        "started": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
        "command": redaction.hide_in_command(sys.argv),
        "versions": _package_versions(),
        "system": platform.platform(),
        "processor": processor(),
        "thread_limits": thread_limits(),
        "devices": [device.device_kind for device in jax.devices()],
        "git_commit": _git_commit(),
    }


_ACCELERATOR_GLOBS = ("nvidia[0-9]*", "nvhost*", "dxg", "kfd", "accel*", "vfio/[0-9]*")
"""Glob patterns for the device files of GPUs and TPUs in /dev on Linux."""
_set_for_this_host: dict[str, str] = {}


def expect_no_accelerator() -> None:
    """Suppress JAX's warnings about missing GPUs and TPUs on machines without them.

    The ``plan`` extra installs the GPU and TPU plugins on every machine. Call this
    before jax is imported.
    """
    none = not any(any(Path("/dev").glob(name)) for name in _ACCELERATOR_GLOBS)
    if none and sys.platform.startswith("linux") and find_spec("libtpu"):
        set_for_this_host("JAX_PLATFORMS", "cpu")
    logging.getLogger("jax._src.xla_bridge").addFilter(_should_log)


def set_for_this_host(name: str, value: str) -> None:
    """Set a variable unless it is set; jobs on other hosts will not inherit it."""
    if name not in os.environ:
        os.environ[name] = value
        _set_for_this_host[name] = value


def variables_for_other_hosts() -> dict[str, str]:
    """Return the environment without the choices that were made for this host."""
    return dict(os.environ.items() - _set_for_this_host.items())


def _should_log(record: logging.LogRecord) -> bool:
    if not str(record.msg).startswith("Jax plugin configuration error"):
        return True
    from bagua_jax._internal.system import accelerators

    return "cuda" not in record.getMessage() or bool(accelerators.visible_gpus())


def keep_freed_memory() -> None:
    """Make glibc keep freed memory for reuse, instead of returning it to the system.

    On CPUs XLA frees the results of a step, and the system would have to allocate and
    clear the same pages for the next step, which can take half of the step time. As a
    result, the memory use of the process stays at its peak.
    """
    trim_threshold, top_pad, mmap_max, arena_max = -1, -2, -4, -8  # from malloc.h
    with contextlib.suppress(AttributeError, OSError, TypeError):
        set_option = ctypes.CDLL(None).mallopt
        set_option(mmap_max, 0)
        # Use only the main arena, because per-thread arenas cannot hold blocks above
        # 64 MB. With more than 8 cores, threads would contend for a single arena.
        if (os.cpu_count() or 1) <= 8:
            set_option(arena_max, 1)
        set_option(trim_threshold, 1 << 30)
        set_option(top_pad, 1 << 26)


@functools.cache
def _package_versions() -> dict[str, str]:
    # The metadata of an editable install keep the version that was installed.
    versions = {"python": platform.python_version(), "bagua-jax": __version__}
    for package in ("jax", "jaxlib", "flax", "optax", "numpy"):
        with contextlib.suppress(metadata.PackageNotFoundError):
            versions[package] = metadata.version(package)
    return versions


# Cached, so that later runs report the loaded code even if the checkout changes.
@functools.cache
def _git_commit() -> str | None:
    """Return the commit of this package's checkout, with a + if files were changed."""
    here = Path(__file__).resolve().parent

    def git(*arguments: str) -> str:
        done = subprocess.run(
            ["git", "--no-optional-locks", "-C", str(here), *arguments],
            capture_output=True,
            text=True,
            check=True,
            timeout=10,
        )
        return done.stdout.strip()

    try:
        git("ls-files", "--error-unmatch", Path(__file__).name)
        return git("rev-parse", "HEAD") + "+" * bool(git("status", "--porcelain"))
    except (OSError, subprocess.SubprocessError):
        return None
