"""Run folders: every run has one, and no command deletes it.

::

    runs/<experiment>/<label>-<hash>-s<seed>/
        config.yaml       the complete config of the run; `bagua-jax run` accepts it
        environment.json  versions, machine, git commit, command line, data, warnings
        metrics.jsonl     one line per step, bit-identical after an interruption
        timing.jsonl      measured seconds of each group of steps
        copies/           second copies of the config and the records, for repairs
        checkpoints/      the newest few, by step
        log.txt           messages with their times, for people
        .failure          why the last attempt failed, until the next one begins
        summary.json      final numbers; written last, so it marks a finished run
    runs/<experiment>/replaced/
        ...               folders of runs that `--overwrite` started again

The config identifies the run in a folder. The hash in the folder's name only makes
names unique; :mod:`.old_names` resolves those of other versions.

All files but environment.json, log.txt and .failure have checksums:
:mod:`bagua_jax.experiments._store.integrity`.
"""

import contextlib
import functools
import glob
import json
import math
import os
import re
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import bagua_jax  # loads `processes` on first use, so --help needs no jax
from bagua_jax._internal import warning
from bagua_jax._internal.old_versions import formats
from bagua_jax._internal.old_versions.runs import documents, format_1, names
from bagua_jax._internal.system import durable, locks, machine, nfs, redaction, stopping
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._store import integrity, moving
from bagua_jax.experiments._store.integrity import (
    CONFIG,
    COPIES,
    METRICS,
    SUMMARY,
    TIMING,
    Journal,
    Mark,
    Newer,
)
from bagua_jax.experiments.config.messages import (
    AGAIN,
    ConfigError,
    RunError,
    describe_exception,
)

if TYPE_CHECKING:
    from rich.console import Console

    from bagua_jax.experiments.tasks import Task

__all__ = [
    "IS_OPTIMIZER",
    "METRICS",
    "REPLACED",
    "SUMMARY",
    "TIMING",
    "UNEQUAL_CLASSES",
    "RunFolder",
    "Stored",
    "find",
    "find_or_name",
    "holding",
    "is_named_after",
    "locked",
    "log",
    "open_run",
    "opened",
    "put_aside",
    "read_run",
    "require_writable",
    "write_config",
    "write_json",
]

SWEEP_LOG = "sweep.log"
"""File of a sweep that says how its runs share programs."""

REPLACED = "replaced"
"""Subfolder of an experiment for runs that `--overwrite` started again."""

IS_OPTIMIZER = "is_optimizer"
"""A summary has this key if its custom algorithm is an optimizer."""

UNEQUAL_CLASSES = "has_unequal_classes"
"""A summary has this key if its balanced accuracy says more than its accuracy."""

OUTER_MODEL = "outer_model"
"""A summary has this key if its results are those of an outer model: the model's path
in the checkpoint."""

OWN_MODELS = "own_models"
"""A summary has this key if its results are those of the clients' own models."""

MEDIAN_STATE = "has_median_state"
"""A summary has this key if its model has the median of the workers' statistics."""

_STAMP_REGEX = re.compile(
    r"# bagua-jax (\S+), format (\d+), run (\w+)\r?$", re.MULTILINE
)


# --- identifying the run in a folder ---


class Stored(NamedTuple):
    """The run in a folder.

    Attributes:
        run: the run, with all arguments that its algorithm has in this version, and
            with its folder and key on disk.
        number: version number of the folder's file format.
        fault: description of the damage in the config, if its second copy was read
            instead.
    """

    run: Run
    number: int
    fault: str = ""


def write_config(folder: Path, run: Run) -> None:
    """Write the config of a run, with the key that identifies the run's records."""
    stamp = f"# bagua-jax {formats.stamp()['version']}, format {formats.FORMAT}"
    text = f"{configs.dump(run)}{stamp}, run {run.key}\n"
    for place in (folder / COPIES / CONFIG, folder / CONFIG):
        integrity.write_text(place, text)


