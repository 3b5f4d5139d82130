"""The seed with which a run's task makes its data, and so splits off its test set."""

import contextlib
from pathlib import Path

from bagua_jax.experiments._config import Conditions, Run, paths
from bagua_jax.experiments._store import folders, integrity, old_names
from bagua_jax.experiments.config.messages import ConfigError, RunError

ANCESTRY = "ancestry.json"
SEED = "data_seed"  # its key in that file


def ancestor_of(config: Conditions) -> Path | None:
    """Return the folder that ``start_from`` or ``resume_from`` names, if any."""
    written = config.start_from or config.resume_from
    return old_names.resolve(Path(paths.expand(written))) if written else None


def seed_of(config: Conditions) -> int:
    """Return the seed of a run's data.

    It is the ancestor's, because another split would test on samples that the model
    has seen. A run that has begun keeps its seed, also if its ancestor is deleted.
    """
    if not (config.start_from or config.resume_from):
        return config.seed
    if isinstance(config, Run) and (config.folder / ANCESTRY).exists():
        return _stored_seed(config)
    with contextlib.suppress(ConfigError, RunError, OSError):  # `ancestry` reports it
        if (folder := ancestor_of(config)) and (stored := folders.read_run(folder)):
            return _stored_seed(stored.run)
    return config.seed


def _stored_seed(run: Run) -> int:
    return integrity.glance(run.folder / ANCESTRY).get(SEED, run.seed)
