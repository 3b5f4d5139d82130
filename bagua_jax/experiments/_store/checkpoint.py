"""Checkpoints: everything that the next step of a run needs.

A checkpoint holds the train state: parameters, optimizer, error feedback, replicas,
counters and keys, by their paths in the state. The order of the data is a function of
seed and step, so it is not stored. ``seal.json`` is written last. It holds the identity
of the run, hashes of all files, and the marks of the run's records (their number and
last checksum). So a checkpoint that is incomplete, damaged, from another run, or does
not fit the records is recognized before it is used.

Synchronous workers save one checkpoint. Each process writes the state of its own
workers, and leaves that all workers share are written once. Any number of processes can
read the checkpoint (:mod:`bagua_jax.processes.shard_files`). Asynchronous workers save
separately, because they must not wait for one another. Each writes one NumPy file,
followed by the SHA-256 of its bytes.
"""

import contextlib
import hashlib
import io
import json
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax import processes
from bagua_jax._internal.old_versions import formats
from bagua_jax._internal.old_versions.runs import checkpoints, orbax_files
from bagua_jax._internal.system import durable, nfs
from bagua_jax.experiments._config import key_of
from bagua_jax.experiments._store.integrity import (
    Document,
    Mark,
    Newer,
    Unchecked,
    read_document,
    replacing,
    write_document,
)
from bagua_jax.experiments.config.messages import AGAIN, RunError
from bagua_jax.processes import shard_files
from bagua_jax.saving import difference, from_arrays, to_arrays

Arrays = dict[str, np.ndarray]
"""The leaves of a train state, by their paths."""


@contextlib.contextmanager
def _explain_write_errors(step: int, to: Path, before: str) -> Iterator[None]:
    """Explain in one line why a step cannot be saved, and which checkpoint remains."""
    try:
        yield
    except OSError as error:
        cause = error.__cause__ if error.strerror is None else error
        reason = getattr(cause, "strerror", None)
        if reason is None:
            raise
        rest = (
            "There is no earlier checkpoint: the same command starts from the beginning"
        )
        if before:
            rest = f"{before} is complete: the same command continues from it"
        if durable.lacks_space(cause):
            rest += " once there is room"
        raise OSError(
            f"checkpoint: step {step} cannot be written to {to}: {reason}. {rest}."
        ) from error


def _state_from_arrays(arrays: Mapping[str, Any], like: Any, where: Path) -> Any:
    """Make a state from stored arrays, of this version or an earlier one."""
    try:
        return from_arrays(arrays, like)
    except ValueError:
        mismatch = difference(arrays, to_arrays(like))
        if mismatch is None:
            raise
    path, there, here = mismatch
    raise RunError(
        f"the checkpoint {where} does not fit this run's state: leaf {path} is "
        f"{here} here, and {there} in the checkpoint. {AGAIN}"
    )


# --- synchronous workers ---

_SEAL = "seal.json"  # written last: it marks a complete checkpoint
_ARRAYS_FOLDER = "default"


def save(
    folder: Path,
    step: int,
    state: Any,
    identity: dict[str, Any],
    marks: Mapping[str, Mark] | None = None,
    *,
    keep: int,
    run: str = "",
) -> None:
    """Write a checkpoint, then delete all but the newest few.

    Every process must call it.

    Args:
        folder: folder of the checkpoints.
        step: optimizer steps taken.
        state: tree of arrays.
        identity: identity of the run, as JSON.
        marks: record count and last checksum of each file of records, by file name.
        keep: number of checkpoints to keep.
        run: the run's key.

    Raises:
        OSError: if the disk is full, or cannot be written to for another reason.
    """
    place = folder.absolute() / str(step)
    complete = complete_steps(folder)
    before = f"The checkpoint of step {complete[0]}" if complete else ""
    with _explain_write_errors(step, folder, before):
        shard_files.write(place / _ARRAYS_FOLDER, to_arrays(state))
        hashes = _hash_in_each_process(place)
        if not processes.is_first():
            return
        files = {
            path.relative_to(place).as_posix(): (digest or _hash(path)).hex()
            for path, digest in sorted(hashes.items())
        }
        seal = {"key": run, "identity": identity, "files": files}
        write_document(place / _SEAL, seal, str(step), marks)
    for old in _list_steps(folder)[keep:]:
        _delete_checkpoint(folder / str(old))


