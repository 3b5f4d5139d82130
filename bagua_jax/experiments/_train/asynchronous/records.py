"""The files that asynchronous workers write.

A run's folder has these files for each worker::

    steps-0.jsonl   its starts, stops and saves; at intervals also step, Unix time,
                    mean loss, and a checksum of the model
    models-0.f32    the parameters at those steps, one flat float32 vector after another
    events-0.jsonl  its exchanges; see bagua_jax.asynchrony
    saved-0.npz     its parameters, optimizer state and steps, from which an
                    interrupted run continues
    log-0.txt       output of the process

With ``--exchange islands``, workers communicate through shared storage, by default the
subfolder ``store``.

The files of steps and events are journals: append-only files with checksums and a
second copy (:mod:`bagua_jax.experiments._store.integrity`).

A mark is a journal's record count and last checksum. Each step record has the mark of
the events before it, and a checkpoint has the marks of both journals. Records up to
these marks must exist. If a power failure loses later records, the run continues
without them.
"""

import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from jax.flatten_util import ravel_pytree

from bagua_jax import asynchrony
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments._store.checkpoint import WorkerCheckpoint
from bagua_jax.experiments._store.integrity import Journal, Mark, Records
from bagua_jax.experiments.config.messages import (
    AGAIN,
    Diverged,
    RunError,
)


class Left(NamedTuple):
    """The contents of a worker's files, up to the first damaged record.

    Attributes:
        steps: its step records.
        events: its exchanges.
        models: [records, parameters], one flat model for each record of a step.
    """

    steps: Records
    events: Records
    models: np.ndarray


