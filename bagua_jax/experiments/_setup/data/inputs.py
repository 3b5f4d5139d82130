"""The task and the data of a run, in its precision. Commands get them only here.

Within a command, three rules decide what is shared between runs:

1. A task is loaded once for each precision.
2. Its data are made and hashed once for each seed and number of workers. They may be
   large, so making new data drops old ones; commands take their runs seed by seed.
3. A user's ``task.data`` may change what the task computes, for example by storing the
   mean of its training split. So train the task that :func:`of` returns with the data,
   and trace it before you ask for other data. :mod:`.task_versions` finds such changes.
"""

import contextlib
import functools
import os
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Conditions, names, paths
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup.data import precision
from bagua_jax.experiments._setup.data.split_seed import seed_of
from bagua_jax.experiments._setup.data.task_versions import Versions
from bagua_jax.experiments.tasks import Data, Task, _fingerprint

_MAX_KEPT_BYTES = 2**29  # of the data of other seeds

_Hashes = dict[_fingerprint.Fingerprint, _fingerprint.Exact]


class Inputs:
    """Data, and their task as it is after it has made them.

    Args:
        task: the task.
        data: its data.
        hashes: those of earlier data of this task for the same seed and workers.
    """

    def __init__(self, task: Task, data: Data, hashes: _Hashes | None = None):
        self.task = task
        self.data = data
        self._hashes = {} if hashes is None else hashes

    @functools.cached_property
    def fingerprint(self) -> _fingerprint.Fingerprint:
        """The data up to rounding, as they were when this was first read."""
        return _fingerprint.of(self.data)

    @property
    def test_fingerprint(self) -> _fingerprint.Fingerprint:
        """The test data up to rounding."""
        return _fingerprint.of(Data((), np.zeros(0), self.data.test))

    @property
    def exact(self) -> _fingerprint.Exact:
        """The digest of all their bits."""
        if self.fingerprint not in self._hashes:
            self._hashes[self.fingerprint] = _fingerprint.exact(self.data)
        return self._hashes[self.fingerprint]

    @property
    def has_loader(self) -> bool:
        """Whether a part is read on demand; it may hold any memory, and a state."""
        leaves = jax.tree.leaves(self.data)
        return not all(_is_array(x) or np.isscalar(x) for x in leaves)

    @property
    def array_bytes(self) -> int:
        """The size of the parts that are arrays."""
        return sum(x.nbytes for x in jax.tree.leaves(self.data) if _is_array(x))


def _is_array(leaf: Any) -> bool:
    return isinstance(leaf, np.ndarray | jax.Array)


# --- with data ---


def of(config: Conditions, task: Task | None = None) -> Inputs:
    """Return the inputs for a run's seed and workers, by default from its own task.

    Raises:
        ConfigError: if the task cannot be loaded.
        RunError: if its data fail.
    """
    datasets = _datasets_of(config, task or task_of(config))
    for other in _all_datasets().values():
        if other is not datasets:  # only one task keeps data
            other.drop_all()
    with precision.if_asked(config):
        return datasets.get(config)


def data_of(config: Conditions, task: Task | None = None) -> Data:
    """Return only the data of :func:`of`."""
    return of(config, task).data


def forget_loaders() -> bool:
    """Drop the user's loaders, which may have a state; return whether there was one."""
    found = [x for x in _all_datasets().values() if x.keeps_custom_loader]
    for datasets in found:
        datasets.drop_all()
    return bool(found)


def has_several_programs(config: Conditions) -> bool:
    """Return whether other data have changed what a run's task computes, so far."""
    versions = _datasets_of(config, task_of(config)).versions
    return versions is not None and len(versions) > 1


# --- without making data ---


def task_of(config: Conditions) -> Task:
    """Return the task of a run; to train it, use :func:`of`."""
    loaded: dict[tuple[str, bool], Task] = caches.command().tasks
    if task := loaded.get((config.task, precision.is_wide(config))):
        return task
    # A module may turn on 64 bits by itself, and that must outlast its import.
    is_asked = config.compute == "float64"
    with precision.wide(True) if is_asked else contextlib.nullcontext():
        task = tasks.load(config.task)
    if caches.is_in_a_command():
        loaded[config.task, precision.is_wide(config)] = task  # as the import left it
    return task


