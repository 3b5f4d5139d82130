"""Stores: named blobs that programs share, some of which are written only once.

A store has four functions, and islands communicate only through them:

========================================  ==============================================
``put(name, data, once=False) -> bool``   write a blob; ``once`` forbids overwriting
``get(name) -> bytes | None``             read a blob
``names(place, known, wait_s) -> list``   list a place; wait until the list changes
``drop(name)``                            delete a blob
========================================  ==============================================

:class:`Folder` is a directory that all programs see. :class:`~bagua_jax.asynchrony.hub.
Remote` is a folder on another host, served by a hub. :class:`~bagua_jax.asynchrony.S3`
is a bucket of an object store.

:func:`news` and :func:`drop_all` combine these calls. A store can save round trips by
having methods with the same names; a hub's store does. Heartbeats are read with
``get_all(names) -> list`` if a store has that method.
"""

import contextlib
import errno
import logging
import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from bagua_jax._internal.system import durable, local_folders, nfs, redaction
from bagua_jax._internal.system.busy_files import when_free

__all__ = [
    "Folder",
    "News",
    "Store",
    "Unreachable",
    "Write",
    "checked",
    "drop_all",
    "explained",
    "news",
    "patiently",
    "put_if_allowed",
    "until_changed",
]

_log = logging.getLogger(__name__)

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*(/[A-Za-z0-9][A-Za-z0-9_.-]*)*")
_PAUSES_S = 0.0003, 0.05  # shortest and longest pause when polling a folder
_RETRY_S = 0.2  # delay before a retry, if the store did not answer
_ABANDONED_S = 3600.0  # age after which an unfinished file counts as abandoned
# Temporary errors: a full disk, or a network file system that is unavailable.
_TEMPORARY_ERRORS = {
    errno.ENOSPC,
    errno.EDQUOT,
    errno.EIO,
    errno.ESTALE,
    errno.ETIMEDOUT,
    errno.EHOSTDOWN,
    errno.EHOSTUNREACH,
}


class Unreachable(OSError):
    """The store does not answer or cannot write; a later retry may succeed."""


def patiently[Found](act: Callable[[], Found], stopped: threading.Event) -> Found:
    """Call a function that uses a store, and retry until the store answers.

    Args:
        act: the function. It must be safe to call again after a partial failure.
        stopped: ends the retries when it is set.

    Raises:
        Unreachable: the last error of ``act``, once ``stopped`` is set.
    """
    fails_since = None
    while True:
        try:
            found = act()
        except Unreachable as error:
            if fails_since is None:
                fails_since = time.monotonic()
                reason = redaction.hide(str(error))
                _log.warning("the store does not answer; retrying: %s", reason)
            if stopped.wait(_RETRY_S):
                raise
        else:
            if fails_since is not None:
                away_s = time.monotonic() - fails_since
                _log.warning("the store answers again, after %.1f s", away_s)
            return found


class Store(Protocol):
    """Named blobs.

    A name is words joined by ``/``. All words but the last are the blob's *place*,
    which is like a directory.
    """

    def put(self, name: str, data: bytes, once: bool = False) -> bool:
        """Write a blob atomically. It should survive a power cut once this returns.

        Args:
            name: the blob's name.
            data: its bytes.
            once: do not overwrite an existing blob. If several programs write the same
                name at the same time, exactly one succeeds.

        Returns:
            Whether the store holds these data under that name. This is also true if the
            same call succeeded earlier and its reply was lost.

        Raises:
            Unreachable: if the store gives no answer; the blob may have been written.
        """
        ...

    def get(self, name: str) -> bytes | None:
        """Read a blob; ``None`` if there is none."""
        ...

    def names(
        self, place: str, known: Sequence[str] | None = None, wait_s: float = 0.0
    ) -> list[str]:
        """Return the sorted names of the blobs in a directory, without the directory.

        Args:
            place: the directory, such as ``"0"`` for ``"0/round.7"``; empty for names
                without a ``/``.
            known: an earlier result of this method.
            wait_s: seconds to wait, at most, until the list differs from ``known``.
        """
        ...

    def drop(self, name: str) -> None:
        """Delete a blob, if it is there."""
        ...


