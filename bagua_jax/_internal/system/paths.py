"""Paths that may be on several drives of Windows, between which none is relative."""

import os
from collections.abc import Iterable


def relative(path: str, start: str = os.curdir) -> str:
    """Return the path from ``start``; on another drive, the absolute path."""
    try:
        return os.path.relpath(path, start)
    except ValueError:
        return os.path.abspath(path)


def by_common_folder(paths: Iterable[str]) -> dict[str, list[str]]:
    """Group absolute paths by their drive, under the longest path that they share."""
    drives: dict[str, list[str]] = {}
    for path in paths:
        drives.setdefault(os.path.splitdrive(path)[0].lower(), []).append(path)
    return {os.path.commonpath(group): group for group in drives.values()}
