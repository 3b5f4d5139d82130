"""Configs of experiments: YAML that is read into frozen dataclasses and checked.

Nothing here imports jax: the command line reads a config before jax starts.
"""

from bagua_jax._internal.old_versions.runs.names import key_of
from bagua_jax.experiments._config.conditions import Conditions
from bagua_jax.experiments._config.experiment import ExperimentConfig, Run, select
from bagua_jax.experiments._config.fields import ranges, require_ranges
from bagua_jax.experiments._config.files import (
    dump,
    load,
    load_run,
    only_run,
    parse_experiment,
    shipped,
)
from bagua_jax.experiments._config.methods import (
    AlgorithmConfig,
    OptimizerConfig,
    parse_algorithms,
)
from bagua_jax.experiments._config.methods import Rate as Rate
from bagua_jax.experiments._config.methods import without_former as without_former
from bagua_jax.experiments._config.sharding import dirichlet_alpha
from bagua_jax.experiments._config.strict_yaml import read_yaml
from bagua_jax.experiments._config.types import check_value
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown

__all__ = [
    "AlgorithmConfig",
    "Conditions",
    "ConfigError",
    "ExperimentConfig",
    "OptimizerConfig",
    "Run",
    "check_value",
    "dirichlet_alpha",
    "dump",
    "key_of",
    "load",
    "load_run",
    "only_run",
    "parse_algorithms",
    "parse_experiment",
    "quote",
    "ranges",
    "read_yaml",
    "require_ranges",
    "select",
    "shipped",
    "unknown",
]
