"""Complete an algorithm's arguments with its defaults, and check their types.

**The result is hashed into the name of a run's folder** (``Run.identity``), and is
compared with stored configs. If this module gives the same config another argument,
value or spelling, stored runs are no longer found, and train again. To change a
default, follow MAINTAINING.md; ``tests/compatibility`` has the released names.

So the values stay as a config writes them, such as ``"topk(0.1)"`` or ``"1/L"``.
:mod:`.building` turns them into objects and numbers.
"""

import dataclasses
import difflib
import inspect
from collections.abc import Mapping, Sequence
from typing import Any

from bagua_jax import compressors
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Late
from bagua_jax.error_feedback import Memory
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    Conditions,
    ConfigError,
    ExperimentConfig,
    OptimizerConfig,
    Run,
    check_value,
    participation,
    quote,
    unknown,
    waiting,
)
from bagua_jax.experiments._config.arguments import Arguments
from bagua_jax.experiments._config.methods import WaitingAlgorithm
from bagua_jax.experiments._config.mistakes import together
from bagua_jax.experiments._config.types import fields_of_call
from bagua_jax.experiments._setup import (
    argument_kinds,
    formulas,
    own_optimizers,
    personal,
    resetting,
)
from bagua_jax.experiments._setup.lookup import entry, parameters, uses_optimizer
from bagua_jax.topologies import Topology

_Config = ExperimentConfig | Run


def resolve_algorithm(algorithm: AlgorithmConfig, config: _Config) -> AlgorithmConfig:
    """Return an entry of ``algorithms`` with all arguments of its factory.

    Args:
        algorithm: the entry, as it is written.
        config: its experiment, or its run.

    Raises:
        ConfigError: with all unknown, missing and ill-typed arguments of the entry.
    """
    where = f"algorithms.{algorithm.label}"
    method = entry(algorithm.name)
    known = parameters(algorithm.name)
    given, written_wait = _without_wait(algorithm)
    wait = written_wait
    values: dict[str, Any] = {}
    computed: dict[str, float] = {}
    inherited = own_optimizers.inherited(algorithm, config)
    with together() as noted:
        _refuse_a_second_optimizer(algorithm)
        with noted:
            default = None if config.step_seconds is None else method._declared.wait
            wait = waiting.read(written_wait, default, f"{where}.wait")
        misspelled = [name for name in given if name not in known]
        for name in misspelled:
            written = f"{where}.{name} = {quote(given[name])}"
            noted.add(unknown(written, name, known, f"argument of {algorithm.name}"))
        if config.local_epochs:
            participation.require_rounds(algorithm, method, known, given)
            given = {**given, method._declared.round_steps: 1}  # one recorded step
        if personal.leaves_whole_models(algorithm.name):
            personal.require_round_length(algorithm, config, known.keys() - given)
        if config._resets_in_steps:
            resetting.require_rounds(algorithm, known, given, wait)
        for name, parameter in known.items():
            with noted:
                if name in given:
                    value = given[name]
                    path = f"{where}.{name}"
                    # An int shapes the program, so its formula is computed at once.
                    if argument_kinds.of(parameter, value) == "whole formula":
                        computed[value] = _whole_number(value, config, path)
                        value = computed[value]
                    values[name] = _checked(value, parameter, path)
                elif name in inherited:
                    values[name] = inherited[name]
                elif supplied := _from_the_config(name, algorithm, config):
                    values |= supplied
                elif parameter.default is not inspect.Parameter.empty:
                    values |= _written_default(parameter)
                elif not _is_among(name, misspelled):  # that is one mistake, not two
                    raise _missing(algorithm, name, config)
    if wait:
        algorithm = dataclasses.replace(WaitingAlgorithm(**vars(algorithm)), _wait=wait)
    defaults = {name: known[name].default for name in inherited}
    replaced = {k: x for k, x in defaults.items() if x is not inspect.Parameter.empty}
    arguments = Arguments(values, given, computed=computed, replaced=replaced)
    return dataclasses.replace(algorithm, arguments=arguments)


