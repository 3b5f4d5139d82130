"""Test how commands configure the memory allocator and JAX's logging."""

import logging
import os
import platform
import subprocess
import sys

import pytest

from bagua_jax._internal.system import accelerators, machine

FAULTS = """
import ctypes
import resource
import sys
import threading
import numpy as np
from bagua_jax._internal.system import accelerators, machine

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for size in 3 * [500_000, 10_000_000]:  # blocks of 4 and 80 MB
        thread = threading.Thread(target=np.ones, args=(size,))  # XLA has its own, too
        thread.start()
        thread.join()
        np.ones(size)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

# With huge pages, the number of faults would depend on the blocks' random alignment.
ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE
if sys.argv[1] == "keep":
    machine.os.cpu_count = lambda: 2  # above 8 cores, threads keep their own arenas
    machine.keep_freed_memory()  # before any thread has its own arena, as in commands
faults()
print(faults())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="mallopt is glibc's")
def test_the_allocator_reuses_freed_memory():
    plain = {k: v for k, v in os.environ.items() if not k.startswith("MALLOC_")}
    plain.pop("LD_PRELOAD", None)  # CI has another allocator
    default, kept = (
        int(subprocess.check_output([sys.executable, "-c", FAULTS, mode], env=plain))
        for mode in ("default", "keep")
    )
    assert kept < default / 4


def test_a_cuda_plugin_without_a_gpu_logs_no_traceback(monkeypatch, caplog):
    """JAX's error about a CUDA plugin without a GPU is filtered from the log.

    JAX logs this error if the extra `plan` is installed; see also test_plan.py.
    """
    said = "Jax plugin configuration error: Exception when calling %s.initialize()"
    log = logging.getLogger("jax._src.xla_bridge")
    machine.expect_no_accelerator()
    for gpus, shown in ((None, False), (0, False), (1, True)):
        monkeypatch.setattr(accelerators, "visible_gpus", lambda gpus=gpus: gpus)
        caplog.clear()
        log.error(said, "jax_plugins.xla_cuda13")
        assert bool(caplog.records) == shown
        log.error(said, "jax_plugins.another")
        assert caplog.records[-1].getMessage().count("another") == 1
