"""Remember the arguments of recent topologies, whose names do not show them."""

import collections
import functools
import inspect
from collections.abc import Callable
from typing import Any, ParamSpec

from bagua_jax.topologies.base import Topology

P = ParamSpec("P")

_recent: collections.deque[tuple[int, dict[str, Any]]] = collections.deque(maxlen=4096)


def remembered(factory: Callable[P, Topology]) -> Callable[P, Topology]:
    """Note the arguments of each call, without keeping its large result alive."""
    names = [*inspect.signature(factory).parameters]

    @functools.wraps(factory)
    def make(*args: P.args, **kwargs: P.kwargs) -> Topology:
        graph = factory(*args, **kwargs)
        given = dict(zip(names, args, strict=False)) | kwargs
        _recent.append((id(graph), {k: given[k] for k in names[1:] if k in given}))
        return graph

    return make


def likely_arguments(graph: Topology) -> dict[str, Any]:
    """Return those after ``n``. Addresses are reused, so the caller must check them."""
    return dict(_recent).get(id(graph), {})
