"""Tell the user's own files from those of Python, of libraries and of this package."""

import functools
import linecache
import os
import sys
import sysconfig
import traceback
from types import TracebackType


@functools.cache
def _installed_folders() -> tuple[str, ...]:
    paths = sysconfig.get_paths()
    folders = [paths["stdlib"], paths["scripts"]]
    folders += [os.path.dirname(os.path.dirname(os.path.dirname(__file__)))]
    folders += [p for p in sys.path if p.endswith(("site-packages", "dist-packages"))]
    return tuple(os.path.join(os.path.realpath(folder), "") for folder in folders)


def is_own_file(path: str) -> bool:
    """Return whether a file exists outside of installed packages and of bagua_jax.

    >>> is_own_file(os.__file__), is_own_file(__file__), is_own_file("<string>")
    (False, False, False)
    """
    return os.path.isfile(path) and not is_installed(path)


def is_installed(path: str) -> bool:
    """Return whether a path is in an installed package or in bagua_jax."""
    return os.path.realpath(path).startswith(_installed_folders())


def last_own_frame(error: BaseException) -> traceback.FrameSummary | None:
    """Return the innermost line of the user's own code in an exception's traceback."""
    frames = reversed(traceback.extract_tb(error.__traceback__))
    return next((frame for frame in frames if _is_own_code(frame.filename)), None)


def own_frames(entry: TracebackType | None) -> TracebackType | None:
    """Return a traceback with only the frames of the user's own code."""
    entries: list[TracebackType] = []
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    own = None
    for entry in reversed(entries):
        if _is_own_code(entry.tb_frame.f_code.co_filename):
            own = TracebackType(own, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return own


def end_at_cause(error: BaseException) -> None:
    """Let a traceback end in the user's frames of its cause, where a debugger opens."""
    cause = error
    while cause := cause.__cause__:
        if frames := own_frames(cause.__traceback__):
            error.__traceback__ = frames
            return


def _is_own_code(path: str) -> bool:
    """Return whether code is from the user's file, or from a cell, which has none."""
    is_cell = path in linecache.cache and not is_installed(path)
    return is_own_file(path) or (is_cell and not path.startswith("<frozen"))
