"""Compile each program once in a process.

The plain text of a lowered program does not identify it. The text lacks:

- the arguments that are not used, so ``f(a, b) = a`` reads like ``f(a, b) = b``;
- the named scopes, from which ``wire.count`` reads how often a branch runs;
- the code of callbacks;
- since jax 0.12, the values of constants above 1 KiB.

The first two are added to the key. A program with either of the last two is not reused.
"""

import hashlib
import re
from collections.abc import Hashable, Iterable
from typing import Any

import jax

_MAX_PROGRAMS = 32
_programs: dict[Hashable, jax.stages.Compiled] = {}  # the last used is last
_ARGUMENTS = re.compile(r"func\.func public @main\(.*")
# A name with a slash; the name of a file is followed by a line number instead.
_SCOPE = re.compile(r'= loc\("([^"/\n]*/[^"\n]*)"[()]')


def compile_once(
    lowered: jax.stages.Lowered, devices: Iterable[Any] = (), **options: Any
) -> jax.stages.Compiled:
    """Compile a program, or reuse an equal one that this process has compiled before.

    Runs that differ only in their seed have the same program.

    Args:
        lowered: the program.
        devices: the devices on which the program runs, in order. They are part of the
            cache key, because the program text does not include them.
        **options: options of the compiler.

    Example:
        >>> first, second = (jax.jit(lambda x: 2 * x).lower(1.0) for _ in range(2))
        >>> compile_once(first) is compile_once(second)
        True
    """
    text = lowered.as_text()
    if "callback" in text or "jax.const" in text:
        return lowered.compile(options or None)
    types = str(jax.tree.leaves(lowered.in_avals))
    key = _digest(lowered, text, devices), types, lowered.in_tree, lowered.out_tree
    return _cached(key, lowered, options)


def optimized_text(
    lowered: jax.stages.Lowered, devices: Iterable[Any] = (), **options: Any
) -> str | None:
    """Return the optimized HLO of a program that is never run.

    It has the arguments of :func:`compile_once`. The compiler sees neither callbacks
    nor large constants, so programs that differ only in those share a compilation.
    """
    key = _digest(lowered, lowered.as_text(), devices)
    return _cached(key, lowered, options).as_text()


def compile_alone(lowered: Any) -> Any:
    """Compile a program that is only read, even if no other process compiles it.

    On GPUs, XLA would divide the autotuning among all processes, and wait for them. Do
    not run the result, because each process may have chosen other kernels.
    """
    if not jax.distributed.is_initialized() or jax.default_backend() == "tpu":
        return lowered.compile()
    lowered = getattr(lowered, "lowered", lowered)  # the wrappers of Equinox and NNX
    return lowered.compile({"xla_gpu_shard_autotuning": False})


def forget_compiled() -> None:
    """Clear the cache of :func:`compile_once`, whose programs keep a backend alive."""
    _programs.clear()


def _digest(lowered: jax.stages.Lowered, text: str, devices: Iterable[Any]) -> bytes:
    named = lowered.as_text(debug_info=True)
    names = [*_ARGUMENTS.findall(named), *dict.fromkeys(_SCOPE.findall(named))]
    places = map(str, [*devices, jax.default_device.value])
    return hashlib.sha256("\n".join([text, *names, *places]).encode()).digest()


def _cached(
    program: Hashable, lowered: jax.stages.Lowered, options: dict[str, Any]
) -> jax.stages.Compiled:
    key = program, str(options)
    compiled = _programs.pop(key, None) or lowered.compile(options or None)
    _programs[key] = compiled
    if len(_programs) > _MAX_PROGRAMS:
        del _programs[next(iter(_programs))]
    return compiled
