"""Complete an algorithm's arguments with its defaults, and check their types."""

import dataclasses
import inspect
from typing import Any

from bagua_jax import compressors
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Late
from bagua_jax.experiments.config import (
    AlgorithmConfig,
    Conditions,
    ConfigError,
    ExperimentConfig,
    Run,
    _formulas,
    _kinds,
    _participation,
    _resetting,
    _waiting,
    check_value,
    quote,
    unknown,
)
from bagua_jax.experiments.config._arguments import Arguments
from bagua_jax.experiments.config._lookup import (
    entry,
    parameters,
    uses_optimizer,
)
from bagua_jax.experiments.config._methods import WaitingAlgorithm
from bagua_jax.topologies import Topology


def resolve_algorithm(
    algorithm: AlgorithmConfig, config: ExperimentConfig | Run
) -> AlgorithmConfig:
    where = f"algorithms.{algorithm.label}"
    declared = entry(algorithm.name)._declared
    if algorithm.optimizer is not None and not uses_optimizer(algorithm):
        raise ConfigError(
            f"{where}.optimizer: {algorithm.name} is itself an optimizer; write "
            "learning_rate and others as its arguments."
        )
    known = parameters(algorithm.name)
    given = algorithm.arguments
    wait = _waiting.write(algorithm._wait)
    if "wait" in given and "wait" not in known:
        given = dict(given)
        wait = given.pop("wait")
    default = None if config.step_seconds is None else declared.wait
    wait = _waiting.read(wait, default, f"{where}.wait")
    for name, value in given.items():
        if name not in known:
            what = f"argument of {algorithm.name}"
            raise unknown(f"{where}.{name} = {quote(value)}", name, known, what)
    if config.local_epochs:
        _participation.require_rounds(algorithm, entry(algorithm.name), known, given)
        given = {**given, declared.round_steps: 1}  # a round is one recorded step
    if config._resets_in_steps:
        _resetting.require_rounds(algorithm, known, given, wait)
    resolved: dict[str, Any] = {}
    computed: dict[str, float] = {}
    for name, parameter in known.items():
        if name in given:
            value, path = given[name], f"{where}.{name}"
            kind = _kinds.of(parameter, value)
            if kind == "whole formula":  # it shapes the program, so it is needed now
                value = computed[given[name]] = _whole_number(value, config, path)
            is_number = kind == "learning_rate" and not isinstance(value, str | dict)
            if is_number or kind in ("", "whole formula"):
                value = check_value(value, parameter.annotation, path)
            resolved[name] = value
        elif name == "seed":
            resolved[name] = config.seed
        elif name == "learning_rate" and name in declared.takes:
            resolved[name] = (algorithm.optimizer or config.optimizer).learning_rate
        elif parameter.default is inspect.Parameter.empty:
            raise ConfigError(
                f"{where}.{name}: is missing, and {algorithm.name} requires it."
                + _example(algorithm.name, name, config)
            )
        elif isinstance(parameter.default, Topology):
            continue  # it has no text, and the factory knows it
        elif not isinstance(parameter.default, Compressor):
            default = parameter.default
            resolved[name] = list(default) if isinstance(default, tuple) else default
        elif (written := parameter.default.facts.name).split("(")[
            0
        ] in compressors.REGISTRY:
            resolved[name] = written
    arguments = Arguments(resolved, given, computed=computed)
    if wait:
        algorithm = dataclasses.replace(WaitingAlgorithm(**vars(algorithm)), _wait=wait)
    return dataclasses.replace(algorithm, arguments=arguments)


def _example(algorithm: str, missing: str, config: Conditions) -> str:
    """Show the entry of `bagua-jax list`, if that has the missing argument."""
    from bagua_jax.experiments._catalog import examples  # only for this message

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
    value = _formulas.compute(formula, config, where)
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
