"""Other folders with the settings of a run: of another label, or in ``replaced``."""

import contextlib
import os
import shutil
from pathlib import Path

from bagua_jax._internal.old_versions.runs import documents
from bagua_jax._internal.system import durable
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._store import checkpoint, folders, integrity, stored_configs
from bagua_jax.experiments._store.integrity import COPIES, METRICS, SUMMARY, TIMING
from bagua_jax.experiments.config.messages import ConfigError, RunError


def of(run: Run) -> list[Run]:
    """List the replaced versions of a run, the newest first.

    For a run that has never had a folder, list those with another label instead.
    """
    top = run.folder.parent
    numbered = f"{run.folder.stem}-[0-9]*{run.folder.suffix}"  # a label may have a dot
    places = [*(top / folders.REPLACED).glob(numbered)]
    if not run.folder.exists():
        ending = run.folder.name.removeprefix(run.label)
        places = [] if places else [*top.glob(f"*{ending}")]
    places.sort(key=lambda place: (len(place.name), place.name), reverse=True)
    found = []
    for place in places:
        with contextlib.suppress(ConfigError, RunError, OSError):
            stored = folders.read_run(place)
            is_same = stored and stored_configs.are_same(stored.run, run)
            # A run without digests would pass as unchanged.
            if stored and is_same and documents.has_digests(place):
                found.append(stored.run)
    return found


def has_progress(folder: Path) -> bool:
    """Return whether a run has finished, or has saved a step."""
    is_saved = checkpoint.complete_steps(folder / "checkpoints")
    return bool(is_saved or (folder / SUMMARY).exists() or any(folder.glob("saved-*")))


def copy(duplicate: Run, run: Run) -> None:
    """Give a run the progress of a duplicate, and move its own to ``replaced``.

    The order of the files leaves a sound run if the process is killed.

    Raises:
        RunError: if one of the folders is in use, or the summary is damaged.
    """
    source, target = duplicate.folder, run.folder
    with folders.locked(source), folders.locked(target):
        summary = integrity.read_document(source / SUMMARY, duplicate.key)
        folders.opened(run.stored_in(target, duplicate.key), overwrite=True)
        names = [path.name for path in source.glob("[a-z]*.json")]
        names += ["log.txt", METRICS, TIMING]
        names += [f"{COPIES}/{METRICS}", f"{COPIES}/{TIMING}"]
        for name in names:
            if name != SUMMARY and (source / name).exists():
                with integrity.replacing(target / name) as file:
                    file.write((source / name).read_bytes())
        if (source / "checkpoints").exists():
            partial = target / "checkpoints.part"
            shutil.copytree(source / "checkpoints", partial, copy_function=_link)
            durable.replace(partial, target / "checkpoints")
        if summary:
            value = summary.value | {"label": run.label}
            integrity.write_document(
                target / SUMMARY, value, duplicate.key, summary.marks
            )


def respell(run: Run) -> None:
    """Relabel a run whose folder answers to another case, as on macOS and Windows.

    Raises:
        RunError: if the folder is in use.
    """
    top = run.folder.parent
    name = run.label + run.folder.name[len(run.label) :]
    if not ((top / name).exists() and (top / name.swapcase()).exists()):
        return
    listed = os.listdir(top)
    if name in listed or name.casefold() not in map(str.casefold, listed):
        return
    with folders.locked(run.folder):
        run = folders.opened(run, overwrite=False)
        folders.write_config(run.folder, run)
        path = run.folder / SUMMARY
        with contextlib.suppress(RunError):  # a damaged summary is written again later
            if summary := integrity.read_document(path, run.key):
                value = summary.value | {"label": run.label}
                integrity.write_document(path, value, run.key, summary.marks)
    # Some systems ignore a rename that changes only the case. If the process is killed
    # in between, the folder is found as a duplicate.
    between = top / f"renamed-{os.getpid()}-{name}"
    durable.rename(run.folder, between)
    durable.rename(between, top / name)


def _link(source: str, target: str) -> None:
    """Share a file of a checkpoint, which never changes; or else copy it."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
