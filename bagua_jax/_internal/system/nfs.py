"""See the files that another host has just created, moved or deleted.

For up to a minute, a client of NFS remembers the file behind a name, and also that a
name is missing (``lookupcache`` in nfs(5)). Opening a folder makes it ask the server
whether the names in that folder have changed.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path


def refresh(path: str | os.PathLike[str]) -> None:
    """Forget outdated names on the way to a path, and in it if it is a folder."""
    whole = Path(path).absolute()
    for folder in (*reversed(whole.parents), whole):
        with contextlib.suppress(OSError):
            os.scandir(folder).close()


def look_twice[Result](act: Callable[[str], Result], path: str) -> Result:
    """Return ``act(path)``; if the path seems missing, refresh it and try again."""
    try:
        return act(path)
    except FileNotFoundError:
        refresh(path)
    return act(path)
