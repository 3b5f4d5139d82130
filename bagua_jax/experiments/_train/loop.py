"""The training loop: take steps, and record, evaluate and save at intervals."""

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from rich.console import Console

from bagua_jax import Workers, processes
from bagua_jax._internal import warning
from bagua_jax._internal.system import stopping
from bagua_jax.experiments._config.fields import Default
from bagua_jax.experiments._jobs import recovery
from bagua_jax.experiments._jobs.supervise import beat
from bagua_jax.experiments._setup import server as _server
from bagua_jax.experiments._step import (
    devices,
    evaluation,
    federated,
    float64,
    rate_input,
    stepping,
)
from bagua_jax.experiments._step.program import Program, build
from bagua_jax.experiments._step.sharing import CannotShare, Grid
from bagua_jax.experiments._step.step import TrainState
from bagua_jax.experiments._store import undefined
from bagua_jax.experiments._store.folders import as_begun, log
from bagua_jax.experiments._train import batched, checks
from bagua_jax.experiments._train.member import Member, name_workers
from bagua_jax.experiments._train.progress import progress
from bagua_jax.experiments.config.messages import (
    RunError,
)
from bagua_jax.experiments.tasks import Task

_MAX_PENDING = 256
"""Maximum number of per-step reports kept on device before they are written out."""
_WRITE_EVERY_S = 0.2
"""Approximate seconds between two writes of metrics."""
_SAVE_EVERY_S = 5.0
"""Least seconds between checkpoints of a simulation with the default interval."""
_SAVE_FACTOR = 10
"""With the default interval, training between checkpoints takes this many savings."""


def train(members: Sequence[Member], task: Task, console: Console) -> None:
    """Train one run, or several as one program, from the newest checkpoint to the end.

    Args:
        members: the runs; each has an ``end`` when this returns. All must have the same
            :func:`bagua_jax.experiments._train.batched.kind`.
        task: the task to train.
        console: shows progress.

    Raises:
        RunError: if the folder of a run is damaged or belongs to another run, or if
            replicas differ.
        SystemExit: in all processes, if one gets SIGTERM or SIGUSR1. The last step is
            saved before. Ctrl-C likewise raises ``KeyboardInterrupt``.
    """
    run = members[0].run  # all members have the same program
    task = as_begun(task, run.folder)
    label = run.label if len(members) == 1 else f"{run.label}, {len(members)} runs"
    beat("compiling", run.label)
    takes_turns = len(members) == 1 and bool(members[0].grid.places)
    with console.status(f"{label}: compiling"):
        try:
            loop = _Loop(members, task)
        except Exception as error:
            if takes_turns:
                raise CannotShare from error
            raise
    for start in loop.restore():
        with (
            stopping.delayed() as signals,
            contextlib.ExitStack() as files,
            progress(console, label, start, run.steps, run._unit) as show,
        ):
            loop.open(files, start)
            loop.run_from(start, show, signals)
            # This also waits until the first process has sealed the checkpoint.
            if number := devices.largest(signals.pending):
                raise signals.exception(number, is_agreed=True)


