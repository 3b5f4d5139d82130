"""Remember the user's files that each task of this process has opened."""

import contextlib
import os
import time
import weakref
from collections.abc import Iterator
from typing import Any

from bagua_jax.experiments._digests import code
from bagua_jax.experiments._digests import files as _digests
from bagua_jax.experiments._digests.files import Files
from bagua_jax.experiments.tasks.base import Task

_by_name: dict[tuple[str, str], Files] = {}
_by_function: "weakref.WeakKeyDictionary[Any, dict[tuple[int, int], Files]]"
_by_function = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def loading(name: str) -> Iterator[None]:
    """Watch the import of a task's module, or the call of its function."""
    key = os.getcwd(), name
    with _digests.watching() as files:
        yield
    if code.was_loaded_earlier(name.removeprefix("import ")):
        files.since = 0  # nobody has watched this import
    # If nothing is read again, what was read earlier is still in use.
    if files.read or key not in _by_name:
        _by_name[key] = files


@contextlib.contextmanager
def making_data(task: Task, seed: int, workers: int) -> Iterator[None]:
    """Watch a call of ``task.data``."""
    with _digests.watching() as files:
        yield
    with contextlib.suppress(TypeError):  # a function without weak references
        calls = _by_function.setdefault(task.data, {})
        earlier = calls.get((seed, workers)) or next(reversed(calls.values()), files)
        # A call that reads the cache of an earlier one depends on that one's files.
        is_cached = not files.read or earlier.written & files.read.keys()
        calls[seed, workers] = earlier | files if is_cached else files


def of(name: str, task: Task, seed: int, workers: int) -> Files | None:
    """Return the files that a task opened; ``None`` if it has not made these data."""
    files = Files({}, set(), time.time())
    for key in (f"import {name.partition('(')[0].partition(':')[0]}", name):
        files |= _by_name.get((os.getcwd(), key), files)
    try:
        return files | _by_function[task.data][seed, workers]
    except KeyError:
        return None
    except TypeError:
        return files
