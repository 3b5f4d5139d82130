"""Read ``functools.partial`` of an ``@algorithm`` function."""

import functools
import inspect
from collections.abc import Mapping
from typing import Any

from bagua_jax._internal.reloading import is_same_function


def unbound(method: Any, options: Mapping[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return the function of such a partial, and all its arguments by name.

    As in a call, the options replace keywords of the partial. Any other method is
    returned as it is, with the options.
    """
    function = method
    args = ()
    keywords = dict(options)
    while isinstance(function, functools.partial):
        args = function.args + args
        keywords = function.keywords | keywords
        function = function.func
    entry = getattr(function, "_entry", None)
    if entry is None or not is_same_function(entry.factory, function):
        return method, dict(options)
    named = inspect.signature(function).bind_partial(*args).arguments
    return function, named | keywords
