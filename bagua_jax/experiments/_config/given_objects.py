"""The objects that ``experiments.run`` gets in the place of ``module:name``.

A config is stored and hashed, so it has a name for each object. The objects are passed
next to it: :func:`.names.find` returns them without any import, and each result of the
call keeps them. An object that no module holds, such as a lambda, has a name such as
``__objects__:lambda``. That prefix is a part of stored runs, and not a module.
"""

import collections
import contextlib
import contextvars
import re
import sys
from collections.abc import Iterator, Mapping
from typing import Any

NO_MODULE = "__objects__"

_in_use = contextvars.ContextVar[Mapping[str, object] | None]("objects", default=None)
# For runs that are read from their folders again, as by ``experiments.load``.
_last_nameless: dict[str, object] = {}


class Objects(collections.UserDict[str, object]):
    """The objects of one call, by their names in its config."""

    def add_nameless(self, thing: object, title: str) -> str:
        """Add an object that no module holds, and return its name.

        >>> objects = Objects()
        >>> [objects.add_nameless(x, "a b") for x in (min, max, min)]
        ['__objects__:a_b', '__objects__:a_b_2', '__objects__:a_b']
        """
        word = re.sub(r"\W+", "_", title)[:60].strip("_") or "object"
        name = f"{NO_MODULE}:{word}"
        number = 1
        while self.setdefault(name, thing) is not thing:
            number += 1
            name = f"{NO_MODULE}:{word}_{number}"
        _last_nameless[name] = thing
        return name

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the objects out of a pickled run, because a lambda cannot be in it."""
        return dict, ()


@contextlib.contextmanager
def using(objects: Mapping[str, object]) -> Iterator[None]:
    """Let names stand for these objects, whatever their modules hold."""
    token = _in_use.set(objects)
    try:
        yield
    finally:
        _in_use.reset(token)


def known() -> Mapping[str, object]:
    """Return the objects that need no import, by name."""
    return {**_last_nameless, **(_in_use.get() or {})}


def are_current(objects: Mapping[str, object]) -> bool:
    """Return whether their names stand for these objects, also without ``using``."""
    given = known()
    for name, thing in objects.items():
        module, _, attribute = name.partition(":")
        in_module = getattr(sys.modules.get(module), attribute, None)
        if given.get(name, in_module) is not thing:
            return False
    return True
