"""Simulate a power cut after every file operation of a piece of code.

    with PowerCuts(folder) as disk:
        for step in range(3):
            save(folder / "run", step)
            disk.promise(step)  # From now on, this step must survive.
    for cut in disk.cuts(tmp_path / "after"):
        if cut.promised is not None:
            assert load(cut.path / "run") >= cut.promised, cut

The code works on real files, in any threads of this process. The simulation assumes
only what POSIX promises: a file's data are on the disk after an `fsync` of the file,
and a name after an `fsync` of its folder. What is in the folder at the start is on the
disk. Each point gives one image of the disk for each entry of `FATES`.
"""

import contextlib
import os
import shutil
import stat
import threading
from pathlib import Path
from typing import NamedTuple
from unittest import mock

# What reached the disk without a sync: (which changes of names, which share of data).
FATES = {
    "nothing": ("none", 0.0),
    "deletions only": ("deletions", 0.0),
    "names without data": ("all", 0.0),
    "names and half of the data": ("all", 0.5),
    "everything": ("all", 1.0),
}
_DELETING = "unlink", "remove", "rmdir"
_RENAMING = "rename", "replace"
_SYNCING = "fsync", "fdatasync"


class Cut(NamedTuple):
    path: Path  # a folder with what the disk holds after the cut
    promised: object  # the last value given to `promise` before the cut, or None
    after: str  # the last operation
    kept: str  # a key of FATES


class _Inode:
    """A file, which holds bytes, or a folder, which holds inodes by name."""

    def __init__(self, empty):
        self.now = self.synced = empty
        self.deleted = set()  # names that were deleted since the last sync

    def image(self, names, share):
        if isinstance(self.now, bytes):
            if share == 0 or self.now == self.synced:
                return self.synced
            old = len(self.synced) if self.now.startswith(self.synced) else 0
            return self.now[: old + int(share * (len(self.now) - old))]
        entries = self.now if names == "all" else self.synced
        gone = self.deleted if names == "deletions" else ()
        return tuple(
            (name, entries[name].image(names, share))
            for name in sorted(entries)
            if name not in gone
        )


class PowerCuts(contextlib.ExitStack):
    """Records what a power cut could leave of an existing folder."""

    def __init__(self, folder):
        super().__init__()
        self._folder, self._lock = os.fspath(folder), threading.RLock()
        self._inodes, self._images, self._promised = {}, {}, None

    def __enter__(self):
        self._scan(self._folder)
        for inode in self._inodes.values():
            inode.synced = inode.now
        for name in (*_DELETING, *_RENAMING, *_SYNCING, "link", "mkdir"):
            if hasattr(os, name):
                self.enter_context(mock.patch.object(os, name, self._watched(name)))
        self.callback(self._record, "the end")
        return self

    def promise(self, value):
        """Attach a value to this point and to all later ones."""
        with self._lock:
            self._promised = value
            self._record(f"the promise of {value!r:.60}")

    def cuts(self, folder):
        """Write each different image to `folder` in turn, and yield its `Cut`.

        An image that occurs at several points comes with the last of their promises.
        """
        for image, about in self._images.items():
            shutil.rmtree(folder, ignore_errors=True)
            _write(Path(folder), image)
            yield Cut(Path(folder), *about)

    def _watched(self, name):
        real = getattr(os, name)

        def watched(*args, **options):
            with self._lock:
                if name in _SYNCING:
                    self._scan(self._folder)
                    if inode := self._inodes.get(_identity(os.fstat(args[0]))):
                        inode.synced, inode.deleted = inode.now, set()
                elif name in _DELETING:
                    with self._losing(args[0], options.get("dir_fd"), is_deleted=True):
                        real(*args, **options)
                elif name in _RENAMING:
                    with self._losing(args[1], options.get("dst_dir_fd")):
                        real(*args, **options)
                else:
                    real(*args, **options)
                self._record(f"{name}{args}")

        return watched

    @contextlib.contextmanager
    def _losing(self, path, dir_fd, is_deleted=False):
        """Note that a name loses its inode, whose number a new file may then get."""
        parent, name = os.path.split(os.path.normpath(path))
        try:
            old = os.lstat(path, dir_fd=dir_fd)
            folder = self._inodes.get(_identity(os.stat(parent or ".", dir_fd=dir_fd)))
        except OSError:
            old = folder = None
        yield
        if old and (stat.S_ISDIR(old.st_mode) or old.st_nlink == 1):
            self._inodes.pop(_identity(old), None)
        if folder and is_deleted:
            folder.deleted.add(name)

    def _record(self, after):
        with self._lock:
            root = self._scan(self._folder)
            for kept, fate in FATES.items():
                self._images[root.image(*fate)] = self._promised, after, kept

    def _scan(self, path):
        found = os.stat(path)
        if stat.S_ISDIR(found.st_mode):
            now = {name: self._scan(f"{path}/{name}") for name in os.listdir(path)}
        else:
            now = Path(path).read_bytes()
        inode = self._inodes.setdefault(_identity(found), _Inode(type(now)()))
        if inode.now != now:  # Images share unchanged bytes.
            inode.now = now
        return inode


def _identity(found):
    return found.st_dev, found.st_ino


def _write(path, image):
    if isinstance(image, bytes):
        path.write_bytes(image)
        return
    path.mkdir(parents=True)
    for name, inside in image:
        _write(path / name, inside)
