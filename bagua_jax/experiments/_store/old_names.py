"""Find the folder of a run by the name that another version gives to it."""

import contextlib
import glob
import re
from pathlib import Path

from bagua_jax._internal.old_versions.runs import names
from bagua_jax.experiments._store import folders
from bagua_jax.experiments.config.messages import ConfigError, RunError


def resolve(path: Path) -> Path:
    """Return the path, or if it is missing, that of the same run or of its file."""
    for folder in path, path.parent:
        parts = re.fullmatch(r"(.+)-[0-9a-f]{8}-(s\d+)", folder.name)
        if parts is None or folder.exists():
            continue
        pattern = f"{glob.escape(parts[1])}-????????-{parts[2]}"
        for other in sorted(folder.parent.glob(pattern)):
            if folder.name in _names_of(other):
                return other / path.relative_to(folder)
    return path


def _names_of(folder: Path) -> list[str]:
    with contextlib.suppress(ConfigError, RunError):  # it may be any other run
        if stored := folders.read_run(folder):
            return [*names.of_all_versions(stored.run.label, stored.run.identity)]
    return []
