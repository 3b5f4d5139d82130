"""Fields of the experiment that an entry of ``algorithms`` sets for its own run.

They are read as arguments, because only the algorithm's signature tells them apart, and
a user's module is imported late. Importing this module does not import jax.
"""

import contextlib
import dataclasses
import shlex
from collections.abc import Collection, Mapping
from typing import Any

from bagua_jax.experiments._config.conditions import Conditions
from bagua_jax.experiments._config.experiment import (
    BATCHES,
    ExperimentConfig,
    with_batches_unset,
)
from bagua_jax.experiments._config.fields import having
from bagua_jax.experiments._config.methods import AlgorithmConfig
from bagua_jax.experiments._config.types import check_value, type_hints
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown

SIZES = "workers", *BATCHES, "accumulate"
ALLOWED = having(Conditions, "per_entry")

ANY_COMMAND = "bagua-jax run CONFIG"
_MAX_DEVICES = 256  # more take minutes to make; further workers share them


class NeedsOwnCommand(ConfigError):
    """Its message has :data:`ANY_COMMAND`, which a command line replaces by itself."""


def of(algorithm: AlgorithmConfig) -> dict[str, Any]:
    """Return the fields that an entry sets; an argument of the same name wins."""
    named = [name for name in algorithm.arguments if name in type_hints(Conditions)]
    return {x: algorithm.arguments[x] for x in named if x not in _parameters(algorithm)}


def without_imports(algorithm: AlgorithmConfig) -> dict[str, Any]:
    """Return :func:`of` for a built-in algorithm, and nothing for a user's."""
    return {} if ":" in algorithm.name else of(algorithm)


def alone(algorithm: AlgorithmConfig, config: ExperimentConfig) -> ExperimentConfig:
    """Return the config that a separate command has for one entry.

    Raises:
        ConfigError: if a value is not valid, or the entry may not change its field.
    """
    own = of(algorithm)
    where = f"algorithms.{algorithm.label}"
    others = _differing({k: x for k, x in own.items() if k not in ALLOWED}, config)
    for name, value in others.items():
        what = f"argument of {algorithm.name}"
        path = f"{where}.{name} = {quote(value)}"
        raise NeedsOwnCommand(
            f"{unknown(path, name, _parameters(algorithm), what)} Of the experiment's "
            f"fields, an entry may change only {', '.join(ALLOWED)}. "
            + _advice(algorithm, others, config)
        )
    config = dataclasses.replace(config, algorithms=(_without(algorithm, own),))
    if own.get("workers") == 1:
        from bagua_jax.experiments._setup import baseline  # imports jax

        config = baseline.of(config.algorithms[0], config)
    try:
        return _with(config, {k: x for k, x in own.items() if k in ALLOWED})
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}") from None


def require_timed(algorithm: AlgorithmConfig, config: ExperimentConfig) -> None:
    """Refuse an entry whose batches a simulated clock would time like other sizes."""
    own = of(algorithm)
    where = f"algorithms.{algorithm.label}"
    has_own_batch = own.get("batch_size", config.batch_size) != config.batch_size
    if has_own_batch and config.step_seconds is not None:
        raise NeedsOwnCommand(
            f"{where}: step_seconds is the time of a batch of any size, so its batches "
            f"of {own['batch_size']} would take as long as those of {config.batch_size}"
            ". For a time that grows with the samples, use accumulate instead of "
            "batch_size. "
            + _advice(algorithm, {"batch_size": own["batch_size"]}, config)
            + " That command may have its own --step-seconds."
        )


def shared(
    config: ExperimentConfig, user: str, names: Collection[str] = SIZES
) -> ExperimentConfig:
    """Remove fields from the entries, for a ``user`` that has one value for all runs.

    Raises:
        ConfigError: if an entry's value is not that of the experiment.
    """
    algorithms = []
    for algorithm in config.algorithms:
        own = {name: x for name, x in of(algorithm).items() if name in names}
        if differing := _differing(own, config):
            raise NeedsOwnCommand(
                f"algorithms.{algorithm.label}: has its own {', '.join(differing)}, "
                f"but {user} needs one value for all algorithms. "
                + _advice(algorithm, differing, config)
            )
        algorithms.append(_without(algorithm, own))
    return dataclasses.replace(config, algorithms=tuple(algorithms))


def widest(config: ExperimentConfig) -> ExperimentConfig:
    """Give a config the most workers of any entry, before algorithms are imported.

    It may mistake an argument for the field, so it skips very large cohorts.
    """
    for algorithm in config.algorithms:
        with contextlib.suppress(KeyError, ConfigError):  # `alone` names a wrong value
            own = _with(config, {"workers": algorithm.arguments["workers"]})
            if config.taking < own.taking <= _MAX_DEVICES:
                config = own
    return config


def _parameters(algorithm: AlgorithmConfig) -> Collection[str]:
    from bagua_jax.experiments._setup.lookup import parameters  # imports jax

    return parameters(algorithm.name)


def _with(config: ExperimentConfig, fields: Mapping[str, Any]) -> ExperimentConfig:
    hints = type_hints(Conditions)
    checked = {name: check_value(x, hints[name], name) for name, x in fields.items()}
    return dataclasses.replace(with_batches_unset(config, fields), **checked)


def _without(algorithm: AlgorithmConfig, names: Collection[str]) -> AlgorithmConfig:
    kept = {k: x for k, x in algorithm.arguments.items() if k not in names}
    return dataclasses.replace(algorithm, arguments=kept) if names else algorithm


def _differing(fields: Mapping[str, Any], config: ExperimentConfig) -> dict[str, Any]:
    """Return the fields whose values are not those of the experiment."""
    differing = dict(fields)
    for name, value in fields.items():
        with contextlib.suppress(ConfigError):
            changed = _with(config, {name: value})
            if (changed, changed.taking) == (config, config.taking):  # 1 is not 1.0
                del differing[name]
    return differing


def _advice(
    algorithm: AlgorithmConfig, fields: Mapping[str, Any], config: ExperimentConfig
) -> str:
    words = ["--algorithms", algorithm.label]
    for name, value in fields.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            words.append(f"--{flag}" if value else f"--no-{flag}")
        else:
            words += f"--{flag}", str(value)
    advice = f"Give it a separate command: `{ANY_COMMAND} {shlex.join(words)}`."
    if others := [x.label for x in config.algorithms if x.label != algorithm.label]:
        advice += f" For the others, add `--algorithms {','.join(others)}`."
    return advice
