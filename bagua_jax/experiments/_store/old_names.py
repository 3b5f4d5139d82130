"""Find the folder of a run by the name that another version gives to it."""

import contextlib
from pathlib import Path

from bagua_jax._internal.old_versions.runs import names
from bagua_jax.experiments._store import folders
from bagua_jax.experiments.config.messages import ConfigError, RunError


def resolve(path: Path) -> Path:
    """Return the path, or if it is missing, that of the same run or of its file."""
    return names.resolve(path, _names_of)


def _names_of(folder: Path) -> list[str]:
    with contextlib.suppress(ConfigError, RunError):  # it may be any other run
        if stored := folders.read_run(folder):
            return [*names.of_all_versions(stored.run.label, stored.run.identity)]
    return []
