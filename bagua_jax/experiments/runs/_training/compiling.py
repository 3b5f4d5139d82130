"""Compile each program once in a process."""

import hashlib
from collections.abc import Iterable
from typing import Any

import jax

_compiled_cache: dict[str, jax.stages.Compiled] = {}
_MAX_COMPILED = 16


def compile_once(
    lowered: jax.stages.Lowered, devices: Iterable[Any] = (), **options: Any
) -> jax.stages.Compiled:
    """Compile a program, or reuse one that this process has compiled before.

    Runs that differ only in their seed have the same program.

    Args:
        lowered: the program.
        devices: the devices on which the program runs, in order. They are part of the
            cache key, because the program text does not include them.
        **options: options of the compiler.
    """
    facts = (lowered.as_text(), str(lowered.in_tree), str(lowered.out_tree))
    facts += (*map(str, devices), str(options))
    key = hashlib.sha256("".join(facts).encode()).hexdigest()
    if key not in _compiled_cache:
        while len(_compiled_cache) >= _MAX_COMPILED:
            del _compiled_cache[next(iter(_compiled_cache))]
        _compiled_cache[key] = lowered.compile(options or None)
    return _compiled_cache[key]


def forget_compiled() -> None:
    """Clear the cache of :func:`compile_once`, whose programs keep a backend alive."""
    _compiled_cache.clear()
