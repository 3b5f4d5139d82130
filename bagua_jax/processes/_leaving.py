"""End a process that has failed, and with it all others, with their files flushed.

A normal exit waits for threads and for the other processes, which may be waiting for
this one. And when process 0 takes the coordinator away, JAX aborts the others. So a
process that leaves says so in the coordinator's store, and process 0 leaves last.
"""

import atexit
import contextlib
import gc
import io
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn

import jax

from bagua_jax.processes import _uncaught, coordinator

_LEFT = "bagua_jax/left/"  # the status of each process that has left
_ENDED = "bagua_jax/ended/"  # the same for those whose program has ended
_POLL_SECONDS = 1.0
_GRACE_SECONDS = 5.0  # in which a program may notice a failure itself, and save
_LIMIT_SECONDS = 5.0  # for a file or a link that does not answer
_SILENT_SECONDS = 60.0  # of waiting for the others at the end
_watched: Any = None  # the store that a thread watches


def leave(status: int) -> NoReturn:
    """Flush all open files, and exit without waiting for threads or exit handlers."""
    try:
        _ends_within(_LIMIT_SECONDS, _flush_files)
        _ends_within(_LIMIT_SECONDS, lambda: _say_goodbye(status))
    except RuntimeError:  # Python is shutting down, and starts no thread
        _flush_files()
        _say_goodbye(status)
    finally:
        os._exit(status)


def end_together(is_in_all: bool) -> None:
    """From now on, leave after a failure of this process, or when another has left.

    Args:
        is_in_all: whether every process makes this call. They then also wait for each
            other at a normal end, for longer than the five minutes that JAX waits.
    """
    global _watched
    store, _ = coordinator.store()
    if store in (None, _watched) or hasattr(sys, "ps1"):  # a prompt survives errors
        return
    if _watched is None:
        _uncaught.on_error(leave)  # exit handlers would run only after all threads
        _uncaught.on_exit(_leave_unless_all_end)
    _watched, stop, pid = store, threading.Event(), os.getpid()
    watcher = threading.Thread(target=_watch, args=(store, stop), daemon=True)
    watcher.start()

    @atexit.register
    def end():
        try:
            waits = is_in_all and os.getpid() == pid and coordinator.store()[0] is store
            if waits and (failed := [*filter(None, _await_all(_ENDED, 0).values())]):
                leave(failed[0])
        except KeyboardInterrupt:
            leave(130)
        finally:
            stop.set()
            watcher.join(_LIMIT_SECONDS)


def _leave_unless_all_end(code: Any) -> None:
    """Treat ``sys.exit(code)`` as an error, but wait for threads if all processes end.

    Such a thread may write the checkpoint that all have begun before their exit.
    """
    if code is None or code == 0 or coordinator.store()[0] is not _watched:
        return
    status = code if isinstance(code, int) else 1
    if _ends_within(_GRACE_SECONDS, lambda: _await_all(_ENDED, status)):
        atexit.register(leave, status)  # the others may never join its last exchange
        return
    if not isinstance(code, int):
        _say(code)
    leave(status)


def _watch(store: Any, stop: threading.Event) -> None:
    grace, index = _GRACE_SECONDS, coordinator.store()[1]
    while not stop.wait(_POLL_SECONDS) and coordinator.store()[0] is store:
        try:
            left = _statuses(_LEFT)
        except jax.errors.JaxRuntimeError:  # the link is down, or the program has ended
            continue
        if index in left:  # another thread is leaving
            return
        grace -= _POLL_SECONDS * bool(left)
        if 0 in left or grace < 0:
            k, status = min(left.items())
            said = f"bagua_jax: process {k} has ended with status {status}."
            _say(f"{said} This one ends too.")
            leave(status)


def _say_goodbye(status: int) -> None:
    store, index = coordinator.store()
    if store is not None and store is _watched:
        _await_all(_LEFT, status, _LIMIT_SECONDS if index == 0 else 0)
        if index == 0:  # on a busy host, the others need a moment from entry to exit
            time.sleep(_POLL_SECONDS)


def _await_all(folder: str, status: int, limit: float = math.inf) -> dict[int, int]:
    """Enter this process in a folder of the store, and wait for the others' entries."""
    began, patience, found = time.monotonic(), _SILENT_SECONDS, {}
    with contextlib.suppress(jax.errors.JaxRuntimeError):  # the heartbeat will tell
        key = f"{folder}{coordinator.store()[1]}"
        _watched.key_value_set(key, f"{status:d}", allow_overwrite=True)
        while (waited := time.monotonic() - began) < limit:
            found = _statuses(folder)
            if not (late := [k for k in range(jax.process_count()) if k not in found]):
                break
            if waited > patience:
                patience = math.inf
                _say(
                    f"bagua_jax: waiting for the processes {late} to end too. If they "
                    "still train, they wait for this one: all must call the step "
                    "equally often. To end them all, use sys.exit(1)."
                )
            time.sleep(min(_POLL_SECONDS, 0.01 + waited / 20))
    return found


def _statuses(folder: str) -> dict[int, int]:
    pairs = _watched.key_value_dir_get(folder)
    return {int(key.rpartition("/")[2]): int(status) for key, status in pairs}


def _ends_within(seconds: float, work: Callable[[], Any]) -> bool:
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    thread.join(seconds)
    return not thread.is_alive()


def _say(text: Any) -> None:
    with contextlib.suppress(OSError, ValueError):
        print(text, file=sys.stderr)


def _flush_files() -> None:
    files = [x for x in gc.get_objects() if issubclass(type(x), io.IOBase)]
    for file in (sys.stdout, sys.stderr, *files):
        with contextlib.suppress(Exception):  # e.g. closed, or on a full disk
            if file.writable():
                file.flush()
