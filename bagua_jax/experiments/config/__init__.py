"""Configs of experiments: YAML that is read into frozen dataclasses and checked.

Nothing here imports jax: the command line reads a config before jax starts.
"""

from bagua_jax._internal.old_versions.runs.names import key_of
from bagua_jax.experiments.config._conditions import Conditions
from bagua_jax.experiments.config._experiment import (
    ExperimentConfig,
    Run,
    select,
)
from bagua_jax.experiments.config._fields import ranges, require_ranges
from bagua_jax.experiments.config._files import (
    dump,
    load,
    load_run,
    only_run,
    parse_experiment,
    shipped,
)
from bagua_jax.experiments.config._methods import (
    AlgorithmConfig,
    OptimizerConfig,
    parse_algorithms,
)
from bagua_jax.experiments.config._methods import Rate as Rate
from bagua_jax.experiments.config._methods import without_former as without_former
from bagua_jax.experiments.config._sharding import dirichlet_alpha
from bagua_jax.experiments.config._types import check_value
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown
from bagua_jax.experiments.config.strict_yaml import read_yaml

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
