"""Turn the arguments of ``experiments.run`` into the values of a config.

An object of the library gets its short name. Any other object is passed on as it is,
under the ``module:name`` of a variable that holds it, or else under a new name.
"""

import dataclasses
import functools
import os
import sys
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
from bagua_jax.experiments._config.given_objects import Objects
from bagua_jax.experiments._config.methods import algorithm_to_dict, optimizer_to_dict
from bagua_jax.experiments._config.strict_yaml import with_arguments
from bagua_jax.experiments._setup import optimizers
from bagua_jax.experiments.config.messages import ConfigError


class Writer:
    """Writes the values of one call, and collects the objects among them.

    Attributes:
        objects: the objects that the written names stand for.
        writes_calls: whether the library's compressors and topologies become calls such
            as ``topk(0.1)``, so that they have the runs of the command line.
        as_calls: the objects that did, by the name that they would otherwise have.
    """

    def __init__(self, *, writes_calls: bool = False):
        self.objects = Objects()
        self.writes_calls = writes_calls
        self.as_calls: dict[str, object] = {}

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
                    "bytegrad, 'error_feedback': 'both'}]."
                )
            case functools.partial() if _is_of_algorithm(value):
                function, arguments = _without_axis(value, {})
                return with_arguments(self.write(function), self.write(arguments))
            case functools.partial(args=()) if _is_a_call(value):
                arguments = self.write(value.keywords)
                return with_arguments(self.write(value.func), arguments)
        return next(_short_names(value), None) or self._name(value)

    def _name(self, thing: object) -> str:
        for name, held in _variable_names(thing):
            self.objects[name] = held
            return name
        name = self.objects.add_nameless(thing, _title(thing))
        if self.writes_calls and (call := library_calls.of(thing)):
            self.as_calls[name] = thing
            return call
        return name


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


def _short_names(thing: object) -> Iterator[str]:
    """Yield the names of an object in the library's registries."""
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


def _variable_names(thing: object) -> Iterator[tuple[str, object]]:
    """Yield each ``module:name`` of an object with its value, the best first."""
    for module, name, held in _variables_with(thing):
        # A config file would get the last algorithm that was registered by this name.
        entry = ALGORITHMS.get(f"{module}:{name}")
        if entry is None or is_same_function(entry.factory, held):
            yield f"{module}:{name}", held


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
