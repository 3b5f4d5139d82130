"""The centralized baseline: an entry of ``algorithms`` with ``workers: 1``.

It has all the data, and no use for the fields that are about several workers. A field
that fits one worker stays, so that the run is that of a command with ``--workers 1``.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from bagua_jax.experiments._config import names, participation, sharding
from bagua_jax.experiments._config.experiment import ExperimentConfig
from bagua_jax.experiments._config.methods import AlgorithmConfig
from bagua_jax.experiments._setup import round_length
from bagua_jax.experiments._setup.lookup import entry, parameters, uses_optimizer
from bagua_jax.experiments.config.messages import ConfigError


def of(algorithm: AlgorithmConfig, config: ExperimentConfig) -> ExperimentConfig:
    """Return the config in which one worker trains with an algorithm."""
    fields: dict[str, Any] = {"workers": 1, "per_node": 1, "placement": ""}
    fields["personal"] = None
    try:
        participation.read(config.participation, 1)
    except ConfigError:
        fields["participation"] = None
    if sharding.read(config.sharding)[0] == "own":
        from bagua_jax.experiments._setup.data.partitions import (
            can_pool,  # needs the task
        )

        fields["sharding"] = config.sharding if can_pool(config) else "iid"
    algorithm = _without_a_buffer(algorithm, config)
    has_rounds = _has_rounds(algorithm)
    if config.weighting == "size" and not (has_rounds or names.is_own(algorithm.name)):
        fields["weighting"] = None  # ours take weights only in rounds
    if config.local_epochs and not has_rounds:
        if config.seconds:
            fields |= dict.fromkeys(("local_epochs", "weighting", "client_optimizer"))
        elif algorithm.name == "gradient_allreduce":
            # Both leave one worker's steps as they are, but this one has rounds.
            algorithm = dataclasses.replace(algorithm, name="local_sgd")
            fields["client_optimizer"] = "keep"
    if config._resets_in_steps and not (has_rounds and uses_optimizer(algorithm)):
        fields["client_optimizer"] = None
    return dataclasses.replace(config, algorithms=(algorithm,), **fields)


def _has_rounds(algorithm: AlgorithmConfig) -> bool:
    """Return whether ``local_epochs`` can set the steps between its exchanges."""
    known = entry(algorithm.name)
    return known.own_params and round_length.argument(known) in parameters(
        algorithm.name
    )


def _without_a_buffer(
    algorithm: AlgorithmConfig, config: ExperimentConfig
) -> AlgorithmConfig:
    """Let a server that waits for several clients wait for the only one."""
    wait = algorithm.arguments.get("wait", entry(algorithm.name)._declared.wait)
    is_argument = "wait" in parameters(algorithm.name)
    if config.step_seconds is None or is_argument or not isinstance(wait, Mapping):
        return algorithm
    arguments = {**algorithm.arguments, "wait": {**wait, "first": 1}}
    return dataclasses.replace(algorithm, arguments=arguments)
