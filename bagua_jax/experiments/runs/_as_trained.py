"""Get a finished run's task again, and tell if it still is what was trained.

A run names its task and its method. Those names may now mean other objects, as after
an edit. Only a result of ``experiments.run`` still has the objects of its call.
"""

import contextlib
import glob
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Protocol

from bagua_jax._internal.patches.numpy_constants import enable_x64
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import Run, given_objects, names
from bagua_jax.experiments._digests import caches, code
from bagua_jax.experiments._reuse import verdicts
from bagua_jax.experiments._store import folders, integrity, origin
from bagua_jax.experiments.config.messages import ConfigError

_CURE = "Restore the original, or run it again"
_CURE_OF_DATA = (
    f"{_CURE}. To keep several problems, pass them in one call, as "
    "sweep={'task': problems}"
)


class Result(Protocol):
    """The parts of a ``Finished``, whose module imports this one."""

    @property
    def folder(self) -> Path: ...
    @property
    def summary(self) -> dict[str, Any]: ...
    @property
    def metrics(self) -> list[dict[str, Any]]: ...
    @property
    def run(self) -> Run: ...


def folder_of(folder: Path, summary: Mapping[str, Any]) -> Path | None:
    """Find the files of this very result; a later run may have replaced them."""
    name = f"{glob.escape(folder.stem)}-*"
    for place in folder, *(folder.parent / folders.REPLACED).glob(name):
        # The measured time tells two trainings of one config apart.
        stored = integrity.glance(place / folders.SUMMARY)
        times = stored.keys() & {"time/steps_per_s", "seconds"}
        if times and all(stored[x] == summary.get(x) for x in times):
            return place
    return None


@contextlib.contextmanager
def command() -> Iterator[None]:
    """Begin a command, which reads the user's code as it is now; or stay in one."""
    with contextlib.ExitStack() as stack:
        if not caches.is_in_a_command():
            stack.enter_context(code.command())
        yield


@contextlib.contextmanager
def with_its_objects(run: Run) -> Iterator[None]:
    """Let the names of a run stand for the objects that it was given."""
    if given_objects.are_current(run._objects):
        yield
        return
    # A command remembers tasks and programs by their names, so this needs its own.
    with given_objects.using(run._objects), code.command():
        yield


@contextlib.contextmanager
def unchanged(done: Result) -> Iterator[Run]:
    """Yield a run whose config still gives its program and data, in its precision.

    Raises:
        ConfigError: if it gives others, or if that cannot be known.
    """
    place = folder_of(done.folder, done.summary)
    if place is None:
        raise ConfigError(
            "its folder is gone, or a later run has replaced it. Read the runs again "
            "with experiments.load"
        )
    run = done.run.stored_in(place, done.run.key)
    with with_its_objects(run), _precision_of(run):
        with warnings.catch_warnings(action="ignore"):  # the run has shown them
            verdict = verdicts.judge(run, verdicts.present(run))
        if not verdict.is_same:
            replaced = "a later run has replaced it, and " * (place != done.folder)
            cure = _CURE_OF_DATA if "data" in verdict.parts else _CURE
            raise ConfigError(f"{replaced}{verdict} since it was trained. {cure}")
        yield run


def require_own_data(done: Result, caller: str) -> None:
    """Raise a ``ConfigError`` if a run's config now gives its workers other data."""
    place = folder_of(done.folder, done.summary)
    if place is None:
        if names.is_own(done.run.task):
            warn(
                f"{caller}: {done.folder} no longer holds this run, so nothing shows "
                "whether the task still has the data of its training."
            )
        return
    run = done.run.stored_in(place, done.run.key)
    with _precision_of(run):
        now = verdicts.present(run)
        is_same = now.has_data_of(origin.read(place))
        if is_same and names.is_own(run.sharding):
            is_same = "data" not in verdicts.of_inputs(run, now).parts
    if not is_same:
        raise ConfigError(
            f"{caller}: the data of {run.label} have changed since it was trained. "
            f"{_CURE_OF_DATA}."
        )


def _precision_of(run: Run) -> contextlib.AbstractContextManager[object]:
    begun = origin.read(run.folder)
    was_wide = begun is not None and begun.precision.get("jax_enable_x64") == "True"
    return enable_x64(was_wide or run.compute == "float64")
