"""Read and convert run folders of format 1, which commit 2ad59cb wrote.

Files of format 1 have no checksums, run keys or format numbers, and the records of
asynchronous runs use different field names. :func:`read` converts a finished run in
memory, without changing its files.
:func:`seal` rewrites a folder in the current format before a command continues the run.
"""

import math
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.experiments import tasks
from bagua_jax.experiments.config import Run
from bagua_jax.experiments.config.messages import AGAIN, RunError
from bagua_jax.experiments.runs._files import checkpoint, integrity
from bagua_jax.experiments.runs._files.integrity import (
    CONFIG,
    COPIES,
    METRICS,
    SUMMARY,
    TIMING,
    Journal,
)

_CONVERSION_MARKER = "# bagua-jax: checksums are being added\n"
"""Last line of a config while its folder is being converted."""


def is_older(folder: Path) -> bool:
    """Return whether a folder has format 1: no checksums and no copies."""
    try:
        text = (folder / CONFIG).read_bytes()
    except FileNotFoundError:
        return False
    if integrity.COMMENT.encode() in text:
        return False
    return not (folder / COPIES).exists() or text.endswith(_CONVERSION_MARKER.encode())


# --- finished runs ---


class Contents(NamedTuple):
    """The results in a run folder, in the current format.

    Attributes:
        summary: ``None`` if the run has not finished.
        journals: metrics and timing records, by file name.
    """

    summary: dict[str, Any] | None
    journals: dict[str, list[dict[str, Any]]]


def read(run: Run, folder: Path) -> Contents:
    """Read the summary and the records of a run."""
    summary = integrity.glance(folder / SUMMARY) or None
    metrics, timing = (_read_records(folder / name) for name in (METRICS, TIMING))
    if any("steps/max" in record for record in metrics):  # asynchronous workers
        metrics = [_with_integer_step(record) for record in metrics]
        timing = timing or [
            {
                "step": after["step"],
                "steps": after["step"] - before["step"],
                "seconds": after["seconds"] - before["seconds"],
            }
            for before, after in pairwise(metrics)
        ]
        if summary is not None and "algorithm" not in summary:
            summary = _complete_async_summary(summary, metrics[-1], run, folder)
    return Contents(summary, {METRICS: metrics, TIMING: _drop_repeated_steps(timing)})


def _read_records(path: Path) -> list[dict[str, Any]]:
    """Read the records of a JSON Lines file, up to the first incomplete line."""
    added = ("format", "run", "check")  # fields left by an interrupted conversion
    found = integrity.peek(path)
    return [{k: v for k, v in each.items() if k not in added} for each in found]


def _with_integer_step(record: dict[str, Any]) -> dict[str, Any]:
    own = dict(record)
    return {"step": round(own.pop("steps/mean", own.get("step", 0)))} | own