def read_run(folder: Path) -> Stored | None:
    """Read the config of the run in a folder.

    Args:
        folder: folder of a run, written by any version.

    Returns:
        The run, or ``None`` if the folder has no config.

    Raises:
        Newer: if a later version wrote the folder in a newer format.
        RunError: if both copies of the config are damaged.
        ConfigError: if this version does not support the config.
    """
    from bagua_jax.experiments._store import stored_configs

    path, number, stamp, fault = folder / CONFIG, 2, None, ""
    if not path.exists() and not (folder / COPIES / CONFIG).exists():
        return None
    if format_1.is_in(folder):
        number = 1
        _warn_no_checksums(folder.parent)
    else:
        path, stamp, fault = _find_intact_config(folder)
    run = stored_configs.read(path)
    number = int(stamp[2]) if stamp else number
    key = stamp[3] if stamp else stored_configs.key_as_written(path)
    return Stored(run.stored_in(folder, key), number, fault)


@functools.cache
def _warn_no_checksums(experiment: Path) -> None:
    """Warn once per experiment that its files have no checksums."""
    warning.warn(
        f"{experiment}: an earlier version wrote these runs without checksums. They "
        "are read unchecked, and get checksums when a command next writes to them."
    )


def _find_intact_config(folder: Path) -> tuple[Path, re.Match | None, str]:
    """Find an undamaged copy of the config.

    Returns:
        Its path, its version stamp, and a description of the damage in the first copy.
        The description is empty if the first copy is intact.
    """
    faults = []
    for path in (folder / CONFIG, folder / COPIES / CONFIG):
        if not path.exists():
            faults.append(RunError(f"{path} is missing"))
            continue
        stamp = _STAMP_REGEX.search(path.read_bytes().decode(errors="replace"))
        facts = {"version": stamp[1], "format": int(stamp[2])} if stamp else {}
        if reason := formats.newer(facts):
            raise Newer(f"{path} {reason}.")
        try:
            integrity.read_text(path)
        except RunError as error:
            faults.append(error)
        else:
            return path, stamp, "; ".join(map(str, faults))
    raise faults[0]


def find(run: Run, folder: Path | None = None) -> Run:
    """Find the existing folder of a run by comparing configs.

    Two configs describe the same run if they are equal after all arguments are filled
    in, with the names of this version. So a run is found even if a later version added
    or renamed arguments of its algorithm. If a default has changed, and only a run
    with the old default is stored, that one is found; its ``_asked`` is the given run.

    Args:
        run: the run.
        folder: the only folder to look at. By default all folders of the experiment
            with the label and the seed of the run.

    Returns:
        The run with its folder and key on disk, or the unchanged run if it has no
        folder.
    """
    from bagua_jax.experiments._setup import catalog

    nfs.refresh(folder or run.folder)
    if folder is None:
        pattern = f"{run.label}-{'[0-9a-f]' * 8}-s{run.seed}"
        places = dict.fromkeys([run.folder, *sorted(run.folder.parent.glob(pattern))])
    else:
        run, places = run.stored_in(folder, run.key), [folder]
    accepted = str([*catalog.parameters(run.algorithm.name).values()])
    found = []
    for place in places:
        stored = _try_read_run(place, accepted)
        if same := _as_stored(run, stored.run) if stored else _by_name(run, place):
            is_as_asked = same._asked is run._asked
            found.append(((is_as_asked, _newest_saved_step(place)), same))
            if found[-1][0] == (True, math.inf):
                break
    return max(found, key=lambda pair: pair[0])[1] if found else run


