"""Complete an algorithm's arguments with its defaults, and check their types."""

import dataclasses
import difflib
import inspect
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
from bagua_jax.experiments._setup import argument_kinds, formulas, resetting
from bagua_jax.experiments._setup.lookup import entry, parameters, uses_optimizer
from bagua_jax.topologies import Topology


def resolve_algorithm(
    algorithm: AlgorithmConfig, config: ExperimentConfig | Run
) -> AlgorithmConfig:
    where = f"algorithms.{algorithm.label}"
    declared = entry(algorithm.name)._declared
    known = parameters(algorithm.name)
    given = algorithm.arguments
    wait = waiting.write(algorithm._wait)
    if "wait" in given and "wait" not in known:
        given = dict(given)
        wait = given.pop("wait")
    default = None if config.step_seconds is None else declared.wait
    resolved: dict[str, Any] = {}
    computed: dict[str, float] = {}

    def checked(name: str, value: Any) -> Any:
        path = f"{where}.{name}"
        kind = argument_kinds.of(known[name], value)
        if kind == "whole formula":  # it shapes the program, so it is needed now
            computed[value] = _whole_number(value, config, path)
            value = computed[value]
        is_number = kind == "learning_rate" and not isinstance(value, str | dict)
        if is_number or kind in ("", "whole formula"):
            return check_value(value, known[name].annotation, path)
        return fields_of_call(Memory, value) if kind == "memory" else value

    with together() as noted:
        if algorithm.optimizer is not None and not uses_optimizer(algorithm):
            raise ConfigError(
                f"{where}.optimizer: {algorithm.name} is itself an optimizer; write "
                "learning_rate and others as its arguments."
            )
        with noted:
            wait = waiting.read(wait, default, f"{where}.wait")
        misspelled = [name for name in given if name not in known]
        for name in misspelled:
            what = f"argument of {algorithm.name}"
            noted.add(
                unknown(f"{where}.{name} = {quote(given[name])}", name, known, what)
            )
        if config.local_epochs:
            participation.require_rounds(algorithm, entry(algorithm.name), known, given)
            given = {**given, declared.round_steps: 1}  # a round is one recorded step
        if config._resets_in_steps:
            resetting.require_rounds(algorithm, known, given, wait)
        for name, parameter in known.items():
            if name in given:
                with noted:
                    resolved[name] = checked(name, given[name])
            elif name == "seed":
                resolved[name] = config.seed
            elif name == "learning_rate" and name in declared.takes:
                resolved[name] = _optimizer_of(algorithm, config).learning_rate
            elif parameter.default is not inspect.Parameter.empty:
                resolved |= _written_default(parameter)
            elif not difflib.get_close_matches(name, map(str, misspelled), cutoff=0.8):
                noted.add(_missing(algorithm, name, config))
    arguments = Arguments(resolved, given, computed=computed)
    if wait:
        algorithm = dataclasses.replace(WaitingAlgorithm(**vars(algorithm)), _wait=wait)
    return dataclasses.replace(algorithm, arguments=arguments)


def _optimizer_of(
    algorithm: AlgorithmConfig, config: ExperimentConfig | Run
) -> OptimizerConfig:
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