def left(folder: Path, worker: int, size: int, run: str) -> Left:
    """Read the files of a worker.

    Args:
        folder: folder of the run.
        worker: its index.
        size: the number of parameters of a model.
        run: the key of the run.
    """
    names = journal_names(worker)
    steps, events = (integrity.read(folder / name, run) for name in names)
    path = folder / f"models-{worker}.f32"
    models = np.fromfile(path, np.float32) if path.exists() else np.empty(0, np.float32)
    models = models[: models.size // size * size].reshape(-1, size)
    count = 0
    for index, record in enumerate(steps.records):
        fault = events.differ_from(record["events"])
        if "step" in record and not fault:
            if count == len(models):
                fault = f"{path} ends before the model of step {record['step']}"
            elif integrity.check_of(models[count].tobytes()) != record["model"]:
                fault = (
                    f"{path}, model {count + 1}, of step {record['step']}, was altered"
                )
            count += not fault
        if fault:
            steps = steps.first(index)._replace(fault=fault)
            break
    return Left(steps, events, models[:count])


def journal_names(worker: int) -> tuple[str, str]:
    """Name a worker's files of steps and of events."""
    return f"steps-{worker}.jsonl", f"events-{worker}.jsonl"


def require_whole(found: Left, worker: int, saved: WorkerCheckpoint | None) -> str:
    """Check that the records of a worker match its checkpoint.

    Args:
        found: the contents of its files.
        worker: its index.
        saved: its checkpoint; ``None`` if it has saved none.

    Returns:
        A description of damage after the checkpoint, and of damage that was repaired.
        It is empty if there is none.

    Raises:
        RunError: if records before the checkpoint are damaged, or the checkpoint is
            lost.
    """
    saves = [x["saves"] for x in found.steps.records if "saves" in x]
    steps, events = found.steps, found.events
    fault = ""
    if saved is not None:
        marks = zip((steps, events), journal_names(worker), strict=True)
        faults = [records.differ_from(saved.marks[name]) for records, name in marks]
        fault = "; ".join(filter(None, faults))
    elif saves:
        path = steps.path.with_name(f"saved-{worker}.npz")
        fault = f"{path} is lost; worker {worker} saved it on step {saves[-1]}"
    if fault:
        raise RunError(f"{fault}. {AGAIN}")
    damage = (steps.fault, events.fault, steps.mended, events.mended)
    return "; ".join(filter(None, damage))


def has_finished(found: Left) -> bool:
    """Return whether a worker has finished: it stopped, and wrote a last record."""
    *_, stop, last = [{}, {}, *found.steps.records]
    return "stops" in stop and "step" in last and not found.steps.fault


def _shared_steps(found: Left) -> int:
    """Return the step of an island's last exchange; its events count from its start."""
    starts = [x for x in found.steps.records if "starts" in x]
    if not starts:
        return 0
    events = found.events.records[starts[-1]["events"][0] :]
    return starts[-1]["starts"] + max((x["snapshot"] for x in events), default=0)


class Recorder:
    """Record the progress of a worker in files that survive the end of its process.

    Args:
        folder: folder of the run.
        worker: its index.
        every: steps between records.
        like: parameters with the structure of those that will be recorded.
        run: the key of the run.
        saved: the worker's checkpoint, if any.

    Attributes:
        events: the journal of its exchanges.
        mended: description of damaged records that were dropped or restored.
        shared_steps: if the worker is an island, its steps that the shared model has.

    Raises:
        RunError: if the worker's existing files are damaged.
    """

    def __init__(
        self,
        folder: Path,
        worker: int,
        every: int,
        like: Any,
        run: str = "",
        saved: WorkerCheckpoint | None = None,
    ):
        found = left(folder, worker, ravel_pytree(like)[0].size, run)
        self.mended = require_whole(found, worker, saved)
        self.shared_steps = _shared_steps(found)
        self._steps, self.events = (
            Journal(folder / name, run, records.records, durable=False)
            for name, records in zip(journal_names(worker), found[:2], strict=True)
        )
        self._models = open(folder / f"models-{worker}.f32", "ab", buffering=0)  # noqa: SIM115
        self._models.truncate(found.models.nbytes)
        self._record_every, self._losses, self._worker = every, [], worker
        # Keep times in order even if the system clock is set back.
        seconds = [x["seconds"] for x in found.steps.records]
        self._clock_offset = max(time.time(), *seconds[-1:], 0.0) - time.monotonic()

    def __enter__(self) -> "Recorder":
        return self

    def __exit__(self, *error: Any) -> None:
        for file in (self._steps, self.events, self._models):
            file.close()

    def start(self, steps: int) -> None:
        """Record that the worker starts at step ``steps``, its own or a peer's."""
        self._append_record({"starts": steps})

    def stop(self, steps: int, waited_s: float = 0.0) -> None:
        """Record that the worker takes no more steps, but continues to exchange.

        Args:
            steps: number of steps taken.
            waited_s: seconds that it waited because of the staleness bound.
        """
        self._append_record({"stops": steps, "waited_s": waited_s})

    def step(self, steps: int, loss: float, params: Any) -> None:
        """Record a step.

        Raises:
            Diverged: if the loss is not finite.
        """
        if not math.isfinite(loss):
            raise Diverged(
                f"worker {self._worker}: the training loss is {loss} on step {steps}."
            )
        self._losses.append(loss)
        if steps % self._record_every == 0:
            self.now(steps, params)

    def now(self, steps: int, params: Any) -> None:
        """Record the parameters and the mean loss since the last record."""
        model = np.asarray(ravel_pytree(params)[0], np.float32).tobytes()
        self._models.write(model)
        loss = float(np.mean(self._losses)) if self._losses else None
        self._losses.clear()
        check = integrity.check_of(model)
        self._append_record({"step": steps, "train/loss": loss, "model": check})

    def save(self, save: Callable[[dict[str, Mark]], None], steps: int) -> None:
        """Flush the records to disk, then save a checkpoint with their marks.

        Args:
            save: writes the checkpoint. It is called with each journal's mark (record
                count and last checksum), by file name.
            steps: number of steps taken.
        """
        journals = (self._steps, self.events)
        marks = {journal.path.name: journal.mark for journal in journals}
        for journal in journals:
            journal.sync()
        os.fsync(self._models.fileno())
        save(marks)
        self._append_record({"saves": steps})

    def _append_record(self, record: dict[str, Any]) -> None:
        key, *rest = record.items()
        seconds = ("seconds", self._clock_offset + time.monotonic())
        events = ("events", self.events.mark)
        self._steps.append([dict([key, seconds, *rest, events])])


class ModelRecord(NamedTuple):
    """The model of a worker at one time."""

    steps: int
    seconds: float
    loss: float | None
    model: np.ndarray  # all parameters as one flat vector


def read_all_worker_files(run: Run, folder: Path, size: int) -> list[Left]:
    """Read the files of all workers, and check that they are intact."""
    found = [left(folder, worker, size, run.key) for worker in range(run.workers)]
    for own in found:
        if fault := own.steps.fault or own.events.fault:
            raise RunError(f"{fault}. {AGAIN}")
    return found


def model_records(found: Left) -> list[ModelRecord]:
    """Pair the records of a worker's steps with its models."""
    lines = [line for line in found.steps.records if "step" in line]
    return [
        ModelRecord(line["step"], line["seconds"], line["train/loss"], model)
        for line, model in zip(lines, found.models, strict=True)
    ]


def read_events(run: Run, folder: Path) -> list[list[asynchrony.Event]]:
    """Read the exchanges of each worker; raise ``RunError`` if one is damaged."""
    events = []
    for worker in range(run.workers):
        found = integrity.read(folder / journal_names(worker)[1], run.key)
        if found.fault:
            raise RunError(f"{found.fault}. {AGAIN}")
        events.append([asynchrony.event(record) for record in found.records])
    return events