class _Loop:
    """The compiled program of one run or several, and the phases of their training."""

    def __init__(self, members: Sequence[Member], task: Task):
        self.members, self.task, self.run = members, task, members[0].run
        sources = [member.source(task) for member in members]
        run, first = members[0].before.whole(self.run), sources[0]
        if len(members) == 1 and not members[0].grid.places:
            members[0].grid = Grid(inputs=rate_input.places(run, task, first.feed))
        grid = members[0].grid
        grid.begin(run, task)
        server = federated.server_of(run, task, sources, grid)
        for i, member in enumerate(members):
            member.population = server and server.populations[i]
        cohorts = server and server.cohorts
        _place_test_data(members)
        self.copies = recovery.current()
        self.workers = workers = devices.make_workers(run)
        batch = None if run._is_by_rounds else first.batch(0, workers.own)
        if len(members) > 1:
            runs = [member.run for member in members]
            shared = stepping.distinct(sources)[1] if first.is_shared else None
            self.program = batched.build(
                runs, task, workers, [batch], roles=cohorts, shared=shared, grid=grid
            )
        else:
            self.program = build(
                run,
                task,
                workers,
                batch,
                roles=cohorts,
                donate=True,
                counts=False,
                grid=grid,
            )
        del batch  # a full one is a copy of the data
        if server:
            self.take = server.compile(self.program)
        else:
            self.take = stepping.choose(self.program, sources, grid).take
        self.judge = evaluation.judge_of(run, task, first.feed.batch_size)
        rows = first.feed.take(first.feed.indices(0, [0]))
        doubts = checks.doubts(run, task, first.feed)
        for sentence in doubts + float64.narrow_parts(
            _server.of_cohort(run), task, rows
        ):
            warning.warn(sentence)
            for member in members if processes.is_first() else ():
                log(member.folder.path, sentence)
        # Only the loop holds the state, so that a step can overwrite it.
        self.state: Any = self.program.state
        self.program = self.program._replace(state=None)
        self._turn: list[int] = []  # the members whose steps are recorded

    def restore(self) -> Iterator[int]:
        """Restore the state for each step from which runs continue, and yield the step.

        Checkpoints differ in their step if a run has diverged, or after a kill. Such
        runs take turns in the same program, because another might round differently.
        """
        by_step: dict[int, dict[int, Any]] = {}
        for i, member in enumerate(self.members):
            start, state = member.restore(self.task, self.program.part(self.state, i))
            by_step.setdefault(start, {})[i] = state
            del state
        for start in sorted(by_step, reverse=True):
            self._give_turn(by_step.pop(start))
            yield start

    def _give_turn(self, states: dict[int, Any]) -> None:
        self._turn = list(states)
        filler = states[self._turn[0]]
        rows = [states.get(i, filler) for i in range(len(self.members))]
        self.state = self.program.join(rows)

    def _training(self) -> list[tuple[int, Member]]:
        """Return the members that are training, with their places in the program."""
        return [(i, self.members[i]) for i in self._turn if not self.members[i].end]

    def open(self, files: contextlib.ExitStack, start: int) -> None:
        """Open the files of each run, and evaluate a new run's initial model."""
        for i, member in self._training():
            member.open(files)
            if start:
                member.folder.say(f"continues after {self.run._unit} {start}")
                continue
            model = member.model(self.program, self.program.part(self.state, i))
            found = member.evaluate(self.program, self.judge, *model)
            member.write([{"step": 0} | found])

    def run_from(
        self,
        start: int,
        show: Callable[..., None],
        signals: stopping.Signals,
    ) -> None:
        """Take steps until the last one or a signal, and record them in groups."""
        run = self.run
        is_alone = processes.count() == 1
        pending, note = [], ""
        # Processes agree on a signal only after a group, and steps may be slow.
        stride = 8 if is_alone and not run._is_by_rounds else 1
        step, since, saving = start, time.perf_counter(), _Saving(self.members)
        has_replicas = run.where != "simulate" and self.program.checksums is not None
        while step < run.steps:
            evaluation_due = run._next_due(step, run._eval_interval)
            saving_due = saving.next_due(step)
            end = min(run.steps, evaluation_due, saving_due)
            most = min(end - step, stride - len(pending))
            beat("step", run.label, step + 1)
            self.state, reports = self.take(self.state, step, most)
            if not reports and not pending:  # a signal has cut a round short
                return self._stop(step)
            step += len(reports)
            pending += reports
            if has_replicas and step % run.check_replicas_every == 0:
                _require_equal_replicas(step, self.program, self.state)
            last = step == run.steps
            evaluated = last or step == evaluation_due
            saved = last or not reports or (step == saving_due and saving.is_time())
            is_asked = is_alone and signals.pending
            if not (evaluated or saved or is_asked) and len(pending) < stride:
                continue
            votes = self.copies.votes() if self.copies else (0.0, 0.0)
            table, agreed, stops = _gather(self.workers, pending, since, votes, signals)
            saved = saved or stops
            newest = self._record(step, self.state, table, agreed, evaluated, saved)
            if not newest:
                return
            note = _format_first_metric(newest) if evaluated else note
            steps_per_s = len(pending) / agreed[0]
            show(step, newest.get("train/loss", math.nan), steps_per_s, note)
            if stops:
                return self._stop(step)
            wanted = _WRITE_EVERY_S * len(self.members) * steps_per_s
            stride = max(1, min(_MAX_PENDING, round(wanted)))
            pending, since = [], time.perf_counter()
            if saved:
                saving.restart()
        for _, member in self._training():
            member.finish(self.program, diverged=False)

    def _stop(self, step: int) -> None:
        """Save the step at which a signal ends the runs."""
        for i, member in self._training():
            if member.saved_step < step:
                member.save(step, self.program.part(self.state, i))
            member.folder.say(f"stopped after {self.run._unit} {step}, which is saved")

    def _record(
        self,
        step: int,
        state: TrainState,
        table: np.ndarray,
        agreed: tuple[float, float, float],
        evaluated: bool,
        saved: bool,
    ) -> dict[str, Any]:
        """Record, evaluate and save the group of steps that :func:`_gather` returned.

        Returns:
            The last record of a run that continues; empty if all runs have ended.
        """
        # Divide the measured time equally among the runs that share the program.
        stretch = {"steps": len(table), "seconds": agreed[0] / len(self.members)}
        newest: dict[str, Any] = {}
        for i, member in self._training():
            own = self.program.part(state, i) if evaluated or saved else state
            params, model = (
                member.model(self.program, own) if evaluated else (None, None)
            )
            record = member.digest(
                self.program, self.judge, step, table[:, :, i], params, stretch, model
            )
            if member.end:
                continue
            member.end_if_a_tracker_asks()
            if member.end:
                member.save(step, self.program.part(state, i))
                continue
            newest = record
            if saved:
                member.save(step, own)
            if self.copies and step < self.run.steps:
                kept = None if member.population else state
                self.copies.keep(
                    member.folder, self.workers, step, kept, member.marks, agreed
                )
        return newest


