"""Turn JAX's compilation cache off, unless all processes with GPUs see the same one.

XLA divides the autotuning of a joint program among its processes, and each waits a day
for the parts of the others. Only process 0 writes to the cache. If it alone finds the
program there, it skips the compiler, and its part never comes.
"""

import contextlib
import secrets
from pathlib import Path

import jax
from jax.experimental.compilation_cache import compilation_cache

from bagua_jax._internal.system import nfs
from bagua_jax.processes import coordinator, devices, facts


def drop_unless_shared() -> None:
    """Compare the caches of processes that have just joined; all must call it."""
    values = jax.config.values
    is_used = values["jax_enable_compilation_cache"] and devices.may_use_gpus()
    folder = str(values["jax_compilation_cache_dir"] or "") if is_used else ""
    is_local = folder and "://" not in folder
    is_first = coordinator.store()[1] == 0
    with contextlib.ExitStack() as stack:
        probe = _make_probe(Path(folder), stack) if is_local and is_first else ""
        probe = facts.gather("cache_probe", probe)[0]
        seen = folder  # a bucket has one address everywhere
        if is_local:
            nfs.refresh(folder)  # so it also finds the programs of an earlier world
            is_seen = probe and Path(folder, probe).exists()
            seen = probe if is_seen else f"its own {secrets.token_hex(8)}"
        is_shared = len(set(facts.gather("cache", seen))) == 1
    if folder and not is_shared:
        jax.config.update("jax_enable_compilation_cache", False)
        compilation_cache.reset_cache()


def _make_probe(folder: Path, stack: contextlib.ExitStack) -> str:
    """Make a file that lasts as long as ``stack``; return its name, or "" if none."""
    probe = folder / f".shared-{secrets.token_hex(8)}"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        probe.touch()
    except OSError:
        return ""
    stack.callback(probe.unlink, missing_ok=True)
    return probe.name