def find_or_name(run: Run, label: str) -> Path:
    """Return the folder of an asynchronous run, which need not exist yet.

    It is ``<label>-s<seed>``, so that other commands can name its store. If another
    run has that folder, the name gets the hash of the settings, as for other runs.
    """
    top = Path(run.output) / run.experiment
    plain = top / f"{label}-s{run.seed}"
    hashed = top / names.folder_name(label, names.hashed(run.identity))
    nfs.refresh(plain)
    others = top.glob(f"{glob.escape(label)}-{'[0-9a-f]' * 8}-s{run.seed}")
    for place in sorted(others):
        if _holds(place, run) or place == hashed:
            return place
    return hashed if _holds(plain, run) is False else plain


def _holds(folder: Path, run: Run) -> bool | None:
    """Return whether an asynchronous run is in a folder; ``None`` if nothing tells."""
    with contextlib.suppress(ConfigError, RunError):  # `opened` reports them
        if stored := read_run(folder):
            return _as_stored(run, stored.run) is not None
        for path in folder.glob("steps-*.jsonl"):  # single workers write no config
            for record in integrity.peek(path)[:1]:
                return record.get("run", run.key) == run.key
    return None


def _as_stored(run: Run, stored: Run) -> Run | None:
    """Give a run the folder, key and defaults of a stored one, if it is that run."""
    from bagua_jax.experiments._store import stored_configs

    if not stored_configs.are_same(run, stored):
        earlier = stored_configs.earlier(run, stored.folder)
        if not (same := [x for x in earlier if stored_configs.are_same(x, stored)]):
            return None
        run = same[0]
    return run.stored_in(stored.folder, stored.key)


def _by_name(run: Run, folder: Path) -> Run | None:
    """Recognize a run by the name of its folder, if its config is damaged or newer."""
    from bagua_jax.experiments._store import stored_configs

    if not (folder / METRICS).exists():
        return None
    earlier = stored_configs.earlier(run, folder)
    for meant in *earlier, run:
        if key := names.of_all_versions(run.label, meant.identity).get(folder.name):
            return (earlier or [run])[0].stored_in(folder, key)
    return None


def is_named_after(run: Run, folder: Path) -> bool:
    """Return whether a folder has the name that `bagua-jax run` gives to a run."""
    name = rf"{re.escape(run.label)}-[0-9a-f]{{8}}-s{run.seed}"
    return re.fullmatch(name, folder.name) is not None


def _try_read_run(folder: Path, accepted: str) -> Stored | None:
    """Read the run in a folder, or return ``None`` if it cannot be read.

    The result is cached, because a sweep looks for thousands of runs in thousands of
    folders. It is read again if the config file or the arguments that the algorithm
    accepts have changed.
    """
    for path in (folder / CONFIG, folder / COPIES / CONFIG):
        with contextlib.suppress(OSError):
            facts = path.stat()
            return _read_run_cached(folder, accepted, facts.st_mtime_ns, facts.st_size)
    return None


@functools.cache
def _read_run_cached(folder: Path, *facts: Any) -> Stored | None:
    del facts  # part of the cache's key
    try:
        return read_run(folder)
    except (ConfigError, RunError):
        return None


def _newest_saved_step(folder: Path) -> float:
    """Return the step of a run's newest checkpoint, or infinity if it has finished."""
    if (folder / SUMMARY).exists():
        return math.inf
    names = (path.name for path in folder.glob("checkpoints/*"))
    return max((int(name) for name in names if name.isdecimal()), default=0)


def holding(top: Path, *names: str) -> list[Path]:
    """List the folders at or below ``top`` that contain any of the named files.

    Runs in ``replaced`` are left out, unless ``top`` itself is in that folder. Links
    are followed, and a folder with several paths is listed once.
    """
    found = []
    seen = set()
    roots = [top]
    for root in roots:  # links join this list, so that plain paths come first
        for place, inner, files in os.walk(root):
            if (real := os.path.realpath(place)) in seen:
                inner.clear()
                continue
            seen.add(real)
            inner[:] = sorted(name for name in inner if name != REPLACED)
            roots += filter(Path.is_symlink, (Path(place, name) for name in inner))
            if not {*names}.isdisjoint(files):
                found.append(Path(place))
    return sorted(found)


