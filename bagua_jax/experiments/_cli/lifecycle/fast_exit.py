"""End a command's process without collecting its garbage, if that loses nothing.

Python ends by collecting several hundred thousand objects of JAX, which takes a second.
Frozen objects are skipped, but their finalizers then never run: a user's open log file
would lose its buffer. So this module freezes only if no finalizer has work to do.
"""

import gc
import io
import sys
import types


def skip_collection() -> None:
    """Freeze all objects unless one needs its finalizer; call it from ``atexit``."""
    objects = gc.get_objects()
    kinds = {kind for kind in {*map(type, objects)} if hasattr(kind, "__del__")}
    if not any(needs_finalizer(x) for x in objects if type(x) in kinds):
        gc.freeze()


def needs_finalizer(value: object) -> bool:
    """Return whether the ``__del__`` of an object may still save something.

    >>> needs_finalizer(io.BytesIO()), needs_finalizer(x for x in "ab")
    (False, False)
    """
    if isinstance(value, types.GeneratorType):  # it may be inside a `with`
        return value.gi_suspended
    if type(value) in (io.BytesIO, io.StringIO, io.BufferedReader, io.FileIO):
        return False  # they hold nothing that is yet to be written
    if isinstance(value, io.TextIOWrapper | io.BufferedWriter):
        flushed_by_python = sys.stdout, sys.stderr
        if any(
            value is x or value is getattr(x, "buffer", None) for x in flushed_by_python
        ):
            return False
        try:
            return value.writable() and not value.closed
        except ValueError:  # it is closed, or detached from its file
            return False
    return True
