"""Locks on files, which end with their process, on systems that may have none."""

import errno
import struct
import sys
import time
from typing import IO, Any

from bagua_jax._internal import warning

_warned: set[str] = set()


def lock(file: IO[Any], *, wait: bool, risk: str | None = None) -> bool:
    """Lock an open file against other processes, until it is closed.

    Some mounts of Lustre and NFS have no ``flock``.

    Args:
        file: open for writing.
        wait: whether to wait for a process that holds the lock.
        risk: what can go wrong without a lock, for one warning per process. ``None``
            if nothing can.

    Returns:
        Whether the file is locked: ``False`` if the system cannot lock it.

    Raises:
        BlockingIOError: if another process holds the lock, and ``wait`` is false.
    """
    try:
        if sys.platform == "win32":
            _lock_on_windows(file, wait=wait)
            return True
        import fcntl

        fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
    except BlockingIOError:
        raise
    except (ImportError, OSError) as error:
        if risk is not None and risk not in _warned:
            _warned.add(risk)
            warning.warn(
                f"cannot lock {file.name} ({error}); going on without a lock. {risk}"
            )
        return False
    if not _lock_bytes(file, wait=False):
        # If a file system has one table for both kinds, our own flock is in the way.
        fcntl.flock(file, fcntl.LOCK_UN)
        if not _lock_bytes(file, wait=wait):
            raise BlockingIOError(errno.EAGAIN, "another host has the lock", file.name)
    return True


def _lock_on_windows(file: IO[Any], *, wait: bool) -> None:
    assert sys.platform == "win32"
    import msvcrt

    while True:
        try:
            return msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        except PermissionError as error:
            if not wait:
                raise BlockingIOError(
                    errno.EAGAIN, "it is locked", file.name
                ) from error
        time.sleep(0.1)


def _lock_bytes(file: IO[Any], *, wait: bool) -> bool:
    """Take Linux's lock of a byte range too: on GPFS, flock holds only within a host.

    Returns:
        ``False`` if it is taken; ``True`` also if the system has no such locks.
    """
    import fcntl

    if not hasattr(fcntl, "F_OFD_SETLK"):
        return True
    whole_file = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)  # struct flock
    try:
        fcntl.fcntl(file, fcntl.F_OFD_SETLKW if wait else fcntl.F_OFD_SETLK, whole_file)
    except OSError as error:
        return error.errno not in (errno.EAGAIN, errno.EACCES)
    return True
