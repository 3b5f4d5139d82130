"""Remember the user's files that each task of this process has read."""

import contextlib
import os
import weakref
from collections.abc import Iterator
from typing import Any

from bagua_jax.experiments.config import _digests
from bagua_jax.experiments.config._digests import Digests
from bagua_jax.experiments.tasks.base import Task

_by_name: dict[tuple[str, str], Digests] = {}
_by_function: "weakref.WeakKeyDictionary[Any, dict[Any, Digests]]"
_by_function = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def loading(name: str) -> Iterator[None]:
    """Watch the import of a task's module, or the call of its function."""
    with _digests.of_files_read() as found:
        yield
    if found:  # if nothing is read again, what was read earlier is still in use
        _by_name[os.getcwd(), name] = found


@contextlib.contextmanager
def making_data(task: Task, seed: int, workers: int) -> Iterator[None]:
    """Watch a call of ``task.data``."""
    with _digests.of_files_read() as found:
        yield
    with contextlib.suppress(TypeError):  # a function without weak references
        calls = _by_function.setdefault(task.data, {})
        calls[seed, workers] = found or next(reversed(calls.values()), {})


def of(name: str, task: Task, seed: int, workers: int) -> Digests | None:
    """Return the files that a task read; ``None`` if it has not made these data."""
    found = {}
    for key in (f"import {name.partition('(')[0].partition(':')[0]}", name):
        found |= _by_name.get((os.getcwd(), key), {})
    try:
        return found | _by_function[task.data][seed, workers]
    except KeyError:
        return None
    except TypeError:
        return found
