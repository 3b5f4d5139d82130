"""Trace a step with fewer rows than the explicit axis that it names for them.

JAX refuses a type whose axes do not divide its shape. One worker's rows often are such
a case, if the model asks for ``out_sharding=NamedSharding(mesh, P("data"))``. That
trace is never compiled with its types, so the check is off while it is made.
"""

import contextlib
import sys
import threading
from collections.abc import Iterator
from typing import Any

import jax

_CHECK = "_check_divisibility"
_ONE_AT_A_TIME = threading.RLock()
_IS_ALLOWED = jax.make_user_context(False)  # it keeps these traces apart in caches


@contextlib.contextmanager
def allowed() -> Iterator[None]:
    """Allow uneven types in this thread; do nothing if JAX's private names changed."""
    core = sys.modules.get("jax._src.core")
    with _ONE_AT_A_TIME, contextlib.ExitStack() as stack:
        check = getattr(core, _CHECK, None)
        cached: Any = getattr(core, "get_sharding", None)
        if check and hasattr(cached, "cache_clear"):
            stack.callback(cached.cache_clear)
            stack.callback(setattr, core, _CHECK, check)
            setattr(core, _CHECK, lambda *args: _IS_ALLOWED.value or check(*args))
        with _IS_ALLOWED(True):
            yield
