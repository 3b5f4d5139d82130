"""What it means to set fields of a config, by flags or by keywords."""

import dataclasses
import operator
from collections.abc import Collection, Mapping, Set

from tyro.conf import Suppress

from bagua_jax._internal.system import local_folders
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._cli.shared import task_flags
from bagua_jax.experiments._cli.shared.base import complain
from bagua_jax.experiments._config import ExperimentConfig, claims, variables
from bagua_jax.experiments._config import paths as _paths
from bagua_jax.experiments._config import secrets as _secrets
from bagua_jax.experiments._config.experiment import (
    BATCHES,
    LENGTHS,
    lengths,
    with_batches_unset,
)
from bagua_jax.experiments._config.mistakes import together, with_unknown
from bagua_jax.experiments._setup.overrides import is_schedule
from bagua_jax.experiments._setup.sweep import grid_of
from bagua_jax.experiments.config.messages import ConfigError

_WITH_GRIDS = "sweep", "tune"


@dataclasses.dataclass(frozen=True)
class _InRealTime(ExperimentConfig):
    """An experiment: a task, its workers, and the algorithms to compare."""

    seconds: Suppress[float | None] = dataclasses.field(default=None, kw_only=True)


def as_flags(command: str, config: ExperimentConfig) -> ExperimentConfig:
    """Hide the field ``seconds`` from `async`, which has a flag of that name."""
    return _InRealTime(**vars(config)) if command == "async" else config


def further_mistakes(config: ExperimentConfig, faulty: Collection[str]) -> None:
    """Raise the mistakes in the task and the entries that need no faulty field."""
    from bagua_jax.experiments import tasks  # these import jax
    from bagua_jax.experiments._setup import catalog

    config = variables.filled(config)
    with together() as noted:
        with noted:
            _secrets.refuse(config)
            tasks._find(config.task)
        known = with_unknown(config, faulty)
        for algorithm in () if known.sweep else known.algorithms:
            with noted:  # a grid could have given it the arguments that it lacks
                catalog.check_names(algorithm, known)


def defaults(
    command: str, config: ExperimentConfig, paths: Set[str]
) -> ExperimentConfig:
    """Return the config in which a command replaces the fields at ``paths``."""
    config = variables.filled(config)  # so that flags and grids reach into their values
    claims.check(map(claims.parse, config.claims), config)
    config = _in_unit_of(paths - {"seconds"} if command == "async" else paths, config)
    config = with_batches_unset(config, paths)
    if command in _WITH_GRIDS:
        config = dataclasses.replace(config, sweep=grid_of(config))
    # Keep the runs of a sweep separate from those of `bagua-jax run`.
    if command == "sweep" and not config.sweep:
        config = dataclasses.replace(config, experiment=f"{config.experiment}-sweep")
    return config


def completed(
    command: str,
    before: ExperimentConfig,
    config: ExperimentConfig,
    paths: Set[str],
    task_arguments: Mapping[str, str],
) -> ExperimentConfig:
    """Change what depends on the fields that were set.

    Args:
        command: name of the command.
        before: the result of :func:`defaults`.
        config: the same, with the new values.
        paths: the fields that were set, such as ``optimizer.learning_rate``.
        task_arguments: new arguments of the task, as text.
    """
    if isinstance(config, _InRealTime):
        config = ExperimentConfig(**vars(config))
    algorithms = config.algorithms
    if algorithms != before.algorithms:
        algorithms = configs.select(before, algorithms)
    kept = [path.removeprefix("optimizer.") for path in paths]
    optimizer = configs.without_former(config.optimizer, before.optimizer, kept)
    schedule = before.optimizer.learning_rate
    if is_schedule(schedule) and not is_schedule(optimizer.learning_rate):
        complain(
            "warning: --optimizer.learning-rate: a constant rate replaces the schedule "
            f"{schedule}. To keep a schedule, write it in the flag.",
            0,
        )
    task = task_flags.applied(config.task, task_arguments)
    config = dataclasses.replace(
        config, task=task, algorithms=algorithms, optimizer=optimizer
    )
    config = variables.filled(config)
    _paths.require_set(config.output)
    if command != "wire":  # which opens no folder
        for name in "output", "resume_from", "start_from":
            path = _paths.expand(getattr(config, name) or "")
            local_folders.require_local(path, name, ConfigError)
    return _fixed_in_sweep(paths, config) if command in _WITH_GRIDS else config


def _in_unit_of(paths: Set[str], config: ExperimentConfig) -> ExperimentConfig:
    """Let steps, epochs, rounds or seconds replace a length in another unit."""
    units = [name for name in LENGTHS if name in paths]
    if not units or (lengths(config) or ["steps"]) == units:
        return config
    unset = {name: getattr(ExperimentConfig, name) for name in LENGTHS}
    if config.eval_every % 1:  # only seconds have fractions
        unset["eval_every"] = ExperimentConfig.eval_every
    return dataclasses.replace(config, **unset | {units[0]: 1})  # the value follows


def _fixed_in_sweep(paths: Set[str], config: ExperimentConfig) -> ExperimentConfig:
    """Let the new value of a field replace its values in the config's sweep."""
    grid = dict(config.sweep)
    for units in LENGTHS, BATCHES:
        if paths & {*units}:  # a value in any unit replaces the others
            grid = {k: v for k, v in grid.items() if k in paths or k not in units}
    for path in sorted(x for x in paths if grid.keys() & {x, x.partition(".")[0]}):
        grid[path] = [operator.attrgetter(path)(config)]
        if path == "algorithms":
            del grid[path]
    return dataclasses.replace(config, sweep=grid)
