"""Caches that last for one command, because code may be edited before the next one."""

_caches: list[dict] = []


def new() -> dict:
    """Return an empty dict that :func:`clear` empties."""
    _caches.append({})
    return _caches[-1]


def clear() -> None:
    """Forget what earlier commands have learned about tasks and algorithms."""
    for cache in _caches:
        cache.clear()
