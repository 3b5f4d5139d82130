"""Say from its files alone whether a stored run is outdated; no code is imported."""

import functools
from pathlib import Path

from bagua_jax._internal import warning
from bagua_jax._internal.old_versions.runs import corrections
from bagua_jax.experiments.config import Run, _keywords


def faults(run: Run, folder: Path | None = None) -> list[str]:
    """Describe the known faults of the version that began a run.

    Args:
        run: a stored run.
        folder: where it is stored, by default ``run.folder``.
    """
    config = run.identity | {"experiment": run.experiment}
    return corrections.of(folder or run.folder, config)


def warn_of(run: Run, folder: Path) -> None:
    """Warn, once for an experiment, if a version with a known fault began a run."""
    for fault in faults(run, folder):
        _warn_once(folder.parent.absolute(), fault.replace("began it", "began runs"))


@functools.cache
def _warn_once(experiment: Path, fault: str) -> None:
    warning.warn(
        f"{experiment.name}: {fault}. This is "
        + _keywords.spoken("corrected in new runs; --overwrite repeats the old ones.")
    )
