"""Tell whether a transform can be traced once more without anybody noticing.

A user's function may note a value in a dict, count its calls or print. In doubt it
counts as impure, which can cost a warning, but never changes a program.
"""

import contextlib
import dis
import functools
from collections.abc import Iterator
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import jax
import numpy as np

_LIBRARIES = ("bagua_jax", "jax", "jaxlib", "math", "optax")
_VALUES = (type(None), int, float, str, np.ndarray, np.generic, np.dtype, jax.Array)
_BUILTINS = {"abs", "float", "int", "isinstance", "len", "max", "min", "range", "zip"}
_UNKNOWN = object()


def is_pure(thing: Any) -> bool:
    """Return whether no code of a user that ``thing`` holds can change an object.

    Example:
        >>> import optax
        >>> log = []
        >>> [is_pure(optax.stateless(f)) for f in (lambda u, p: u / 2, log.insert)]
        [True, False]
    """
    # The flag says that a user's code can reach the object, and so could change it.
    pending, seen = [(thing, True)], {}
    while pending:
        x, is_exposed = pending.pop()
        if isinstance(x, _VALUES) or (id(x), is_exposed) in seen:
            continue
        seen[id(x), is_exposed] = x
        if isinstance(x, FunctionType):
            is_exposed = not _is_library(x.__globals__.get("__name__"))
            held = list(_closure(x))
            if is_exposed:
                held += [x.__defaults__, *(x.__kwdefaults__ or {}).values()]
                held += [*vars(x).values(), *_used(x.__code__, x)]
        elif isinstance(x, functools.partial):
            held, is_exposed = [x.func, *x.args, *x.keywords.values()], True
        elif isinstance(x, MethodType):
            held, is_exposed = [x.__func__, x.__self__], True
        elif isinstance(x, tuple) or (isinstance(x, dict | list) and not is_exposed):
            held = x.values() if isinstance(x, dict) else x
        elif isinstance(x, ModuleType | type):
            home = x.__module__ if isinstance(x, type) else x.__name__
            held = [] if _is_library(home) else [_UNKNOWN]
        elif _is_library(type(x).__module__):
            held = filter(callable, getattr(x, "__dict__", {}).values())
        else:
            return False
        pending += [(each, is_exposed) for each in held]
    return True


def _is_library(module: str | None) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES


def _closure(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # a variable that was never set
            yield cell.cell_contents


def _used(code: CodeType, function: FunctionType) -> Iterator[Any]:
    """Yield the globals that code reads, and an unknown object for each side effect."""
    for step in dis.get_instructions(code):
        name, value = step.opname, step.argval
        if isinstance(value, CodeType):
            yield from _used(value, function)
        elif name == "LOAD_GLOBAL":
            default = None if value in _BUILTINS else _UNKNOWN
            yield function.__globals__.get(value, default)
        elif name in ("IMPORT_NAME", "STORE_ATTR", "STORE_GLOBAL", "STORE_SUBSCR"):
            yield _UNKNOWN
        elif name == "STORE_DEREF" and value in code.co_freevars:
            yield _UNKNOWN
