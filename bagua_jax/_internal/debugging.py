"""Let ``jax_debug_nans`` and ``jax_debug_infs`` name the user's line.

JAX finds the line by calling the Python function again. That fails if we run a trace of
the user's code, put it into a loop, or compile it ahead of time.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer

from bagua_jax._internal.jaxprs import origins
from bagua_jax._internal.system import own_code

_TESTS = {"nan": jnp.isnan, "inf": jnp.isinf}


def is_eager() -> bool:
    """Return whether ``jax_disable_jit`` is set."""
    return jax.config.jax_disable_jit  # pyright: ignore[reportAttributeAccessIssue]


def is_on() -> bool:
    """Return whether a flag is set that compiling ahead of time would defeat."""
    return is_eager() or bool(_forbidden())


@contextlib.contextmanager
def unchecked() -> Iterator[None]:
    """Allow NaN and infinities, in computations that are no part of the training."""
    with jax.debug_nans(False), jax.debug_infs(False):
        yield


def watched(
    fn: Callable[..., Any], select: Callable[[Any], Any] = lambda result: result
) -> Callable[..., Any]:
    """Let a function raise a ``FloatingPointError`` with the line, under the flags.

    Args:
        fn: a function of arrays that can be traced. It may donate its arguments.
        select: returns the parts of a result in which an invalid value is a fault.
    """

    def call(*args):
        forbidden = _forbidden()
        if not forbidden or any(isinstance(x, Tracer) for x in jax.tree.leaves(args)):
            return fn(*args)
        with unchecked():
            result = fn(*jax.tree.map(_copy, args))
            arrays = [*filter(origins.has_floats, jax.tree.leaves(select(result)))]
            found = [k for k in forbidden if any(_TESTS[k](x).any() for x in arrays)]
        if found and is_eager():
            fn(*args)  # JAX stops at the operation, in frames that hold their values
        if found:
            error = _located(lambda *xs: select(fn(*xs)), args, found)
            raise error or FloatingPointError(
                f"invalid value ({found[0]}) encountered in the result of a step, but "
                "in no operation when the step ran again"
            )
        return result

    return call


@contextlib.contextmanager
def locating(*fns: Callable[[], Any]) -> Iterator[None]:
    """If JAX meets an invalid value in the block, find its line in these functions."""
    try:
        yield
    except Exception as error:
        # JAX also raises its private InternalFloatingPointError.
        if type(error).__name__.endswith("FloatingPointError"):
            for fn in fns:
                if located := _located(fn, (), _forbidden()):
                    raise located from None
        raise


def _forbidden() -> list[str]:
    return ["inf"] * jax.debug_infs.value + ["nan"] * jax.debug_nans.value


def _copy(x: Any) -> Any:
    return x.copy() if isinstance(x, jax.Array) else x


def _located(
    fn: Callable[..., Any], args: tuple, values: list[str]
) -> FloatingPointError | None:
    with unchecked(), jax.disable_jit(False):
        for value in values:
            if (origin := origins.find(fn, args, _TESTS[value])) is None:
                continue
            if origin.is_constant:  # compressors and guards write NaN for an infinity
                earlier = origins.find(fn, args, lambda x: ~jnp.isfinite(x))
                if earlier and not earlier.is_constant:
                    return _error("inf", earlier)
            return _error(value, origin)
    return None


def _error(value: str, origin: origins.Origin) -> FloatingPointError:
    at = f" at {origin.line}" if origin.line else ""
    error = FloatingPointError(
        f"invalid value ({value}) encountered in {origin.name}{at}"
    )
    return error.with_traceback(own_code.own_frames(origin.traceback))
