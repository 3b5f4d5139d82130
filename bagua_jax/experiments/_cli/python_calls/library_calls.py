"""The text that a config has for a compressor or a topology of the library.

A text is used only if it builds an equal object, because anybody can choose a name.
"""

import contextlib
import dataclasses
import functools
import types
from collections.abc import Iterable
from typing import Any

import numpy as np

from bagua_jax import compressors, topologies
from bagua_jax.compressors import Compressor
from bagua_jax.experiments._config import ExperimentConfig
from bagua_jax.experiments._config.strict_yaml import with_arguments
from bagua_jax.experiments._setup import catalog, own_fields
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.topologies import Topology


def of(thing: object) -> str | None:
    """Return the text that builds an object, if there is one.

    >>> of(compressors.topk(0.1)), of(topologies.ring(4, self_weight=0.5))
    ('topk(0.1)', 'ring(self_weight=0.5)')
    """
    with contextlib.suppress(ConfigError, RecursionError, TypeError, ValueError):
        if isinstance(thing, Compressor):
            return _of_compressor(thing)
        if isinstance(thing, Topology):
            return _of_topology(thing)
    return None


def fit(things: Iterable[object], config: ExperimentConfig) -> bool:
    """Return whether a config means the same with texts in place of these objects.

    The text of a topology fits any number of workers, and the object only one.
    """
    sizes = {x.n for x in things if isinstance(x, Topology)}
    if not sizes:
        return True
    is_swept = config.sweep.keys() & {"workers", "per_node"}
    of_entries = map(own_fields.without_imports, config.algorithms)
    is_varied = is_swept or any("workers" in fields for fields in of_entries)
    return not is_varied and sizes == {config.peers}


def _of_compressor(codec: Compressor) -> str | None:
    text = codec.facts.name
    is_listed = text.partition("(")[0] in compressors.REGISTRY
    return text if is_listed and _are_equal(codec, catalog.compressor(text)) else None


def _of_topology(graph: Topology) -> str | None:
    if graph.name not in topologies.REGISTRY:
        return None
    text = graph.name
    if graph.arguments:
        plain = {name: np.asarray(x).tolist() for name, x in graph.arguments}
        text = with_arguments(text, plain)
    for candidate in dict.fromkeys([text, graph.name]):
        with contextlib.suppress(ConfigError):
            if catalog.topology(candidate, graph.n) == graph:
                return candidate
    return None


def _are_equal(a: Any, b: Any) -> bool:
    """Compare values, and functions by their code and by what they close over."""
    a, b = (x.item() if isinstance(x, np.generic) else x for x in (a, b))
    if a is b or type(a) is not type(b):
        return a is b
    if isinstance(a, tuple | list):
        return len(a) == len(b) and all(map(_are_equal, a, b))
    if (parts := _parts(a)) is not None:
        return _are_equal(parts, _parts(b))
    return bool(np.array_equal(a, b))


def _parts(x: Any) -> list[Any] | None:
    match x:
        case types.FunctionType():
            return [x.__code__, x.__defaults__, x.__kwdefaults__, x.__closure__]
        case types.CellType():
            return [x.cell_contents]
        case types.MethodType():
            return [x.__func__, x.__self__]
        case functools.partial():
            return [x.func, x.args, x.keywords]
        case dict():
            return [*x.items()]
    return [vars(x)] if dataclasses.is_dataclass(type(x)) else None
