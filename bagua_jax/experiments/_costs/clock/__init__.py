"""Runs with ``step_seconds``, whose workers have simulated clocks.

No trained value changes who is heard when. So a run gets its timeline before training,
and the ordinary loop reads cohorts and times from it.
"""

import copy

from bagua_jax.experiments._config import ConfigError, ExperimentConfig, Run
from bagua_jax.experiments._config.mistakes import Noted, together
from bagua_jax.experiments._setup import catalog


def resolve(config: ExperimentConfig) -> tuple[Run, ...]:
    """Make the checked runs of a config, as ``catalog.resolve`` does, and time them."""
    with together() as noted:
        runs = valid_runs(config, noted)
    return runs


def valid_runs(config: ExperimentConfig, noted: Noted) -> tuple[Run, ...]:
    """Return the runs of :func:`resolve` that have no mistake, and note all others."""
    runs = []
    for run in catalog.valid_runs(config, noted):
        with noted:
            runs.append(_tried_in_seconds(timed(run)))
    return tuple(runs)


def _tried_in_seconds(run: Run) -> Run:
    try:
        if run.seconds:
            catalog.try_out(run)  # its schedules and warm-ups must fit the steps
    except ConfigError as error:
        whose = f"These are the steps of {run.label} in {run.seconds:g} seconds."
        raise ConfigError(f"{error} {whose}") from error
    return run


def timed(run: Run) -> Run:
    """Give a run its timeline, and the steps that fit into its ``seconds``.

    Raises:
        ConfigError: if the clock cannot simulate the run, or it is too short or long.
    """
    if run.step_seconds is None or run._timeline:
        return run
    # Other runs start sooner without `virtual`.
    from bagua_jax.experiments._costs.clock import timelines

    timeline = timelines.of(run)
    run = copy.copy(run)  # it keeps its folder
    vars(run).update(_timeline=timeline, steps=timeline.steps)
    return run