def model_of(config: Conditions) -> optax.Params:
    """Return the shapes and dtypes of the task's parameters."""
    return jax.eval_shape(task_of(config).init, jax.random.key(0))


def size_of(config: Conditions) -> int:
    """Count the task's parameters."""
    return sum(x.size for x in jax.tree.leaves(model_of(config)))


def source_of(config: Conditions) -> tuple[Any, ...]:
    """Return a key that changes with a config's task, or with its files."""
    arguments = map(paths.expand, tasks._read_name(config.task).arguments.values())
    files = [os.stat(x) for x in arguments if isinstance(x, str) and os.path.isfile(x)]
    versions = tuple((x.st_ino, x.st_size, x.st_mtime_ns) for x in files)
    return config.task, os.getcwd(), versions, seed_of(config)


# --- the data that a command keeps ---


class _Split(NamedTuple):
    """The arguments of ``task.data``."""

    seed: int
    workers: int


class _Datasets:
    """Makes the data of one task, and keeps them for later runs.

    Attributes:
        versions: the programs of a user's task, once it has made data; else ``None``.
    """

    def __init__(self, task: Task):
        self.versions: Versions | None = None
        self._task = task
        self._kept: dict[_Split, Inputs] = {}  # the newest last
        self._hashes: dict[_Split, _Hashes] = {}  # they outlast the data

    @property
    def keeps_custom_loader(self) -> bool:
        """Whether the task is the user's, and some kept data have a loader."""
        is_custom = self.versions is not None
        return is_custom and any(x.has_loader for x in self._kept.values())

    def drop_all(self) -> None:
        """Drop the data; they are made again if a run asks for them."""
        self._kept.clear()

    def get(self, config: Conditions) -> Inputs:
        """Return the inputs of a run."""
        split = _Split(seed_of(config), config.workers)
        if split not in self._kept:
            if self.versions is None:
                task, data = self._make(split, config)
            else:
                task, data = self._make_and_compare(split, self.versions)
            self._kept[split] = Inputs(task, data, self._hashes.setdefault(split, {}))
        return self._kept[split]

    def _make(self, split: _Split, config: Conditions) -> tuple[Task, Data]:
        """Make data of a built-in task, or the first data of a user's task."""
        self._make_room()
        data = tasks.data_of(self._task, *split)
        if names.is_own(config.task) and isinstance(data, Data):
            self.versions = Versions(self._task, config, data)
        return self._task, data

    def _make_and_compare(self, split: _Split, versions: Versions) -> tuple[Task, Data]:
        """Make further data of a user's task; drop those that no longer fit it."""
        versions.note_first()
        self._make_room()
        last = next(reversed(self._kept.values()), None)
        fingerprint = last and last.fingerprint  # before a shuffle in place
        data = tasks.data_of(self._task, *split)
        task = versions.current()
        if last and (
            task is not last.task
            or versions.has_host_code
            or _fingerprint.of(last.data) != fingerprint
        ):
            self.drop_all()
        return task, data

    def _make_room(self) -> None:
        """Drop the newest data until the rest is small, and has no loader."""
        kept = self._kept.values()
        while (
            any(x.has_loader for x in kept)
            or sum(x.array_bytes for x in kept) > _MAX_KEPT_BYTES
        ):
            self._kept.popitem()


def _all_datasets() -> dict[tuple[int, bool], _Datasets]:
    """Return those of the command, by their task's id and by 64-bit precision."""
    return caches.command().datasets


def _datasets_of(config: Conditions, task: Task) -> _Datasets:
    if not caches.is_in_a_command():  # the user's code may be edited at any time
        return _Datasets(task)
    key = id(task), precision.is_wide(config)
    return _all_datasets().setdefault(key, _Datasets(task))
