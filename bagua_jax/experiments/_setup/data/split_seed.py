"""The seed with which a run's task makes its data, and so splits off its test set.

A formula in a config may need the data, so this module cannot use ``_store``, which
completes the configs that it reads. It reads an ancestor's files as they are written,
and ``_reuse/ancestry.py`` checks the result before the run starts.
"""

import contextlib
from pathlib import Path

from bagua_jax._internal.old_versions.runs import files, names
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._config import Conditions, ConfigError, Run, paths

ANCESTRY = "ancestry.json"
SEED = "data_seed"  # its key in that file


def seed_of(config: Conditions) -> int:
    """Return the seed of a run's data.

    It is the ancestor's, because another split would test on samples that the model
    has seen. A run that has begun keeps its seed, also if its ancestor is deleted.
    """
    written = config.start_from or config.resume_from
    if not written:
        return config.seed
    if isinstance(config, Run) and (config.folder / ANCESTRY).exists():
        return of_stored(config)
    folder = names.resolve(Path(paths.expand(written)), _names_of)
    if ancestor := _as_written(folder):
        return of_stored(ancestor.stored_in(folder, ancestor.key))
    named = names.FOLDER.fullmatch(folder.name)
    return int(named["seed"]) if named else config.seed


def of_stored(run: Run) -> int:
    """Return the seed of the data with which a stored run has begun."""
    return files.document(run.folder / ANCESTRY).get(SEED, run.seed)


def _names_of(folder: Path) -> list[str]:
    run = _as_written(folder)
    return [*names.of_all_versions(run.label, run.identity)] if run else []


def _as_written(folder: Path) -> Run | None:
    for path in folder / "config.yaml", folder / "copies" / "config.yaml":
        with contextlib.suppress(ConfigError, OSError):  # `ancestry` reports it
            return configs.only_run(configs.load(path), path)
    return None