def _list_steps(folder: Path) -> list[int]:
    """List the steps of all checkpoints, complete or not, the newest first."""
    nfs.refresh(folder)
    names = [path.name for path in folder.glob("*")]
    return sorted((int(name) for name in names if name.isdecimal()), reverse=True)


def complete_steps(folder: Path) -> list[int]:
    """List the steps of checkpoints that were written to the end, the newest first."""
    steps = _list_steps(folder)
    for step in steps:
        nfs.refresh(folder / str(step))
    return [step for step in steps if (folder / str(step) / _SEAL).exists()]


def _hash(path: Path) -> bytes:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _hash_in_each_process(place: Path) -> dict[Path, bytes]:
    """Let each process hash its file of a checkpoint; an unreadable one gets b""."""
    folder = place / _ARRAYS_FOLDER
    nfs.refresh(folder)
    paths = [shard_files._file_of(k, folder) for k in range(processes.count())]
    row = np.zeros(hashlib.sha256().digest_size, np.uint8)
    with contextlib.suppress(OSError):
        row = np.frombuffer(_hash(paths[jax.process_index()]), np.uint8)
    rows = processes.fetch(row[None])
    return {
        path: row.tobytes() if row.any() else b""
        for path, row in zip(paths, rows, strict=True)
    }


def restore(
    folder: Path,
    like: Any,
    identity: dict[str, Any],
    *,
    trouble: Callable[[dict[str, Mark]], str] = lambda marks: "",
    say: Callable[[str], None],
    run: str = "",
    convert: Callable[[Any, int, Any], Any] | None = None,
    migration: Callable[[int], Callable[[Any], Any] | None] | None = None,
) -> tuple[int, Any, dict[str, Mark]]:
    """Read the newest usable checkpoint, and delete newer ones.

    Every process must call it; the first one chooses the checkpoint.

    Args:
        folder: folder of the checkpoints.
        like: tree of arrays with the structure, dtypes and placement of the state.
        identity: identity of the run. A checkpoint must have the same identity or key.
        trouble: takes the marks (record counts and last checksums) of a checkpoint.
            Returns why the run's records do not match them, or an empty string.
        say: prints a message about each checkpoint that is skipped.
        run: the run's key.
        convert: ``(arrays, step, like) -> state``, for a state that is saved in another
            form. It raises ``ValueError`` if the arrays do not fit.
        migration: takes the checkpoint's step. Returns ``arrays -> arrays`` if they are
            in the units of an earlier version, else ``None``.

    Returns:
        Step, state and marks; ``(0, like, {})`` if there is no complete checkpoint.

    Raises:
        RunError: if a checkpoint belongs to another run, or if there are complete
            checkpoints and none is usable. Nothing is deleted then.
    """
    steps = processes.from_first(lambda: complete_steps(folder), RunError)
    hashes = _hash_in_each_process(folder / str(steps[0])) if steps else {}
    step, marks = processes.from_first(
        lambda: _select_checkpoint(folder, identity, trouble, say, run, hashes),
        RunError,
    )
    if not step:
        return 0, like, {}
    stored, placed = folder / str(step) / _ARRAYS_FOLDER, to_arrays(like)
    nfs.refresh(stored)
    migrate = migration(step) if migration else None

    def read_whole() -> dict[str, np.ndarray]:
        arrays = _read_arrays(shard_files.read, stored)
        return migrate(arrays) if migrate else arrays

    if convert:
        try:
            return step, convert(read_whole(), step, like), marks
        except ValueError as error:
            raise RunError(
                f"the checkpoint {stored.parent} does not fit this run's state: "
                f"{str(error).rstrip('.')}. {AGAIN}"
            ) from None
    if (
        not migrate
        and difference(_read_arrays(shard_files.find, stored), placed) is None
    ):
        arrays = _read_arrays(shard_files.read, stored, placed)
    else:  # an earlier version had other fields: convert them in each process's memory
        whole = checkpoints.in_layout_of(placed, read_whole(), stored.parent)
        state = _state_from_arrays(whole, like, stored.parent)
        arrays = {path: _place(x, placed[path]) for path, x in to_arrays(state).items()}
    return step, from_arrays(arrays, like), marks


def _place(x: jax.Array, like: jax.Array) -> jax.Array:
    """Give a converted leaf the sharding of the state's."""
    if not x.is_fully_addressable:  # a new field, made from the state of all processes
        return jax.device_put(x, like.sharding)
    rows = np.asarray(x)
    return jax.make_array_from_callback(x.shape, like.sharding, rows.__getitem__)


