"""Write Python objects as a config file would name them.

An object of the library gets its short name, and any other its ``module:name``. One
that no module holds, such as a lambda, is put into the module ``__objects__``.
"""

import dataclasses
import functools
import os
import re
import sys
import types
from collections.abc import Iterator, Mapping, MutableSequence
from typing import Any, cast

import jax
import numpy as np
import optax

from bagua_jax import aggregators, compressors, topologies
from bagua_jax._internal.partials import unbound
from bagua_jax._internal.reloading import is_same_function
from bagua_jax._internal.system.own_code import is_own_file
from bagua_jax.algorithms import REGISTRY as ALGORITHMS
from bagua_jax.algorithms import Memory
from bagua_jax.entries import Entry
from bagua_jax.experiments import tasks
from bagua_jax.experiments._cli.python_calls import library_calls
from bagua_jax.experiments._config import AlgorithmConfig, OptimizerConfig
from bagua_jax.experiments._config.methods import algorithm_to_dict, optimizer_to_dict
from bagua_jax.experiments._config.strict_yaml import with_arguments
from bagua_jax.experiments._setup import optimizers
from bagua_jax.experiments.config.messages import ConfigError

_NAMELESS = "__objects__"


class Writer:
    """Writes the values of one call, whose nameless objects get different names.

    Args:
        uses_texts: whether the library's compressors and topologies become texts.

    Attributes:
        as_texts: the objects that did, by the name that they would otherwise have.
    """

    def __init__(self, *, uses_texts: bool = False):
        self._nameless: dict[str, object] = {}
        self._uses_texts = uses_texts
        self.as_texts: dict[str, object] = {}

    def write(self, value: object) -> Any:
        """Return a value as YAML would give it.

        >>> Writer().write({"name": optax.adam, "seeds": range(2)})
        {'name': 'adam', 'seeds': [0, 1]}
        """
        match value:
            case np.ndarray() | np.generic() | jax.Array():
                return self.write(value.tolist())
            case None | int() | float() | str():
                return value
            case os.PathLike():
                return os.fspath(value)
            case {"name": functools.partial() as call, **rest} if _is_of_algorithm(
                call
            ):
                function, fields = _without_axis(call, rest)
                return self.write(fields | {"name": function})
            case Mapping():
                return {key: self.write(part) for key, part in value.items()}
            # The lists of Hydra's configs are such sequences.
            case MutableSequence() | tuple() | range() if not hasattr(value, "_fields"):
                return [self.write(part) for part in value]
            case _ if _is_config_dict(value):
                return self.write(cast(Any, value).to_dict())
            case AlgorithmConfig():
                return self.write(algorithm_to_dict(value))
            case OptimizerConfig():
                return self.write(optimizer_to_dict(value))
            case Memory():
                return self.write(dataclasses.asdict(value))
            case np.dtype() | type(__module__="numpy" | "jax.numpy"):
                return np.dtype(value).name
            case optax.GradientTransformation():
                raise ConfigError(
                    "experiments.run: builds each transform itself, and got a finished "
                    "one. Pass its function and arguments, as in optimizer={'name': "
                    "optax.adam, 'learning_rate': 0.01} or algorithms=[{'name': "
                    "bytegrad, 'block': 128}]."
                )
            case functools.partial() if _is_of_algorithm(value):
                function, arguments = _without_axis(value, {})
                return with_arguments(self.write(function), self.write(arguments))
            case functools.partial(args=()) if _is_a_call(value):
                arguments = self.write(value.keywords)
                return with_arguments(self.write(value.func), arguments)
        return next(_names_of(value), None) or self._name(value)

    def _name(self, thing: object) -> str:
        stem = name = re.sub(r"\W+", "_", _title(thing))[:60].strip("_") or "object"
        number = 1
        while self._nameless.setdefault(name, thing) is not thing:
            number += 1
            name = f"{stem}_{number}"
        module = sys.modules.setdefault(_NAMELESS, types.ModuleType(_NAMELESS))
        setattr(module, name, thing)
        if self._uses_texts and (text := library_calls.of(thing)):
            self.as_texts[f"{_NAMELESS}:{name}"] = thing
            return text
        return f"{_NAMELESS}:{name}"


def _is_of_algorithm(partial: functools.partial) -> bool:
    return unbound(partial, {})[0] is not partial


def _without_axis(
    partial: functools.partial, fields: Mapping[Any, Any]
) -> tuple[Any, dict[str, Any]]:
    """Split a partial. The runner names the axis itself, and refuses a hierarchy."""
    function, arguments = unbound(partial, fields)
    if isinstance(arguments.get("axis_name"), str):
        del arguments["axis_name"]
    return function, arguments


def _is_a_call(partial: functools.partial) -> bool:
    """Return whether a config can write the arguments, as ``name(key=value)``."""
    values = partial.keywords.values()
    return all(isinstance(x, int | float | str | None) for x in values)


def _names_of(thing: object) -> Iterator[str]:
    """Yield the names under which a config finds an object, the best first."""
    for registry in (
        ALGORITHMS,
        {name: entry.factory for name, entry in ALGORITHMS.items()},
        tasks.TASKS,
        compressors.REGISTRY,
        topologies.REGISTRY,
        aggregators.REGISTRY,
        optimizers.OPTIMIZERS | {"sgd": optax.sgd},
        optimizers.SCHEDULES,
        optimizers.MASKS,
    ):
        yield from (k for k, x in registry.items() if x is thing and ":" not in k)
    for module, name, held in _variables_with(thing):
        # The registry comes first, and has the last algorithm that was given this name.
        entry = ALGORITHMS.get(f"{module}:{name}")
        if entry is None or is_same_function(entry.factory, held):
            yield f"{module}:{name}"


def _variables_with(thing: object) -> Iterator[tuple[str, str, object]]:
    """Yield module, name and value of the global variables that hold an object."""
    home = getattr(thing, "__module__", None) or ""
    name = getattr(thing, "__name__", "")
    for module in ("optax", home):
        held = getattr(sys.modules.get(module), name, None)
        if is_same_function(held, thing):
            yield module, name, held
    modules = sorted(sys.modules.keys() - {"__main__", "__mp_main__"})
    # These say more about themselves than the name of a loop's variable does.
    if not isinstance(thing, compressors.Compressor | topologies.Topology):
        modules.append("__main__")
    for module in modules:
        variables = getattr(sys.modules.get(module), "__dict__", {})
        names = [k for k, x in variables.items() if x is thing and k[0] != "_"]
        file = variables.get("__file__") or ""
        if names and (module == "__main__" or is_own_file(file)):
            yield module, names[0], thing


def _title(thing: object) -> str:
    match thing:
        case tasks.Task():
            return thing.title
        case compressors.Compressor():
            return thing.facts.name
        case topologies.Topology():
            return thing.name
        case Entry():
            return _title(thing.factory)
        case functools.partial():
            return _title(thing.func)
    return getattr(thing, "__name__", type(thing).__name__)


def _is_config_dict(value: object) -> bool:
    """Return whether a value is a config of ml_collections, which is no ``Mapping``."""
    return isinstance(
        value, getattr(sys.modules.get("ml_collections"), "ConfigDict", ())
    )
