"""The task and the data of a run, in its precision. Commands get them only here.

A command loads a task once, and makes and hashes its data once for each seed. Large
data are kept only until the next are made, so commands take their runs seed by seed.
"""

import contextlib
import functools
import math
import os
from typing import Any

import jax
import numpy as np
import optax

from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Conditions, names, paths
from bagua_jax.experiments._config.strict_yaml import read_call_text
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup.data import precision
from bagua_jax.experiments._setup.data.split_seed import seed_of
from bagua_jax.experiments._setup.data.task_versions import Versions
from bagua_jax.experiments.tasks import Data, Task, _fingerprint

_MAX_KEPT_BYTES = 2**29  # of the data of other seeds


_Hashes = dict[_fingerprint.Fingerprint, _fingerprint.Exact]


class Inputs:
    """Data, and their task as it is after it has made them.

    ``hashes`` are those of earlier data of this task for the same seed and workers.
    """

    def __init__(self, task: Task, data: Data, hashes: _Hashes | None = None):
        self.task = task
        self.data = data
        self._hashes = {} if hashes is None else hashes

    @functools.cached_property
    def fingerprint(self) -> _fingerprint.Fingerprint:
        """The data up to rounding."""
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


def of(config: Conditions, task: Task | None = None) -> Inputs:
    """Return the inputs for a run's seed and workers, by default from its own task.

    Trace this task before asking for other data, which may change what it computes.

    Raises:
        ConfigError: if the task cannot be loaded.
        RunError: if its data fail.
    """
    maker = _maker_of(config, task or task_of(config))
    makers: dict[tuple, _Maker] = caches.command().datasets
    for other in makers.values():
        if other is not maker:
            other.kept.clear()
    with precision.if_asked(config):
        return maker.inputs(config)


def task_of(config: Conditions) -> Task:
    """Return the task of a run without making data; to train it, use :func:`of`."""
    tasks_known: dict[tuple, Task] = caches.command().tasks
    if known := tasks_known.get((config.task, precision.is_wide(config))):
        return known
    # A module may turn on 64 bits by itself, and that must outlast its import.
    is_asked = config.compute == "float64"
    with precision.wide(True) if is_asked else contextlib.nullcontext():
        task = tasks.load(config.task)
    if caches.is_in_a_command():
        tasks_known[config.task, precision.is_wide(config)] = task
    return task


def data_of(config: Conditions, task: Task | None = None) -> Data:
    """Return only the data of :func:`of`."""
    return of(config, task).data


def forget_loaders() -> bool:
    """Drop the user's loaders, which may have a state; return whether there was one."""
    found = False
    makers: dict[tuple, _Maker] = caches.command().datasets
    for maker in makers.values():
        sizes = (_bytes(x.data) for x in maker.kept.values())
        if maker.versions is not None and math.inf in sizes:
            maker.kept.clear()
            found = True
    return found


def has_several_programs(config: Conditions) -> bool:
    """Return whether other data have changed what a run's task computes, so far."""
    return len(_maker_of(config, task_of(config)).versions or ()) > 1


def model_of(config: Conditions) -> optax.Params:
    """Return the shapes and dtypes of the task's parameters."""
    return jax.eval_shape(task_of(config).init, jax.random.key(0))


def size_of(config: Conditions) -> int:
    """Count the task's parameters."""
    return sum(x.size for x in jax.tree.leaves(model_of(config)))


def source_of(config: Conditions) -> tuple[Any, ...]:
    """Return a key that changes with a config's task, or with its files."""
    values = map(paths.expand, (read_call_text(config.task) or {}).values())
    files = [os.stat(x) for x in values if isinstance(x, str) and os.path.isfile(x)]
    versions = tuple((x.st_ino, x.st_size, x.st_mtime_ns) for x in files)
    return config.task, os.getcwd(), versions, seed_of(config)


def _maker_of(config: Conditions, task: Task) -> "_Maker":
    if not caches.is_in_a_command():
        return _Maker(task)
    key = id(task), precision.is_wide(config)
    makers: dict[tuple, _Maker] = caches.command().datasets
    return makers.setdefault(key, _Maker(task))


class _Maker:
    """Makes the data of one task, and keeps them by seed and workers."""

    def __init__(self, task: Task):
        self.kept: dict[tuple[int, int], Inputs] = {}
        self.versions: Versions | None = None
        self._task = task
        self._hashes: dict[tuple[int, int], _Hashes] = {}

    def inputs(self, config: Conditions) -> Inputs:
        key = seed_of(config), config.workers
        if key in self.kept:
            return self.kept[key]
        if self.versions is not None:
            self.versions.note_first()
        while sum(_bytes(x.data) for x in self.kept.values()) > _MAX_KEPT_BYTES:
            self.kept.popitem()
        last = next(reversed(self.kept.values()), None)
        before = last and last.fingerprint
        task = self._task
        data = tasks.data_of(task, *key)
        if self.versions is not None:
            task = self.versions.current()
            if last and (
                task is not last.task
                or self.versions.has_host_code
                or _fingerprint.of(last.data) != before  # as by a shuffle in place
            ):
                self.kept.clear()
        elif names.is_own(config.task) and isinstance(data, Data):
            self.versions = Versions(task, config, data)
        self.kept[key] = Inputs(task, data, self._hashes.setdefault(key, {}))
        return self.kept[key]


def _bytes(data: Data) -> float:
    """Return the memory of data; a loader may hold any amount."""
    leaves = (x for x in jax.tree.leaves(data) if not np.isscalar(x))
    return sum(
        x.nbytes if isinstance(x, np.ndarray | jax.Array) else math.inf for x in leaves
    )
