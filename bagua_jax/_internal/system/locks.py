"""Locks on files, which end with their process, on systems that may have none."""

from typing import IO, Any

from bagua_jax._internal import warning

_warned: set[str] = set()


def lock(file: IO[Any], *, wait: bool, risk: str | None = None) -> bool:
    """Lock an open file against other processes, until it is closed.

    Windows has no ``fcntl``, and some mounts of Lustre and NFS have no ``flock``.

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
    return True
