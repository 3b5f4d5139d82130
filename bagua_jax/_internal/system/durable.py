"""Writes that survive a power cut.

A file system may write data, new names and deletions to its disk in any order, up to
half a minute late. So a file is synced before it gets its final name, and its folder
is synced before the caller relies on that name or deletes something older. When a
function of this module returns, its work is on the disk; only `rename` syncs nothing.
"""

import contextlib
import errno
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator
from typing import IO

from bagua_jax._internal.system import nfs
from bagua_jax._internal.system.busy_files import when_free

Location = str | os.PathLike[str]

# How file systems refuse a kind of sync that they do not have.
_UNSUPPORTED = {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS}


@contextlib.contextmanager
def replacing(
    path: Location, *, part: Location | None = None, patience_s: float = 0.0
) -> Iterator[IO[bytes]]:
    """Open a binary file that replaces ``path`` when the block ends without an error.

    After a crash or a power cut, ``path`` holds all of the old bytes or all of the
    new ones. The unfinished file may then be left beside it.

    Args:
        path: the file to replace or create.
        part: the unfinished file, if there is only one writer. By default it is a
            hidden file ``.*.part`` with a new name.
        patience_s: seconds to wait if no file descriptor is free.

    Raises:
        OSError: if the file cannot be written. The old one is then unchanged.

    Example:
        >>> import pathlib, tempfile
        >>> path = pathlib.Path(tempfile.mkdtemp(), "model")
        >>> with replacing(path) as file:
        ...     _ = file.write(b"weights")
        >>> path.read_bytes()
        b'weights'
    """
    unfinished = part or os.path.join(_parent(path), f".{secrets.token_hex(8)}.part")
    try:
        with _with_a_descriptor(lambda: open(unfinished, "w+b"), patience_s) as file:
            yield file
            flush(file)
        rename(unfinished, path)
        _with_a_descriptor(lambda: sync(_parent(path)), patience_s)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(unfinished)
        raise


def _with_a_descriptor[Result](act: Callable[[], Result], patience_s: float) -> Result:
    """Call a function that opens a file; retry while no descriptor is free."""
    until = time.monotonic() + patience_s
    while True:
        try:
            return act()
        except OSError as error:
            none_free = error.errno in (errno.EMFILE, errno.ENFILE)
            if not none_free or time.monotonic() >= until:
                raise
            time.sleep(0.05)


def rename(source: Location, target: Location) -> None:
    """Call ``os.replace``; on Windows, wait while another program has the file open."""
    when_free(os.replace, source, target)


def replace(source: Location, target: Location) -> None:
    """Rename a closed file, or a folder with all that is in it, like ``os.replace``."""
    sync_all(source)
    rename(source, target)
    sync(_parent(target))


def link(source: Location, target: Location) -> None:
    """Give a closed file a second name, like ``os.link``.

    Raises:
        FileExistsError: if ``target`` exists.
    """
    sync(source)
    when_free(os.link, source, target)
    sync(_parent(target))


def make_folders(path: Location) -> None:
    """Create a folder and its parents, if they are missing."""
    if os.path.isdir(path):
        return
    parent = _parent(path)
    make_folders(parent)
    try:
        os.mkdir(path)
    except FileExistsError:
        nfs.refresh(parent)  # another host may have created it
        if not os.path.isdir(path):
            raise
    sync(parent)


def lacks_space(error: BaseException | None) -> bool:
    """Return whether the system blames a full disk, a quota or a limit on a size."""
    return getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def flush(file: IO[bytes] | IO[str]) -> None:
    """Put the data of an open file on the disk. A new file's name needs `sync`, too."""
    file.flush()
    _sync_descriptor(file.fileno())


def sync(path: Location) -> None:
    """Put the data of a file, or the list of names in a folder, on the disk."""
    is_windows = sys.platform == "win32"
    if is_windows and os.path.isdir(path):
        return  # Windows cannot open folders, and NTFS journals their names.
    descriptor = os.open(path, os.O_RDWR if is_windows else os.O_RDONLY)
    try:
        _sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def sync_all(path: Location) -> None:
    """Put a file, or a folder with all that is in it, on the disk."""
    if os.path.isdir(path):
        with os.scandir(path) as entries:
            inside = [entry.path for entry in entries if not entry.is_symlink()]
        for each in inside:
            sync_all(each)
    sync(path)


def _sync_descriptor(descriptor: int) -> None:
    if sys.platform == "darwin":
        import fcntl

        with contextlib.suppress(OSError):  # There, fsync stops at the drive's cache.
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise


def _parent(path: Location) -> str:
    return os.path.dirname(os.path.abspath(path))
