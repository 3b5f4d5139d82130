"""Digests of the files that the user's code reads."""

import contextlib
import dataclasses
import functools
import hashlib
import os
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any

from bagua_jax._internal.system.own_code import is_own_file

Digests = dict[str, str]
"""Digests by the path of a file."""

_MAX_HASHED_BYTES = 2**30
_BLOCK_BYTES = 2**20
_MAX_UNSKIMMED_BYTES = 2**26  # of all files of one call of `skim`
_SKIMMED = "skimmed-"  # begins the digest of such a file
_SKIMMED_BLOCKS = 4
_CLOCK_TICK_S = 0.02  # the times of files come from a coarser clock


@dataclasses.dataclass
class Files:
    """The user's files that some code has opened.

    Attributes:
        read: digests of those that it read, by absolute path.
        written: the paths of those that it wrote.
        since: when it began, in seconds since 1970.
    """

    read: Digests
    written: set[str]
    since: float

    def __or__(self, other: "Files") -> "Files":
        since = min(self.since, other.since)
        return Files(self.read | other.read, self.written | other.written, since)


_watches: list[Files] = []


def is_clutter(path: str) -> bool:
    """Return whether a file is one of those that file managers leave in folders."""
    name = os.path.basename(path)
    return name in (".DS_Store", "Thumbs.db", "desktop.ini") or name.startswith("._")


def of_file(path: str) -> str:
    """Digest a file; above 1 GiB, its size and 1,024 evenly spaced blocks of 1 MiB."""
    try:
        facts = os.stat(path)
        return _hash_file(path, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
    except OSError:
        return "unreadable"


def is_sampled(path: str, digest: str = "") -> bool:
    """Return whether a file's digest is of some parts only."""
    return os.path.isfile(path) and (
        digest.startswith(_SKIMMED) or os.path.getsize(path) > _MAX_HASHED_BYTES
    )


def skim(paths: Sequence[str]) -> None:
    """Give the watched code's files digests that take no time, if they are large.

    Call it before they are opened. Their sizes, a few blocks, and their times of change
    then stand for them.
    """
    if _watches and sum(map(os.path.getsize, paths)) > _MAX_UNSKIMMED_BYTES:
        _watches[-1].read |= {os.path.abspath(x): _skimmed(x) for x in paths}


def is_of_file(digest: str, path: str) -> bool:
    """Return whether a file has a digest of :func:`of_file` or of :func:`skim`."""
    return digest == (_skimmed if digest.startswith(_SKIMMED) else of_file)(path)


def _skimmed(path: str) -> str:
    size = os.path.getsize(path)
    digest = hashlib.sha256(str(size).encode())
    block = 2**12
    with open(path, "rb") as file:
        for k in range(_SKIMMED_BLOCKS):
            file.seek(max(0, size - block) * k // (_SKIMMED_BLOCKS - 1))
            digest.update(file.read(block))
    return _SKIMMED + digest.hexdigest()[:16]


@functools.cache
def _hash_file(path: str, size: int, *times: int) -> str:
    del times  # part of the cache's key
    digest = hashlib.sha256(str(size).encode())
    stride = max(_BLOCK_BYTES, size // (_MAX_HASHED_BYTES // _BLOCK_BYTES))
    with open(path, "rb") as file:
        for start in range(0, size, stride):
            file.seek(start)
            digest.update(file.read(_BLOCK_BYTES))
    return digest.hexdigest()[:16]


@contextlib.contextmanager
def watching() -> Iterator[Files]:
    """Yield a record that has, at the end, the user's files that were opened.

    Python reports the files that it opens. Libraries that open files in C, such as
    h5py, are not seen.
    """
    _install_hook()
    files = Files({}, set(), time.time() - _CLOCK_TICK_S)
    _watches.append(files)
    try:
        yield files
    finally:
        _watches.pop()
    own = sorted(filter(is_own_file, files.read))
    files.read = {x: files.read[x] or of_file(x) for x in own}
    files.written = {*filter(is_own_file, files.written)}


@functools.cache
def _install_hook() -> None:
    sys.addaudithook(_note_open)


def _note_open(event: str, args: tuple[Any, ...]) -> None:
    if not _watches or event not in ("open", "os.rename") or isinstance(args[0], int):
        return
    is_renamed = event == "os.rename"
    path = os.path.abspath(os.fsdecode(args[1] if is_renamed else args[0]))
    is_system = path.startswith(("/proc/", "/sys/", "/etc/"))
    is_code = path.endswith((".py", ".pyc"))
    if is_system or is_clutter(path) or is_code or _is_library_at_work():
        return
    if is_renamed or args[2] & (os.O_WRONLY | os.O_CREAT):
        _watches[-1].written.add(path)
    else:
        _watches[-1].read.setdefault(path, "")


def _is_library_at_work() -> bool:
    """Return whether an import or JAX opens a file, without the user's code asking."""
    frame = sys._getframe(2)
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in ("importlib", "jax") or frame.f_globals is globals():
            return True
        if package == "bagua_jax" or _is_own_source(frame.f_code.co_filename):
            return False
        frame = frame.f_back
    return False


_is_own_source = functools.cache(is_own_file)
