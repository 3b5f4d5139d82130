"""Caches that last for one command, because code may be edited before the next one."""

import contextlib
from collections.abc import Iterator

from bagua_jax._internal.system import opened

_command: dict[str, object] = {}
_caches: list[dict] = [_command]


def new() -> dict:
    """Return an empty dict that :func:`clear` empties."""
    _caches.append({})
    return _caches[-1]


def command() -> object:
    """Return an object that stands for the present command, until :func:`clear`."""
    return _command.setdefault("token", object())


@contextlib.contextmanager
def for_a_command() -> Iterator[None]:
    """Empty the caches before a command, and after it, because they hold its data."""
    # A task or a tracker may start another command.
    outer = [(x, x.copy()) for x in _caches] if is_in_a_command() else []
    clear()
    opened.commands.append(command())
    try:
        yield
    finally:
        opened.commands.pop()
        clear()
        for cache, entries in outer:
            cache.update(entries)


def is_in_a_command() -> bool:
    """Return whether the caches will be emptied before code can be edited."""
    return bool(opened.commands)


def clear() -> None:
    """Forget what earlier commands have learned about tasks and algorithms."""
    for cache in _caches:
        cache.clear()