class Write(NamedTuple):
    """A blob that :func:`news` writes. Names are relative to its ``place`` argument.

    Attributes:
        name: the blob's name.
        data: its bytes.
        once: do not overwrite an existing blob.
        needs: write only if a blob of this name exists.
        unless: write only if no blob of this name exists.
    """

    name: str
    data: bytes
    once: bool = False
    needs: str = ""
    unless: str = ""

    def is_allowed(self, exists: Callable[[str], bool]) -> bool:
        """Return whether the conditions ``needs`` and ``unless`` hold.

        The check is not atomic: another program may change the store before the write.
        """
        is_missing = self.needs and not exists(self.needs)
        return not (is_missing or (self.unless and exists(self.unless)))


class News(NamedTuple):
    """The result of :func:`news`.

    Attributes:
        names: the blob names in the directory, as :meth:`Store.names` returns them.
        blobs: the data of some new blobs, by name. Read the others with ``get``.
        is_written: the result of the write, as :meth:`Store.put` returns it.
    """

    names: list[str]
    blobs: dict[str, bytes]
    is_written: bool = False


def news(
    store: Store,
    place: str,
    known: Sequence[str],
    wait_s: float = 0.0,
    write: Write | None = None,
) -> News:
    """Write a blob if one is given, then list the blobs in the directory ``place``.

    Args:
        store: any store. A hub replies in one round trip, and adds small new blobs.
        place: the directory, such as ``"0"`` for ``"0/round.7"``.
        known: the names that an earlier call returned for this directory.
        wait_s: the longest wait for the list to differ from ``known`` by more than the
            written blob, in seconds.
        write: the blob, and the conditions under which it is written.

    Raises:
        Unreachable: if the store does not answer; the blob may have been written.

    Example:
        >>> import tempfile
        >>> news(Folder(tempfile.mkdtemp()), "rounds", [], write=Write("7", b"mine"))
        News(names=['7'], blobs={}, is_written=True)
    """
    if at_once := getattr(store, "news", None):
        return at_once(place, known, wait_s, write)
    is_written = write is not None and put_if_allowed(store, place, write)
    known = sorted({*known, write.name}) if write and is_written else known
    return News(store.names(place, known, wait_s), {}, is_written)


def put_if_allowed(store: Store, place: str, write: Write) -> bool:
    """Write a blob if its conditions allow it; return whether it was written."""
    names = store.names(place) if write.needs or write.unless else []
    return write.is_allowed(names.__contains__) and store.put(
        f"{place}/{write.name}", write.data, write.once
    )


def drop_all(store: Store, names: Sequence[str]) -> None:
    """Delete blobs in the given order."""
    if at_once := getattr(store, "drop_all", None):
        return at_once(names)
    for name in names:
        store.drop(name)