def _read_arrays(get: Callable[..., Any], *args: Any) -> Any:
    """Read stored arrays; raise RunError if their format needs a missing package."""
    try:
        return get(*args)
    except ModuleNotFoundError as error:
        raise RunError(str(error)) from None


def _select_checkpoint(
    folder: Path,
    identity: dict[str, Any],
    trouble: Callable[[dict[str, Mark]], str],
    say: Callable[[str], None],
    run: str,
    hashes: Mapping[Path, bytes] | None = None,
) -> tuple[int, dict[str, Mark]]:
    """Find the newest usable checkpoint (0 if there is none), and delete newer ones."""
    skipped, reasons = [], []
    for step in _list_steps(folder):
        place = folder / str(step)
        seal, fault = _verify_seal(place, hashes)
        if seal is not None:
            _require_same_run(seal.value, identity, run, place)
            fault = trouble(seal.marks)
        if seal is not None and not fault:
            _delete_skipped(skipped, say)
            return step, seal.marks
        if fault:
            reasons.append(fault)
            fault = (
                f"is damaged: {fault}" if seal is None else f"cannot be used: {fault}"
            )
        skipped.append((place, fault or "is incomplete"))
    if reasons:
        raise RunError(
            f"no checkpoint in {folder} can be used to continue: {'; '.join(reasons)}. "
            f"{AGAIN}"
        )
    _delete_skipped(skipped, say)
    return 0, {}


def _delete_skipped(
    skipped: list[tuple[Path, str]], say: Callable[[str], None]
) -> None:
    for place, fault in skipped:
        say(f"checkpoint {place.name} {fault}; looking for an older one")
        _delete_checkpoint(place)


def _delete_checkpoint(place: Path) -> None:
    # Delete seal.json first, so that a partly deleted checkpoint counts as incomplete.
    (place / _SEAL).unlink(missing_ok=True)
    durable.sync(place)
    shutil.rmtree(place)


def newest(folder: Path) -> tuple[int, dict[str, np.ndarray]]:
    """Read the arrays of the newest checkpoint, to use them elsewhere.

    Args:
        folder: folder of the checkpoints.

    Returns:
        Steps taken, and arrays by their paths in the train state, as ``to_arrays``
        gives them. Paths of parameters begin with ``.params``.

    Raises:
        RunError: if there is no checkpoint, or it is damaged.
    """
    nfs.refresh(folder)
    if not folder.exists():
        raise RunError(f"there is no folder {folder}.")
    steps = complete_steps(folder) or _list_steps(folder)  # a kill may leave a part
    if not steps:
        raise RunError(f"there is no checkpoint in {folder}.")
    place = folder / str(steps[0])
    seal, fault = _verify_seal(place)
    if seal is None:
        raise RunError(f"the checkpoint {place} is damaged: {fault or 'incomplete'}.")
    return steps[0], _read_arrays(shard_files.read, place / _ARRAYS_FOLDER)


def _verify_seal(
    place: Path, hashes: Mapping[Path, bytes] | None = None
) -> tuple[Document | None, str]:
    """Read a checkpoint's ``seal.json``, and check the files that it names.

    Files that are in ``hashes`` are not read again.

    Returns:
        ``(seal, "")`` for an intact checkpoint, ``(None, first damaged file)`` for a
        damaged one, and ``(None, "")`` for an incomplete one.
    """
    try:
        seal = read_document(place / _SEAL, place.name)
    except Newer:
        raise
    except Unchecked as error:
        value = json.loads((place / _SEAL).read_text("utf-8"))
        if not isinstance(value, dict) or "files" not in value:
            return None, str(error)
        seal = Document(value, {})  # format 1: its hashes are checked below
    except RunError as error:
        return None, str(error)
    if seal is None:
        return None, ""
    for name, sealed in sorted(seal.value["files"].items()):
        path = place / name
        if path.name == orbax_files.COMMIT_MARKER:
            continue
        if not path.is_file():
            return None, f"{path} is missing"
        if ((hashes or {}).get(path) or _hash(path)).hex() != sealed:
            return None, f"{path} was altered"
    return seal, ""


