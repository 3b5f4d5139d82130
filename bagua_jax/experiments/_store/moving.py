"""Move a run's folder while this process holds the lock in it."""

import contextlib
import sys
from pathlib import Path

from bagua_jax._internal.system import durable
from bagua_jax.experiments._store.integrity import CONFIG, SUMMARY

LOCK_FILE = ".lock"
_DESCRIPTIONS = ("sources.json", "environment.json", CONFIG)


def move(source: Path, target: Path) -> None:
    """Rename a file or folder.

    Windows cannot rename an open file or its folder, and neither can WSL on a drive of
    Windows. There, the contents move one by one, and the folder stays with its lock.
    """
    if not (source / LOCK_FILE).exists():
        durable.replace(source, target)
        return
    if sys.platform != "win32":
        with contextlib.suppress(PermissionError):
            durable.replace(source, target)
            return
    durable.make_folders(target)
    for path in sorted(source.iterdir(), key=_progress_first):
        if path.name != LOCK_FILE:
            durable.replace(path, target / path.name)
    durable.sync(source)


def _progress_first(path: Path) -> tuple[bool, bool, bool]:
    """Order the files so that a kill leaves no progress without its description."""
    return path.name != SUMMARY, path.is_file(), path.name in _DESCRIPTIONS