# --- opening a folder to write to it ---


def require_writable(folder: Path) -> None:
    """Make a folder, and check that files can be written to it.

    Raises:
        RunError: if the folder cannot be created or written to.
    """
    try:
        durable.make_folders(folder)
        with tempfile.TemporaryFile(dir=folder):
            pass
    except OSError as error:
        raise RunError(
            f"output: cannot write to {folder}: {error.strerror}. Choose another "
            "folder with --output."
        ) from None


def opened(
    run: Run,
    *,
    overwrite: bool,
    folder: Path | None = None,
    say: Callable[[str], None] = lambda message: None,
) -> Run:
    """Open or make the folder of a run, to write to it.

    A folder of format 1 is converted to the current format. A damaged config is written
    again, which is safe because all other files state which run they belong to.

    Args:
        run: the run, as returned by :func:`find`.
        overwrite: whether to move the folder's contents to ``replaced`` first.
        folder: the folder to open, by default the run's.
        say: prints a message.

    Returns:
        The run, with the folder and key on disk, and the defaults that it began with.

    Raises:
        RunError: if the folder holds another run, or a config that this version does
            not support.
        OSError: if the folder cannot be written to.
    """
    from bagua_jax.experiments._store import sealing, stored_configs

    folder = run.folder if folder is None else folder
    durable.make_folders(folder)
    if overwrite and (aside := _move_aside(folder)):
        say(f"moved the earlier run in {folder} to {aside}")
    try:
        found = read_run(folder)
    except Newer:
        raise
    except RunError as error:
        log(folder, f"{error}; written again")
        found = None
    except ConfigError as error:
        raise RunError(f"this version does not support {error} {AGAIN}") from None
    if found is None:
        run = run.stored_in(folder, run.key)
        if not (folder / "environment.json").exists():
            facts = {"format": formats.FORMAT} | machine.environment()
            write_json(folder / "environment.json", facts)
        write_config(folder, run)
        return run
    if (same := _as_stored(run, found.run)) is None:
        raise RunError(f"{folder / CONFIG} belongs to another run. {AGAIN}")
    run = same
    if kept := stored_configs.kept_in_words(run):
        say(
            f"an earlier version began this run, so it keeps {kept}. --overwrite "
            "starts it again with today's defaults."
        )
    sealing.seal(run, folder)
    if found.fault:
        log(folder, f"{found.fault}; written again")
    if found.fault or found.number < formats.FORMAT:
        write_config(folder, run)
    return run


def open_run(run: Run, *, overwrite: bool, folder: Path | None = None) -> Path:
    """Return the folder that :func:`opened` opens."""
    return opened(run, overwrite=overwrite, folder=folder).folder


def as_begun(task: "Task", folder: Path) -> "Task":
    """Return a task as it was defined in the version that started the run.

    Args:
        task: task of the run.
        folder: folder of the run.
    """
    nfs.refresh(folder)
    return task._replace(**documents.parts_of_the_task(folder))


def _move_aside(folder: Path) -> Path | None:
    """Move the contents of a locked folder to ``replaced``, without the lock file."""
    if not any(path.name != moving.LOCK_FILE for path in folder.iterdir()):
        return None
    aside = put_aside(folder)
    durable.make_folders(folder)
    if (aside / moving.LOCK_FILE).exists():
        durable.rename(aside / moving.LOCK_FILE, folder / moving.LOCK_FILE)
    return aside


def put_aside(path: Path) -> Path:
    """Move a file or folder of an experiment to ``replaced``; return its new path."""
    if path.is_dir():  # a run, which would be trained again
        stopping.require_no_request()
    top = path.parent / REPLACED
    durable.make_folders(top)
    number = 1
    while (aside := top / f"{path.stem}-{number}{path.suffix}").exists():
        number += 1
    moving.move(path, aside)
    durable.sync(path.parent)
    return aside


