"""Caches that last for one command, because code may be edited before the next one."""

_command: dict[str, object] = {}
_caches: list[dict] = [_command]


def new() -> dict:
    """Return an empty dict that :func:`clear` empties."""
    _caches.append({})
    return _caches[-1]


def command() -> object:
    """Return an object that stands for the present command, until :func:`clear`."""
    return _command.setdefault("token", object())


def clear() -> None:
    """Forget what earlier commands have learned about tasks and algorithms."""
    for cache in _caches:
        cache.clear()
