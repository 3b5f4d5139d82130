"""The training loop: take steps, and record, evaluate and save at intervals."""

import contextlib
import math
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from rich.console import Console

from bagua_jax import Workers, processes
from bagua_jax._internal.system import stopping
from bagua_jax.experiments._config.fields import Default
from bagua_jax.experiments._jobs import recovery
from bagua_jax.experiments._jobs.supervise import beat
from bagua_jax.experiments._step import (
    devices,
)
from bagua_jax.experiments._store import undefined
from bagua_jax.experiments._train.member import Group
from bagua_jax.experiments._train.progress import progress
from bagua_jax.experiments._train.trainees import Trainee

_MAX_PENDING = 256
"""Maximum number of per-step reports kept on device before they are written out."""
_WRITE_EVERY_S = 0.2
"""Approximate seconds between two writes of metrics."""
_SAVE_EVERY_S = 5.0
"""Least seconds between checkpoints of a simulation with the default interval."""
_SAVE_FACTOR = 10
"""With the default interval, training between checkpoints takes this many savings."""


def train(trainee: Trainee, console: Console) -> None:
    """Train a run from its newest checkpoint until it ends.

    Raises:
        RunError: if its folder is damaged or belongs to another run, or if replicas
            differ.
        SystemExit: in all processes, if one gets SIGTERM or SIGUSR1. The last step is
            saved before. Ctrl-C likewise raises ``KeyboardInterrupt``.
    """
    run = trainee.run
    start = trainee.restore()
    with (
        stopping.delayed() as signals,
        contextlib.ExitStack() as files,
        progress(console, trainee.label, start, run.steps, run._unit) as show,
    ):
        trainee.open(files, start)
        _take_steps(trainee, start, show, signals)
        # This also waits until the first process has sealed the checkpoint.
        if number := devices.largest(signals.pending):
            raise signals.exception(number, is_agreed=True)


def _take_steps(
    trainee: Trainee, step: int, show: Callable[..., None], signals: stopping.Signals
) -> None:
    """Take steps until the last one or a signal, and record them in groups."""
    run = trainee.run
    is_alone = processes.count() == 1
    # Processes agree on a signal only after a group, and steps may be slow.
    group_size = 8 if is_alone and not run._is_by_rounds else 1
    pending: list[Any] = []  # the reports of steps that are not recorded yet
    note = ""
    since = time.perf_counter()
    saving = _Saving(trainee)
    while step < run.steps:
        evaluation_due = run._next_due(step, trainee.eval_interval)
        saving_due = saving.next_due(step)
        end = min(run.steps, evaluation_due, saving_due)
        beat("step", run.label, step + 1)
        reports = trainee.take(step, min(end - step, group_size - len(pending)))
        if not reports and not pending:  # a signal has cut a round short
            return trainee.stop(step)
        step += len(reports)
        pending += reports

        is_last = step == run.steps
        is_evaluated = is_last or step == evaluation_due
        is_saved = is_last or not reports or (step == saving_due and saving.is_time())
        is_asked = is_alone and signals.pending
        if not (is_evaluated or is_saved or is_asked) and len(pending) < group_size:
            continue
        table, agreed, stops = _gather(trainee.workers, pending, since, signals)
        group = Group(step, table, agreed, is_evaluated, is_saved or stops)
        newest = trainee.record(group)
        if not newest:  # it has diverged, or a tracker has stopped it
            return

        note = _format_first_metric(newest) if is_evaluated else note
        steps_per_s = len(pending) / agreed[0]
        show(step, newest.get("train/loss", math.nan), steps_per_s, note)
        if stops:
            return trainee.stop(step)
        wanted = _WRITE_EVERY_S * table.shape[2] * steps_per_s
        group_size = max(1, min(_MAX_PENDING, round(wanted)))
        pending = []
        since = time.perf_counter()
        if is_saved:
            saving.restart()
    trainee.finish()


class _Saving:
    """Decides when to save: as the config says, or by default as time allows."""

    def __init__(self, trainee: Trainee):
        run = trainee.run
        self._trainee = trainee
        self._is_timed = isinstance(run.checkpoint_every, Default)
        self._least_s = _SAVE_EVERY_S * (run.where == "simulate")
        self._spent_s = 0.0
        self.restart()

    def restart(self) -> None:
        """Begin the pause after a checkpoint."""
        spent = self._trainee.saving_seconds
        pause = max(self._least_s, _SAVE_FACTOR * (spent - self._spent_s))
        self._spent_s, self._next = spent, time.perf_counter() + pause

    def next_due(self, step: int) -> int:
        """Return the first later step after which a checkpoint may be written."""
        run = self._trainee.run
        if not self._is_timed:
            return run._next_due(step, run.checkpoint_every)
        every = 1 if run._is_by_rounds else int(run.checkpoint_every)
        return step + every - step % every

    def is_time(self) -> bool:
        """Return whether to save at such a step; all processes get the same answer."""
        return not self._is_timed or processes.from_first(
            lambda: time.perf_counter() >= self._next
        )


# --- reports of steps ---


def _gather(
    workers: Workers,
    pending: list[jax.Array],
    since: float,
    signals: stopping.Signals,
) -> tuple[np.ndarray, tuple[float, float, float], bool]:
    """All-gather the per-step reports of all workers.

    The message has the same shape for any number of steps, so it compiles once.

    Returns:
        The reports, [steps, workers, runs, numbers], and three more: the seconds since
        ``since``, and the two votes of ``recovery``. Each number is the maximum over
        all processes, so that all end the next group of steps together. Last, whether
        any process has received a signal.
    """
    copies = recovery.current()
    votes = copies.votes() if copies else (0.0, 0.0)
    rows = np.array([*map(workers.rows, pending)])
    rows = rows.reshape(*rows.shape[:2], -1, rows.shape[-1])
    agreed = time.perf_counter() - since, *votes
    if processes.count() == 1:
        return rows, agreed, bool(signals.pending)
    own = np.array([[*agreed, signals.pending]], np.float32)
    seconds, cost, joins, number = processes.fetch(own).max(0).tolist()
    agreed = seconds, cost, joins
    if workers.mesh is None:  # each process has the reports of a whole round
        return rows, agreed, bool(number)
    message = np.zeros((len(rows[0]), _MAX_PENDING, *rows[0].shape[1:]), rows[0].dtype)
    message[:, : len(rows)] = rows.swapaxes(0, 1)
    message = processes.fetch(workers.stack(message))
    return message[:, : len(pending)].swapaxes(0, 1), agreed, bool(number)


def _format_first_metric(record: dict[str, Any]) -> str:
    name = next(k for k in record if k.startswith("eval/"))
    words = name.removeprefix("eval/").replace("_", " ")
    if words == "loss":  # the line also has that of the training
        words = "test loss"
    return f"{words} {undefined.text(record[name])}"
