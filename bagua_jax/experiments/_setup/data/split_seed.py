"""The seeds with which a run splits off its test set, and deals out its samples.

A formula in a config may need the data, so this module cannot use ``_store``, which
completes the configs that it reads. It reads an ancestor's files as they are written,
and ``_reuse/ancestry.py`` checks the result before the run starts.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path

from bagua_jax._internal.old_versions.runs import documents, files, names
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._config import Conditions, ConfigError, Run, paths

ANCESTRY = "ancestry.json"
SEED = "data_seed"  # its key in that file
PARTITION = "partition.json"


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
    return _of_ancestor(config, written, of_stored)


def of_partition(config: Conditions) -> int:
    """Return the seed that decides which worker gets which samples.

    After ``resume_from`` it is the ancestor's, because each worker continues with its
    own state, such as a personal model or a control variate.
    """
    if not config.resume_from:
        return config.seed
    if isinstance(config, Run) and (
        (config.folder / PARTITION).exists()
        or documents.has_drawn_own_partition(config.folder)
    ):
        return _of_stored_partition(config)
    return _of_ancestor(config, config.resume_from, _of_stored_partition)


def _of_stored_partition(run: Run) -> int:
    return files.document(run.folder / PARTITION).get("seed", run.seed)


def _of_ancestor(config: Conditions, written: str, read: Callable[[Run], int]) -> int:
    folder = names.resolve(Path(paths.expand(written)), _names_of)
    if ancestor := _as_written(folder):
        return read(ancestor.stored_in(folder, ancestor.key))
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