class Folder:
    """A store in a directory that all programs see.

    The programs run on one host, or on several that mount the same file system. The
    file system needs hard links, which a mounted bucket does not have.

    A blob's data are on the disk before it has its name, and the name is on the disk
    when :meth:`put` returns. That takes two calls of ``fsync`` per blob.

    Args:
        path: the directory.
        prepare: create the directory if it is missing, and delete unfinished files of
            killed programs. Pass ``False`` if you only read.

    Example:
        >>> import tempfile
        >>> store = Folder(tempfile.mkdtemp())
        >>> store.put("rounds/7", b"mine", once=True)
        True
        >>> store.put("rounds/7", b"yours", once=True)
        False
        >>> store.get("rounds/7"), store.names("rounds")
        (b'mine', ['7'])
    """

    def __init__(self, path: str | os.PathLike[str], *, prepare: bool = True):
        local_folders.require_local(path, "Folder: path")
        self.path = Path(path)
        if not prepare:
            return
        durable.make_folders(self.path)
        for part in self.path.rglob(".*.part"):  # left by a program that was killed
            with contextlib.suppress(OSError):
                if part.stat().st_mtime < time.time() - _ABANDONED_S:
                    part.unlink()

    def put(self, name: str, data: bytes, once: bool = False) -> bool:
        """Write a blob; see :class:`Store`."""
        if once and (found := self.get(name)) is not None:
            return found == data
        with explained():
            part, target = self._unfinished(), self._file(name)
            try:
                with _with_parent_folder(part, lambda: open(part, "wb")) as file:
                    file.write(data)
                return _with_parent_folder(
                    target, lambda: self._rename(part, target, once)
                )
            finally:
                _remove(part)

    def unfinished(self) -> Path:
        """Return the path of a new, hidden temporary file to pass to :meth:`finish`."""
        durable.make_folders(self.path)
        return Path(self._unfinished())

    def finish(self, part: Path, name: str, once: bool) -> bool:
        """Give a file its final name, atomically."""
        target = self._file(name)
        return _with_parent_folder(
            target, lambda: self._rename(str(part), target, once)
        )

    def _rename(self, part: str, target: str, once: bool) -> bool:
        if not once:
            durable.replace(part, target)
            return True
        try:
            durable.link(part, target)
        except FileExistsError:
            nfs.refresh(target)
            return when_free(_have_same_bytes, part, target)
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS):
                raise
            raise OSError(
                f"{self.path} has no hard links, which a shared folder needs to decide "
                "which program wrote a file first. Use a folder on a local disk, and "
                "serve it to other hosts with `bagua-jax hub`."
            ) from error
        return True

    def get(self, name: str) -> bytes | None:
        """Read a blob; see :class:`Store`."""
        with explained():
            try:
                return when_free(nfs.look_twice, _read, self._file(name))
            except FileNotFoundError:
                return None

    def names(
        self, place: str, known: Sequence[str] | None = None, wait_s: float = 0.0
    ) -> list[str]:
        """List the blobs in the directory ``place``; see :class:`Store`."""
        return until_changed(lambda: self._list(place), known, wait_s, _PAUSES_S)

    def _list(self, place: str) -> list[str]:
        folder = self._file(place) if place else str(self.path)
        with explained():
            try:
                with nfs.look_twice(os.scandir, folder) as entries:
                    names = [entry.name for entry in entries if not entry.is_dir()]
                return sorted([name for name in names if name[0] != "."])
            except FileNotFoundError:
                return []

    def drop(self, name: str) -> None:
        """Delete a blob; see :class:`Store`."""
        with explained(), contextlib.suppress(FileNotFoundError):
            when_free(nfs.look_twice, os.unlink, self._file(name))

    def path_of(self, name: str) -> Path:
        """Return the file of a blob, if the name is a valid one."""
        return Path(self._file(name))

    # Paths are strings here, because pathlib takes longer than the system calls.

    def _file(self, name: str) -> str:
        return f"{self.path}/{checked(name)}"

    def _unfinished(self) -> str:
        return f"{self.path}/.{secrets.token_hex(8)}.part"


def checked(name: str) -> str:
    """Return a blob's name, or raise if it could point outside the store."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"Store: a name must be words of letters, digits and _.- joined by /, "
            f"got {name!r:.100}."
        )
    return name


def until_changed(
    look: Callable[[], list[str]],
    known: Sequence[str] | None,
    wait_s: float,
    pauses_s: tuple[float, float],
) -> list[str]:
    """Poll a store that cannot announce changes, as :meth:`Store.names` describes.

    Pauses grow from the first of ``pauses_s`` to the second, so that a short wait ends
    promptly and a long one costs little.
    """
    begun, (shortest, longest) = time.monotonic(), pauses_s
    while True:
        found = look()
        waited = time.monotonic() - begun
        if known is None or found != list(known) or waited >= wait_s:
            return found
        time.sleep(min(max(waited / 50, shortest), longest, wait_s - waited))


@contextlib.contextmanager
def explained() -> Iterator[None]:
    """Turn temporary errors into ``Unreachable``; raise others unchanged."""
    try:
        yield
    except OSError as error:
        if error.errno in _TEMPORARY_ERRORS:
            raise Unreachable(*error.args) from error
        raise


def _with_parent_folder[Found](file: str, make: Callable[[], Found]) -> Found:
    """Call a function that makes a file; create its folder if that is missing."""
    try:
        return make()
    except FileNotFoundError:
        durable.make_folders(os.path.dirname(file))
        return make()


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.readall()


def _remove(file: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        when_free(os.unlink, file)


def _have_same_bytes(one: str, other: str) -> bool:
    """Compare two files; return ``False`` if one was deleted meanwhile."""
    try:
        if os.path.getsize(one) != os.path.getsize(other):
            return False
        with open(one, "rb") as a, open(other, "rb") as b:
            while data := a.read(1 << 20):
                if data != b.read(1 << 20):
                    return False
        return True
    except FileNotFoundError:
        return False