def _drop_repeated_steps(timing: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Drop times of steps that were repeated after an interruption."""
    found: list[dict[str, Any]] = []
    for record in timing:
        while found and found[-1]["step"] > record["step"] - record["steps"]:
            found.pop()
        found.append(record)
    return found


def _complete_async_summary(
    summary: dict[str, Any], last: Mapping[str, Any], run: Run, folder: Path
) -> dict[str, Any]:
    """Add the missing fields to the summary of an asynchronous run."""
    own = {k: v for k, v in summary.items() if k not in ("label", "steps/mean")}
    return {
        "label": folder.name.removesuffix(f"-s{run.seed}"),
        "algorithm": run.algorithm.name,
        **own,
        "steps": last["step"],
        "diverged": False,
        "wire": None,
        "time/steps_per_s": last["step"] / last["seconds"],
        "async": _read_async_flags(folder),
        "waited_s": [0.0] * run.workers,
    }


def _read_async_flags(folder: Path) -> dict[str, Any]:
    """Read the flags of `bagua-jax async` from the recorded command."""
    command = integrity.glance(folder / "environment.json").get("command", [])
    given: dict[str, list[str]] = {"exchange": ["rounds"]}
    name = ""
    for word in command:
        if word.startswith("--"):
            name, _, value = word.removeprefix("--").partition("=")
            given[name] = [value] if value else []
        elif name:
            given[name].append(word)
    found: dict[str, Any] = {"exchange": given["exchange"][0]}
    if "compressor" in given:
        found["compressor"] = given["compressor"][0]
    if "pace" in given:
        found["pace"] = [float(word) for word in given["pace"]]
    times = (name for name in ("interval", "seconds") if name in given)
    return found | {name: float(given[name][0]) for name in times}


# --- conversion ---


def seal(run: Run, folder: Path) -> None:
    """Rewrite all files of a folder except the config in the current format.

    If this is interrupted, the folder still counts as format 1, and no data is lost.

    Args:
        run: the run in the folder, with the key for its files.
        folder: folder of the run.

    Raises:
        RunError: if a worker's checkpoint cannot be read.
        OSError: if a file cannot be written.
    """
    config = folder / CONFIG
    text = config.read_text("utf-8")
    if not text.endswith(_CONVERSION_MARKER):
        integrity.write_whole(config, text + _CONVERSION_MARKER)
    found, marks = read(run, folder), {}
    # Write the timing first, because it may be computed from the unconverted metrics.
    for name in (TIMING, METRICS):
        if records := found.journals[name]:
            with Journal(folder / name, run.key, records) as journal:
                marks[name] = journal.mark
    _seal_checkpoints(run, folder, found.journals)
    for worker in range(run.workers):
        seal_worker(run, folder, worker)
    if found.summary is not None:
        integrity.write_document(folder / SUMMARY, found.summary, run.key, marks)


def _seal_checkpoints(
    run: Run, folder: Path, journals: Mapping[str, list[dict[str, Any]]]
) -> None:
    """Store in each checkpoint the count and checksum of the records up to its step."""
    checks = {name: integrity.read(folder / name, run.key).checks for name in journals}
    for path in folder.glob("checkpoints/*/seal.json"):
        if not (value := integrity.glance(path)):
            continue  # a damaged checkpoint is reported when it is restored
        step, marks = int(path.parent.name), {}
        for name, records in journals.items():
            count = sum(record["step"] <= step for record in records)
            marks[name] = (count, checks[name][count - 1] if count else name)
        if not any(record["step"] == step for record in journals[METRICS]):
            # Records are missing. This mark never matches, so the checkpoint is unused.
            marks[METRICS] = (step + 1, "")
        integrity.write_document(path, value, path.parent.name, marks)


def seal_worker(run: Run, folder: Path, worker: int) -> None:
    """Rewrite the files of an asynchronous worker if they have format 1.

    Args:
        run: the run, with the key for its files.
        folder: folder of the run.
        worker: index of the worker.

    Raises:
        RunError: if the worker's checkpoint cannot be read.
        OSError: if a file cannot be written.
    """
    steps, events = (f"{name}-{worker}.jsonl" for name in ("steps", "events"))
    before = {name: (0, name) for name in (steps, events)}
    first, *_ = [*integrity.peek(folder / steps), {}]
    if first and "check" not in first:
        with Journal(folder / events, run.key, _read_records(folder / events)):
            pass
        records = _checksum_models(run, folder, worker, _read_records(folder / steps))
        with Journal(
            folder / steps, run.key, [x | {"events": before[events]} for x in records]
        ):
            pass
    _seal_worker_checkpoint(run, folder, worker, before)


def _checksum_models(
    run: Run, folder: Path, worker: int, records: Iterable[dict[str, Any]]
) -> Iterator[dict[str, Any]]:
    """Add checksums of models to the step records."""
    init = tasks.load(run.task).init
    params = jax.eval_shape(init, jax.random.key(run.seed))
    size = sum(math.prod(x.shape) for x in jax.tree.leaves(params))
    path = folder / f"models-{worker}.f32"
    data = np.fromfile(path, np.float32) if path.exists() else np.empty(0, np.float32)
    models = iter(data[: data.size // size * size].reshape(-1, size))
    for record in records:
        if "step" not in record:
            yield record
        # After a crash, the models of the last records may be missing.
        elif (model := next(models, None)) is not None:
            yield record | {"model": integrity.check_of(model.tobytes())}


def _seal_worker_checkpoint(
    run: Run, folder: Path, worker: int, marks: Mapping[str, integrity.Mark]
) -> None:
    path = folder / f"saved-{worker}.npz"
    if not path.exists():
        return
    try:
        with np.load(path) as file:
            if "about" in file.files:
                return
            arrays = {name: file[name] for name in file.files}
    except (OSError, ValueError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        raise RunError(f"{path} cannot be read: {error}. {AGAIN}") from None
    steps = int(arrays.pop("steps"))
    checkpoint.write_worker(folder, worker, steps, arrays, run.key, marks)
