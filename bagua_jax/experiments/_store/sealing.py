"""Give checksums to the files of a run that has none, before a command writes to it."""

import math
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from bagua_jax._internal.old_versions.runs import format_1
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._store import checkpoint, integrity
from bagua_jax.experiments._store.integrity import (
    CONFIG,
    METRICS,
    SUMMARY,
    TIMING,
    Journal,
)
from bagua_jax.experiments.config.messages import AGAIN, RunError


def seal(run: Run, folder: Path) -> None:
    """Rewrite all files of a folder except the config, if it has format 1.

    If this is interrupted, the folder still counts as format 1, and no data is lost.

    Args:
        run: the run in the folder, with the key for its files.
        folder: folder of the run.

    Raises:
        RunError: if a worker's checkpoint cannot be read.
        OSError: if a file cannot be written.
    """
    if not format_1.is_in(folder):
        return
    config = folder / CONFIG
    text = config.read_text("utf-8")
    if not text.endswith(format_1.MARKER):
        integrity.write_whole(config, text + format_1.MARKER)
    summary, journals = format_1.read(folder, run.identity)
    marks = {}
    # Write the timing first, because it may be computed from the unconverted metrics.
    for name in (TIMING, METRICS):
        if records := journals[name]:
            with Journal(folder / name, run.key, records) as journal:
                marks[name] = journal.mark
    _seal_checkpoints(run, folder, journals)
    for worker in range(run.workers):
        seal_worker(run, folder, worker)
    if summary is not None:
        integrity.write_document(folder / SUMMARY, summary, run.key, marks)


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
        with Journal(folder / events, run.key, format_1.records(folder / events)):
            pass
        records = _checksum_models(
            run, folder, worker, format_1.records(folder / steps)
        )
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
