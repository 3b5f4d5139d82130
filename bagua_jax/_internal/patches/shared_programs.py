"""Compile each CPU program once per host, and share it between the host's processes.

Programs are also reused in later worlds (a world is one set of workers that train
together).

JAX's own cache cannot do that: only process 0 writes to it, and its keys differ between
processes. Here a key omits the devices on which a program runs. The first process that
needs a program compiles it, while the others wait for its file.

Each program is marked with the number of its world. JAX counts the calls of a program
for the whole life of a process, and with jaxlib 0.12 gloo matches collectives by that
count. Without the mark, a surviving process and a new one would have different counts,
and would wait for each other forever.
"""

import contextlib
import copy
import hashlib
import os
import re
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax._internal.patches import loaded_programs
from bagua_jax._internal.system import durable, locks

# This text marks a program with its world number. It has a fixed length, so that it can
# be replaced in stored programs.
_MARK = "bagua_jax_world_%08d"
_MARK_PATTERN = re.compile(rb"bagua_jax_world_\d{8}")
_THREAD_NAME = "bagua_jax compiles ahead"
_thread_local = threading.local()
_current_world = 0


class _CompilationDeferred(BaseException):
    """Another thread compiles this program."""


def ahead(lowered: Any) -> None:
    """Compile a lowered program in the background, for :func:`share` to store it.

    Only XLA runs in that thread, so JAX's backend may be replaced meanwhile.
    """
    _thread_local.defers = True
    try:
        with contextlib.suppress(_CompilationDeferred):
            lowered.compile()
    finally:
        _thread_local.defers = False


def is_busy() -> bool:
    """Return whether a program is being compiled in the background."""
    return any(thread.name == _THREAD_NAME for thread in threading.enumerate())


def enter(world: int) -> None:
    """Set the world number that is written into all programs compiled from now on.

    A world is one set of workers that train together. The module's docstring explains
    why programs need its number.
    """
    global _current_world
    _current_world = world


def share(folder: Path) -> None:
    """Let this process store and look up its CPU programs in a folder.

    Args:
        folder: private to one launch on one host, whose processes have the same
            versions, flags and processor.
    """
    from jax._src import compiler  # here, because all runs import this module

    original: Any = compiler.backend_compile_and_load
    folder.mkdir(exist_ok=True)

    def compile_or_load(backend, module, executable_devices, options, host_callbacks):
        arguments = backend, module, executable_devices, options, host_callbacks
        if backend.platform != "cpu":
            return original(*arguments)
        mark = _MARK % _current_world

        def compile_locally():
            with _with_world_mark(module, mark):
                return original(*arguments)

        if host_callbacks:
            return compile_locally()
        if getattr(_thread_local, "defers", False):
            threading.Thread(None, compile_or_load, _THREAD_NAME, arguments).start()
            raise _CompilationDeferred
        path = folder / _cache_key(module, options)
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):
                lock = stack.enter_context(open(path.with_suffix(".lock"), "w"))
                risk = "Several processes may compile the same program."
                locks.lock(lock, wait=True, risk=risk)  # released if its holder dies
            if not path.exists():
                executable = compile_locally()
                _store_executable(backend, executable, path)
                return executable
        if stored := _MARK_PATTERN.sub(mark.encode(), path.read_bytes()):
            return backend.deserialize_executable(stored, executable_devices, options)
        return compile_locally()

    compiler.backend_compile_and_load = compile_or_load


@contextlib.contextmanager
def _with_world_mark(module: Any, mark: str) -> Iterator[None]:
    """Add an attribute that changes the program's fingerprint, and nothing else."""
    from jaxlib.mlir import ir

    attributes, name = module.operation.attributes, "mhlo.frontend_attributes"
    with module.context:
        original = ir.DictAttr(
            attributes[name] if name in attributes else ir.DictAttr.get()
        )
        entries = {original[k].name: original[k].attr for k in range(len(original))}
        attributes[name] = ir.DictAttr.get(entries | {mark: ir.StringAttr.get("")})
    try:
        yield
    finally:
        if entries:
            attributes[name] = original
        else:
            del attributes[name]


def _cache_key(module: Any, options: Any) -> str:
    options = copy.deepcopy(options)
    if (devices := options.device_assignment) is not None:
        shape = devices.replica_count(), devices.computation_count()
        options.device_assignment = type(devices).create(np.zeros(shape, np.int32))
    text = module.operation.get_asm(binary=True, enable_debug_info=False)
    return hashlib.sha256(text + options.SerializeAsString()).hexdigest()


def _store_executable(backend: Any, executable: Any, path: Path) -> None:
    """Write a program, or an empty file if each process has to compile it."""
    stored = b""
    with contextlib.suppress(RuntimeError):  # XLA cannot serialize every program
        if loaded_programs.CAN_SHARE and loaded_programs.may_load(executable):
            stored = backend.serialize_executable(executable)
    with contextlib.suppress(OSError):
        total, used, _ = shutil.disk_usage(path.parent)
        has_room = used + len(stored) < total / 2  # keep room for state copies
        part = path.with_suffix(f".{os.getpid()}.part")  # there may be no lock
        part.write_bytes(stored if has_room else b"")
        durable.rename(part, path)