def _without_wait(algorithm: AlgorithmConfig) -> tuple[Mapping[str, Any], Any]:
    """Separate the clock's ``wait`` from the arguments, unless the factory takes it."""
    given = algorithm.arguments
    if "wait" not in given or "wait" in parameters(algorithm.name):
        return given, waiting.write(algorithm._wait)
    return {name: x for name, x in given.items() if name != "wait"}, given["wait"]


def _refuse_a_second_optimizer(algorithm: AlgorithmConfig) -> None:
    if algorithm.optimizer is not None and not uses_optimizer(algorithm):
        raise ConfigError(
            f"algorithms.{algorithm.label}.optimizer: {algorithm.name} is itself an "
            "optimizer; write learning_rate and others as its arguments."
        )


def _checked(value: Any, parameter: inspect.Parameter, where: str) -> Any:
    """Check a plain value against its annotation; texts are checked when built."""
    kind = argument_kinds.of(parameter, value)
    is_constant_rate = kind == "learning_rate" and not isinstance(value, str | dict)
    if not kind or is_constant_rate:
        return check_value(value, parameter.annotation, where)
    return fields_of_call(Memory, value) if kind == "memory" else value


def _from_the_config(
    name: str, algorithm: AlgorithmConfig, config: _Config
) -> dict[str, Any]:
    """Return an unset argument by its name, if a field of the experiment gives it."""
    if name == "seed":
        return {name: config.seed}
    if name == "learning_rate" and name in entry(algorithm.name)._declared.takes:
        return {name: _optimizer_of(algorithm, config).learning_rate}
    return {}


def _is_among(name: str, misspelled: Sequence[Any]) -> bool:
    return bool(difflib.get_close_matches(name, map(str, misspelled), cutoff=0.8))


def _optimizer_of(algorithm: AlgorithmConfig, config: _Config) -> OptimizerConfig:
    return (
        config.optimizer if isinstance(config, Run) else config._optimizer_of(algorithm)
    )


def _written_default(parameter: inspect.Parameter) -> dict[str, Any]:
    """Return a default by its name, unless it has no text; the factory knows those."""
    default = parameter.default
    if isinstance(default, Compressor):
        is_built_in = default.facts.name.partition("(")[0] in compressors.REGISTRY
        return {parameter.name: default.facts.name} if is_built_in else {}
    if isinstance(default, Topology):
        return {}
    return {parameter.name: list(default) if isinstance(default, tuple) else default}


def _missing(algorithm: AlgorithmConfig, name: str, config: Conditions) -> ConfigError:
    cure = (
        _example(algorithm.name, name, config) or f" Add `{name}: VALUE` to its entry."
    )
    return ConfigError(
        f"algorithms.{algorithm.label}.{name}: is missing, and {algorithm.name} "
        f"requires it.{cure}"
    )


def _example(algorithm: str, missing: str, config: Conditions) -> str:
    """Show the entry of `bagua-jax list`, if that has the missing argument."""
    from bagua_jax.experiments._setup import examples  # only for this message

    if algorithm not in examples.EXAMPLES:
        return ""
    if missing not in examples._options(algorithm):
        return ""
    replaced = [entry(algorithm)._declared.round_steps] if config.local_epochs else []
    return (
        f" For example, write {examples._as_entry(algorithm, replaced)}. "
        f"`bagua-jax list {algorithm}` explains its arguments."
    )


def _whole_number(formula: str, config: Conditions, where: str) -> int:
    value = formulas.compute(formula, config, where)
    if not value.is_integer():
        raise ConfigError(
            f"{where}: must be a whole number, and {formula} is {value:g}. Write "
            f"ceil({formula}) or floor({formula})."
        )
    return int(value)


def late(run: Run) -> Late | None:
    """Return how long an exchange of a run's algorithm may take before a step waits.

    The run may have been saved by an earlier version of this package.

    Raises:
        ConfigError: if this version does not have the algorithm or its arguments.
    """
    arguments = resolve_algorithm(run.algorithm, run).arguments
    return entry(run.algorithm.name).late(arguments)
