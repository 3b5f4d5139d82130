"""The lengths of the tuples that public names are, return or hold.

Programs unpack tuples, so a longer one breaks them. The type annotations lead to the
tuples, also to those whose classes have no public name.
"""

import functools
import importlib
import inspect
import sys
import typing
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from compatibility import record

FILE = "tuples.txt"


def lengths(modules: Mapping[str, Iterable[str]]) -> dict[str, int]:
    """Return the length of each tuple by a path such as ``wire.audit().largest[]``.

    Args:
        modules: the public names of each module.
    """
    things = {
        f"{module}.{name}": getattr(importlib.import_module(module), name, None)
        for module, names in modules.items()
        for name in names
        if "." not in name
    }
    first: dict[int, str] = {}
    for path, thing in things.items():
        first.setdefault(id(thing), path)
    seen = frozenset(first)  # each of these has a path of its own
    return {
        path: length
        for start in first.values()
        for path, length in inside(start, things[start], seen)
    }


def inside(path: str, thing: Any, seen: frozenset[int]) -> Iterator[tuple[str, int]]:
    """Yield the tuples of a function or class of the package."""
    if not record.is_ours(thing):
        return
    if not inspect.isclass(thing):
        yield from of_type(f"{path}()", hints(thing).get("return"), seen)
        return
    if hasattr(thing, "_fields"):
        yield path, len(thing._fields)
    members = {k: v for c in thing.__mro__[::-1] for k, v in vars(c).items()}
    types = hints(thing)
    for name in sorted(x for x in {*members, *types} if not x.startswith("_")):
        member, kind = members.get(name), types.get(name)
        if isinstance(member, property | functools.cached_property):
            kind = hints(getattr(member, "fget", None) or member.func).get("return")
        elif inspect.isroutine(member):
            yield from inside(f"{path}.{name}", getattr(thing, name), seen)
        yield from of_type(f"{path}.{name}", kind, seen)


def of_type(path: str, kind: Any, seen: frozenset[int]) -> Iterator[tuple[str, int]]:
    """Yield the tuples of a value with this type."""
    parts = typing.get_args(kind)
    if typing.get_origin(kind) is tuple and ... not in parts:
        yield path, len(parts)
        for place, part in enumerate(parts):
            yield from of_type(f"{path}[{place}]", part, seen)
    elif parts:
        for part in parts:
            yield from of_type(path + "[]" * (type(None) not in parts), part, seen)
    elif inspect.isclass(kind) and id(kind) not in seen:
        yield from inside(path, kind, seen | {id(kind)})


def hints(thing: Any) -> dict[str, Any]:
    """Return the annotations, without those that only a type checker can resolve."""
    found, names = {}, vars(sys.modules[thing.__module__])
    for base in getattr(thing, "__bases__", ()):
        if hasattr(base, "_fields"):  # a subclass adds attributes to a named tuple
            found |= hints(base)
    for name, kind in getattr(thing, "__annotations__", {}).items():
        try:
            kind = getattr(kind, "__forward_arg__", kind)
            found[name] = eval(kind, dict(names)) if isinstance(kind, str) else kind
        except NameError:
            pass
    return found


def text(modules: Mapping[str, Iterable[str]]) -> str:
    """Return the content of ``FILE``: a line for each tuple."""
    return "".join(f"{path} {n}\n" for path, n in sorted(lengths(modules).items()))
