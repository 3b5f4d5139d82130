"""Warnings that point to the caller's line outside of this package."""

import sys
import warnings

__all__ = ["Once", "warn"]

_LIBRARIES = ("bagua_jax", "jax", "optax", "flax", "equinox", "importlib", "contextlib")


def warn(message: str, category: type[Warning] = UserWarning) -> None:
    """Warn as :func:`warnings.warn` does, at the nearest caller in user code.

    Args:
        message: the problem and the fix.
        category: class of the warning.
    """
    level, frame = 2, sys._getframe(1)
    while frame.f_back and (name := frame.f_globals.get("__name__", "")):
        if name.partition(".")[0] not in _LIBRARIES:
            break
        # warnings.warn does not count frames of the import system.
        level += not name.startswith("importlib._bootstrap")
        frame = frame.f_back
    warnings.warn(message, category, level)


class Once:
    """Warnings that are given once, however often a step is traced.

    A warning that a filter ignores does not count, because many steps are first traced
    in silence.

    Example:
        >>> once = Once()
        >>> for action in "ignore", "always", "always":
        ...     with warnings.catch_warnings(record=True, action=action) as said:
        ...         once.warn("It is slow.")
        ...     print(len(said))
        0
        1
        0
    """

    def __init__(self) -> None:
        self._given: set[str] = set()

    def warn(self, message: str, about: str = "") -> None:
        """Warn as :func:`warn` does. Messages ``about`` one thing count as one."""
        if (about or message) in self._given:
            return
        with warnings.catch_warnings(record=True) as said:
            warn(message)
        for x in said:
            self._given.add(about or message)
            warnings.showwarning(x.message, x.category, x.filename, x.lineno)