def _place_test_data(members: Sequence[Member]) -> None:
    """Put small test data on the device, once for all runs that have the same."""
    placed: dict[tuple[int, ...], Any] = {}
    tests = [member.data.test for member in members]
    for member, test in zip(members, tests, strict=True):
        if (key := tuple(map(id, jax.tree.leaves(test)))) not in placed:
            placed[key] = float64.cast(member.run, test)
            if processes.count() == 1 and stepping.is_small(test):
                placed[key] = jax.device_put(placed[key])
        member.data = member.data._replace(test=placed[key])


class _Saving:
    """Decides when to save: as the config says, or by default as time allows."""

    def __init__(self, members: Sequence[Member]):
        self._members, run = members, members[0].run
        self._is_timed = isinstance(run.checkpoint_every, Default)
        self._least_s = _SAVE_EVERY_S * (run.where == "simulate")
        self._spent_s = 0.0
        self.restart()

    def restart(self) -> None:
        """Begin the pause after a checkpoint."""
        spent = sum(member.seconds["saving"] for member in self._members)
        pause = max(self._least_s, _SAVE_FACTOR * (spent - self._spent_s))
        self._spent_s, self._next = spent, time.perf_counter() + pause

    def next_due(self, step: int) -> int:
        """Return the first later step after which a checkpoint may be written."""
        run = self._members[0].run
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
    votes: tuple[float, float],
    signals: stopping.Signals,
) -> tuple[np.ndarray, tuple[float, float, float], bool]:
    """All-gather the per-step reports of all workers.

    The message has the same shape for any number of steps, so it compiles once.

    Returns:
        The reports, [steps, workers, runs, numbers], and three more: the seconds since
        ``since``, and the two ``votes``. Each number is the maximum over all processes,
        so that all processes end the next group of steps together. Last, whether any
        process has received a signal.
    """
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


def _require_equal_replicas(step: int, program: Program, state: TrainState) -> None:
    """Raise if leaves that all workers share differ between workers."""
    assert program.checksums is not None
    sums = processes.fetch(program.checksums(state))
    values, counts = np.unique(sums, return_counts=True)
    if len(values) > 1:
        strays = sums != values[np.argmax(counts)]
        raise RunError(
            f"replicas differ at step {step}: {name_workers(program.workers, strays)} "
            f"differ from the other {int((~strays).sum())}. The training code cannot "
            "cause this: suspect the hardware, or a bug in a library."
        )


def _format_first_metric(record: dict[str, Any]) -> str:
    name = next(k for k in record if k.startswith("eval/"))
    words = name.removeprefix("eval/").replace("_", " ")
    return f"{words} {undefined.text(record[name])}"
