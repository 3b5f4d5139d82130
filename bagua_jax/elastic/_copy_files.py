"""The in-memory folder of state copies: name its files, and find complete copies."""

import os
import re
import shutil
import socket
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

FOLDER = "BAGUA_JAX_COPIES"
"""Environment variable: where copies are kept, if not in ``/dev/shm``."""
_FILE_NAME = re.compile(r"(\d+)\.(\d+)\.(\d+)-of-(\d+)")


class Mark(NamedTuple):
    """The point at which a copy was made; later marks compare as greater.

    Attributes:
        world: the number of the world (one set of members) that made the copy.
        step: steps taken.
    """

    world: int
    step: int


class File(NamedTuple):
    """One process's part of a copy."""

    path: Path
    mark: Mark
    rank: int
    count: int


def name_of(mark: Mark, rank: int, count: int) -> str:
    """Return the name of the file that one rank writes for a copy."""
    return f"{mark.world}.{mark.step}.{rank}-of-{count}"


def files(folder: Path) -> list[File]:
    """List the files of all copies."""
    return _parse_file_names(folder, os.listdir(folder))


def _parse_file_names(folder: Path, names: Iterable[str]) -> list[File]:
    found = []
    for name in names:
        if match := _FILE_NAME.fullmatch(name):
            world, step, rank, count = map(int, match.groups())
            found.append(File(folder / name, Mark(world, step), rank, count))
    return found


def newest(folder: Path) -> Mark | None:
    """Find the newest copy of which every process has written its file.

    Args:
        folder: holds the copies of all processes.
    """
    return newest_of(os.listdir(folder))


def newest_of(names: Iterable[str]) -> Mark | None:
    """Do the same as :func:`newest` with the names of the files of all hosts."""
    ranks: dict[tuple[Mark, int], set[int]] = {}
    for file in _parse_file_names(Path(), names):
        ranks.setdefault((file.mark, file.count), set()).add(file.rank)
    complete = (mark for (mark, count), found in ranks.items() if len(found) == count)
    return max(complete, default=None)


def make_folder() -> Path:
    """Make a folder for state copies in shared memory, or else in the temp directory.

    Folders left behind by dead processes are removed.
    """
    memory = Path("/dev/shm")
    default = memory if os.access(memory, os.W_OK) else tempfile.gettempdir()
    root = Path(os.environ.get(FOLDER, default))
    # Add the PID namespace to folder names, because containers may share this memory
    # without seeing each other's processes.
    namespace = Path("/proc/self/ns/pid")
    suffix = f"-{namespace.stat().st_ino if namespace.exists() else 0}"
    if root != memory:  # other hosts may see it too, and number their namespaces alike
        suffix += f"-{socket.gethostname()}"
    for folder in root.glob(f"bagua_jax-*-*{suffix}"):
        pid = folder.name.split("-")[1]
        if pid.isdecimal() and not _is_process_alive(int(pid)):
            shutil.rmtree(folder, ignore_errors=True)
    return Path(tempfile.mkdtemp(suffix, f"bagua_jax-{os.getpid()}-", root.absolute()))


def _is_process_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # the process belongs to another user
        return True
    return True