class InUse(RunError):
    """Another process holds the lock of a run's folder."""


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Lock a run folder against other processes.

    The lock ends with the process. If the system has no locks, this only warns.

    Raises:
        InUse: if another process holds the lock.
    """
    nfs.refresh(folder)
    durable.make_folders(folder)
    with open(folder / moving.LOCK_FILE, "w") as file:
        try:
            risk = "Do not start the same run twice at the same time."
            locks.lock(file, wait=False, risk=risk)
        except BlockingIOError:
            raise InUse(
                f"another process is working in {folder}. Wait until it has ended, or "
                "choose another folder with --output."
            ) from None
        nfs.refresh(folder)  # the last holder may have written until now
        yield


def write_json(path: Path, value: Any) -> None:
    """Write a JSON file atomically."""
    integrity.write_whole(path, json.dumps(value, indent=2, allow_nan=False) + "\n")


def log(folder: Path, message: str, name: str = "log.txt") -> None:
    """Append a line with the time to a log, by default that of a run."""
    with open(folder / name, "a", encoding="utf-8") as file:
        file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {redaction.hide(message)}\n")


# --- failures, for other processes and jobs ---

_FAILURE = ".failure"


def note_failure(folder: Path, error: Exception, *, is_of_run: bool = True) -> None:
    """Log an error and store it for :func:`failure_of`, unless the disk is full.

    Args:
        folder: folder of the run. If it is missing, nothing is written.
        error: the error. One from the user's code is logged with its traceback.
        is_of_run: if false, the error is only logged.
    """
    if isinstance(error, ConfigError | RunError | OSError):
        reason = details = str(error)
    else:
        reason = describe_exception(error)
        details = "".join(traceback.format_exception(error))
    with contextlib.suppress(OSError):
        log(folder, f"failed: {details}")
        if is_of_run and not (folder / SUMMARY).exists():
            write_json(folder / _FAILURE, {"reason": redaction.hide(reason)})


def failure_of(folder: Path) -> str | None:
    """Return why the last attempt at a run failed; ``None`` if none has said so."""
    return integrity.glance(folder / _FAILURE).get("reason")


def forget_failure(folder: Path) -> None:
    """Delete the record of a failure, because another attempt begins."""
    (folder / _FAILURE).unlink(missing_ok=True)


# --- the folder of a run in progress ---


class RunFolder:
    """The folder of a run in progress: its log, records and summary.

    With several processes, only the first one reads and writes files.

    Args:
        run: the run.
        console: prints the messages that also go to the log.
        afresh: whether the run will start again, and so takes no stored key.

    Attributes:
        run: the run, with its folder and key on disk.
        path: path of the folder.
    """

    def __init__(self, run: Run, console: "Console", *, afresh: bool = False):
        from bagua_jax.experiments._store import stored_configs

        def look() -> tuple[str, str, dict[str, Any]]:
            found = find(run)
            key = run.key if afresh else found.key
            return str(found.folder), key, stored_configs.kept(found)

        path, key, kept = bagua_jax.processes.from_first(look)
        self.path, self._console = Path(path), console
        if afresh or not (self.path / SUMMARY).exists():
            stopping.require_no_request()
        self.run = stored_configs.keeping(kept, run).stored_in(self.path, key)

    def drop_earlier_defaults(self) -> None:
        """Move a run with earlier defaults to ``replaced``, and turn to today's run."""
        from bagua_jax.experiments._store import stored_configs

        if self.run._asked is None:
            return

        def put_away() -> str:
            with locked(self.path):
                return str(put_aside(self.path))

        aside = bagua_jax.processes.from_first(put_away, RunError)
        self._console.print(
            f"{self.run.label}: moved the earlier run in {self.path} to {aside}",
            soft_wrap=True,
        )
        self.run = stored_configs.as_new(self.run)
        self.path = self.run.folder

    def enter(
        self, stack: contextlib.ExitStack, *, overwrite: bool
    ) -> dict[str, Any] | None:
        """Lock and open the folder, and return the summary of a finished run.

        Args:
            stack: unlocks the folder when it closes.
            overwrite: as in :func:`opened`. The errors of that function and of
                :func:`locked` are raised here, too.
        """
        stack.enter_context(locked(self.path))
        self.run = opened(self.run, overwrite=overwrite, say=self.say)
        summary = self.summary()
        if summary is None:
            by = "bagua-jax {version}, format {format}".format(**formats.stamp())
            log(self.path, f"starts: {' '.join(sys.argv)} ({by})")
            forget_failure(self.path)
        return summary

    def note(self, message: str) -> None:
        """Write a message only to the run's log."""
        if bagua_jax.processes.is_first():
            log(self.path, message)

    def say(self, message: str) -> None:
        """Write a message to the console and to the run's log."""
        self.note(message)
        self._console.print(f"{self.run.label}: {message}", soft_wrap=True)

    def failed(self, error: Exception) -> None:
        """Record why the run failed, in every process."""
        nfs.refresh(self.path)
        # Only the first process knows the cause of an error that it has shared.
        is_copy = type(error) is RunError and not bagua_jax.processes.is_first()
        # If the folder is in use, a second command has failed, and not the run.
        is_in_use = isinstance(error, InUse) or isinstance(error.__cause__, InUse)
        note_failure(self.path, error, is_of_run=not (is_copy or is_in_use))

    @functools.cached_property
    def _old_records(self) -> dict[str, integrity.Records]:
        """The records that existed when the run was opened, by file name."""
        names = (METRICS, TIMING) if bagua_jax.processes.is_first() else ()
        return {k: integrity.read(self.path / k, self.run.key) for k in names}

    def differ_from(self, marks: Mapping[str, Mark]) -> str:
        """Return why the records differ from ``marks``, or an empty string.

        A mark is the number of records in a file, and the checksum of the last one.
        """
        faults = (
            self._old_records[name].differ_from(mark) for name, mark in marks.items()
        )
        return "; ".join(filter(None, faults))

    @contextlib.contextmanager
    def journals(self, marks: Mapping[str, Mark]) -> Iterator[dict[str, Journal]]:
        """Open the records for writing, by file name.

        Args:
            marks: count and last checksum of the records to keep, by file name. Later
                records are dropped. Without marks all records are dropped.
        """
        with contextlib.ExitStack() as files:
            journals = {}
            for name, found in self._old_records.items():
                if found.fault:
                    self.say(f"{found.fault}; computed again from the checkpoint")
                elif found.mended:
                    self.say(f"{found.mended}; restored from the other copy")
                kept = found.records[: marks[name][0] if marks else 0]
                journal = Journal(self.path / name, self.run.key, kept, durable=False)
                journals[name] = files.enter_context(journal)
            yield journals

    def summary(self) -> dict[str, Any] | None:
        """Read the summary of a finished run, and repair damaged copies of its records.

        Returns:
            ``None`` if the run has not finished, or if its summary or both copies of
            its records are damaged. It then continues from a checkpoint.
        """
        try:
            found = integrity.read_document(self.path / SUMMARY, self.run.key)
        except Newer:
            raise
        except RunError as error:
            self.say(f"{error}; written again")
            return None
        if found is None:
            return None
        if fault := self.differ_from(found.marks):
            self.say(f"{fault}; the run continues from an earlier checkpoint")
            return None
        if any(
            (len(own.checks), own.fault, own.mended) != (found.marks[name][0], "", "")
            for name, own in self._old_records.items()
        ):
            with self.journals(found.marks):
                pass
        return found.value

    def finish(self, summary: Mapping[str, Any], marks: Mapping[str, Mark]) -> None:
        """Write the summary, with the count and last checksum of the run's records."""
        integrity.write_document(self.path / SUMMARY, summary, self.run.key, marks)
        log(self.path, "finished")