def _require_same_run(
    seal: dict[str, Any], expected: dict[str, Any], run: str, where: Path
) -> None:
    """Raise if a checkpoint belongs to another run.

    ``expected`` is the run's identity: the settings that determine its results. ``run``
    is its key, a hash of them. An earlier version of this package may have stored other
    settings for the same run, so a checkpoint with the same key is also accepted.
    """
    found = seal["identity"]
    if run and seal.get("key", key_of(found)) == run:
        return
    different = [
        f"{key} is {found.get(key)!r} there and {expected.get(key)!r} here"
        for key in sorted({*found, *expected})
        if found.get(key) != expected.get(key)
    ]
    if different:
        raise RunError(
            f"the checkpoint {where} was written by another run: "
            f"{'; '.join(different)}. {AGAIN}"
        )


# --- asynchronous workers ---

_TRAILER_PREFIX = b"\nsha256:"
_TRAILER_BYTES = len(_TRAILER_PREFIX) + 64


class WorkerCheckpoint(NamedTuple):
    """The checkpoint of an asynchronous worker.

    Attributes:
        path: path of the file.
        steps: local steps taken.
        marks: record count and last checksum of each of the worker's journals when the
            checkpoint was saved, by file name.
        arrays: saved arrays, by path in the worker's state.
    """

    path: Path
    steps: int
    marks: dict[str, Mark]
    arrays: dict[str, np.ndarray]

    def state(self, like: Any) -> Any:
        """Return the state, a tree with the structure of ``like``.

        Raises:
            RunError: if it has other leaves, shapes or dtypes.
        """
        return _state_from_arrays(self.arrays, like, self.path)


def save_worker(
    folder: Path,
    worker: int,
    steps: int,
    state: Any,
    run: str = "",
    marks: Mapping[str, Mark] | None = None,
) -> None:
    """Save the state of an asynchronous worker, and replace its previous one.

    Args:
        folder: folder of the run.
        worker: its index.
        steps: local steps taken.
        state: tree of arrays.
        run: the run's key.
        marks: record count and last checksum of each journal, by file name.

    Raises:
        OSError: if it cannot be written. The previous state is kept.
    """
    arrays = {path: np.asarray(x) for path, x in to_arrays(state).items()}
    write_worker(folder, worker, steps, arrays, run, marks or {})


def write_worker(
    folder: Path,
    worker: int,
    steps: int,
    arrays: Mapping[str, np.ndarray],
    run: str,
    marks: Mapping[str, Mark],
) -> None:
    """Save like :func:`save_worker`, but take a mapping from paths to arrays."""
    about = {"run": run, "worker": worker, "steps": steps, "marks": dict(marks)}
    about |= formats.stamp()
    path = _worker_checkpoint_path(folder, worker)
    before = "The worker's previous checkpoint" if path.exists() else ""
    with _explain_write_errors(steps, path, before), replacing(path) as file:
        np.savez(file, about=json.dumps(about), **arrays)  # pyright: ignore
        file.seek(0)
        check = hashlib.file_digest(file, "sha256").hexdigest()  # pyright: ignore
        file.write(_TRAILER_PREFIX + check.encode())


def load_worker(folder: Path, worker: int, run: str = "") -> WorkerCheckpoint | None:
    """Read the state of an asynchronous worker, or ``None`` if it has saved none.

    Args:
        folder: folder of the run.
        worker: its index.
        run: the run's key.

    Raises:
        RunError: if the file is damaged, or belongs to another worker.
    """
    path = _worker_checkpoint_path(folder, worker)
    try:
        whole = path.read_bytes()
    except FileNotFoundError:
        return None
    if whole[-_TRAILER_BYTES:-64] != _TRAILER_PREFIX:
        raise RunError(
            f"{path} cannot be read: its end, with the checksum, is missing. {AGAIN}"
        )
    body = memoryview(whole)[:-_TRAILER_BYTES]
    if hashlib.sha256(body).hexdigest().encode() != whole[-64:]:
        raise RunError(f"{path} cannot be read: it was altered. {AGAIN}")
    with np.load(io.BytesIO(body)) as file:
        arrays = {name: file[name] for name in file.files}
    about = json.loads(str(arrays.pop("about")))
    if reason := formats.newer(about):
        raise Newer(f"{path} {reason}.")
    if (about["run"], about["worker"]) != (run, worker):
        raise RunError(
            f"{path} belongs to worker {about['worker']} of run {about['run']!r}; this "
            f"is worker {worker} of run {run!r}. {AGAIN}"
        )
    return WorkerCheckpoint(path, about["steps"], about["marks"], arrays)


def _worker_checkpoint_path(folder: Path, worker: int) -> Path:
    return folder / f"saved-{worker}.npz"
