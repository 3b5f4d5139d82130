"""The files that a script has read before it starts a command, such as its settings."""

import os
import sys
from pathlib import Path
from typing import Any

from bagua_jax._internal.system.own_code import is_own_file

_MAX_FILES = 10_000
_is_only_read: dict[str, bool] = {}
commands: list[Any] = []
"""The running commands, the innermost last. Their files are not the script's."""


def note(event: str, args: tuple[Any, ...]) -> None:
    """Record an event of ``sys.addaudithook``."""
    if event == "open" and not commands and not isinstance(args[0], int):
        path = os.fsdecode(args[0])
        if len(_is_only_read) < _MAX_FILES and not path.endswith((".py", ".pyc")):
            writes = args[2] & (os.O_WRONLY | os.O_CREAT)
            _is_only_read[path] = _is_only_read.get(path, True) and not writes


def changed_since(seconds: float, *, outside: str) -> bool:
    """Return whether one in the project's folders is newer than a time since 1970."""
    tops = {Path.cwd(), Path(sys.path[0]).absolute()} - {Path("/")}
    paths = [Path(x).absolute() for x, is_read in [*_is_only_read.items()] if is_read]
    return any(
        max(path.stat().st_mtime, path.stat().st_ctime) > seconds
        for path in paths
        if tops.intersection(path.parents) and is_own_file(str(path))
        if Path(outside).absolute() not in path.parents
    )
