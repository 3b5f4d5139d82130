"""Decide which stored programs may be loaded; the others are compiled again.

XLA orders the collectives of a CPU program by a resource that they share. When jaxlib
before 0.12.1 loads a program, each branch and loop gets a resource of its own. Devices
can then start collectives in different orders, and add unrelated values.

In jaxlib 0.12.1 gloo matches collectives by a fingerprint that includes line numbers.
Only process 0 writes to JAX's cache, so it would load old line numbers, and all
processes would wait forever. ``tests/test_jax_faults.py`` shows both faults.

JAX writes an entry in place, and never replaces one. So after a kill or a full disk, it
warns and compiles in every process. In our own folders we delete such an entry.
"""

import functools
import os
import re
from importlib import metadata
from pathlib import Path
from typing import Any

import jax

from bagua_jax._internal.system import local_folders

_VERSION = tuple(map(int, re.findall(r"\d+", metadata.version("jaxlib"))[:3]))
HAS_FAULT = _VERSION < (0, 12, 1)
"""Whether this jaxlib can lose the order."""
CAN_SHARE = _VERSION != (0, 12, 1)
"""Whether a process that loads a program can work with one that has compiled it."""

_COLLECTIVE = re.compile(
    r" ((ragged-)?all-[a-z-]+|reduce-scatter[a-z-]*|collective-[a-z-]+|send|recv)\("
)
_COMPUTATION = re.compile(
    r"^(?:ENTRY )?%?([\w.-]+) [^\n]*{\n(.*?)^}", re.MULTILINE | re.DOTALL
)
_own_folders: set[str] = set()


def keeps_order(text: str) -> bool:
    """Return whether this optimized HLO keeps its collectives' order in any jaxlib.

    The order is kept unless a computation has both a branch or loop that communicates
    and some other communication.
    """
    communicating: set[str] = set()
    computations = _COMPUTATION.findall(text)  # each comes before its callers
    for name, body in computations:
        direct = len(_COLLECTIVE.findall(body))
        words = (re.findall(r"[\w.-]+", line) for line in body.splitlines())
        nested = sum(not communicating.isdisjoint(line) for line in words)
        if nested and direct + nested > 1:
            return False
        if direct or nested:
            communicating.add(name)
    return bool(computations)


def may_load(executable: Any) -> bool:
    """Return whether a CPU program is still right after it was stored and loaded."""
    return not HAS_FAULT or all(
        keeps_order(module.to_string()) for module in executable.hlo_modules()
    )


@functools.cache
def guard_cache() -> None:
    """Let JAX's compilation cache miss the programs that must not be loaded.

    No setting, no key and no program changes.
    """
    if folder := os.environ.get(local_folders.OWN_PROGRAMS):
        replace_damaged_entries(folder)
    if _VERSION > (0, 12, 1):
        return
    try:
        from jax._src import compilation_cache
    except ImportError:  # a JAX of another layout; without the cache nothing is loaded
        jax.config.update("jax_enable_compilation_cache", False)
        return

    load: Any = compilation_cache.get_executable_and_time

    def load_if_safe(key, options, backend, devices, *more):
        if backend.platform != "cpu" or len(devices) == 1:
            return load(key, options, backend, devices, *more)
        if len({device.process_index for device in devices}) == 1:
            executable, seconds = load(key, options, backend, devices, *more)
            if executable is not None and may_load(executable):
                return executable, seconds
        return None, None

    compilation_cache.get_executable_and_time = load_if_safe


def replace_damaged_entries(folder: str) -> None:
    """Let JAX write an entry again if it cannot read it, while it uses this folder."""
    _own_folders.add(folder)
    _delete_on_errors()


def uses_own_folder() -> bool:
    """Return whether JAX's cache is on, in a folder that a command has chosen."""
    values = jax.config.values
    is_on = values["jax_enable_compilation_cache"]
    return is_on and values["jax_compilation_cache_dir"] in _own_folders


@functools.cache
def _delete_on_errors() -> None:
    try:
        from jax._src import compilation_cache

        load: Any = compilation_cache.get_executable_and_time
    except (ImportError, AttributeError):  # a JAX of another layout keeps its warning
        return

    def load_or_delete(key, *args, **keywords):
        try:
            return load(key, *args, **keywords)
        except Exception:  # each decompressor has its own, and so has XLA
            folder = jax.config.values["jax_compilation_cache_dir"]
            if folder not in _own_folders:
                raise
            Path(folder, f"{key}-cache").unlink(missing_ok=True)
            return None, None

    compilation_cache.get_executable_and_time = load_or_delete
