"""What the loop trains: one run, or several runs in one program.

A trainee compiles its program, and holds the only reference to its state, so that a
step can overwrite it.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import jax
import numpy as np

from bagua_jax import Workers, processes
from bagua_jax._internal import warning
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._jobs import recovery
from bagua_jax.experiments._setup.data import objective
from bagua_jax.experiments._step import (
    devices,
    evaluation,
    federated,
    float64,
    memory,
    rate_input,
    stepping,
)
from bagua_jax.experiments._step.program import Program, build
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments._step.step import TrainState
from bagua_jax.experiments._store.folders import log
from bagua_jax.experiments._train import batched, checks
from bagua_jax.experiments._train.member import Group, Member, name_workers
from bagua_jax.experiments.config.messages import RunError


class Trainee(Protocol):
    """A compiled run, as the loop sees it.

    Attributes:
        run: has the length, and the intervals of evaluations and checkpoints.
        label: its name in messages.
        workers: its workers.
        eval_interval: in the unit of ``eval_every``.
    """

    run: Run
    label: str
    workers: Workers
    eval_interval: float

    @property
    def saving_seconds(self) -> float:
        """The time that its checkpoints have taken so far."""
        ...

    def restore(self) -> int:
        """Restore the newest state, and return its step."""
        ...

    def open(self, files: contextlib.ExitStack, start: int) -> None:
        """Open the records, and evaluate the initial model of a new run."""
        ...

    def take(self, step: int, most: int) -> Sequence[Any]:
        """Take up to ``most`` steps after ``step``, and return the reports of each."""
        ...

    def record(self, group: Group) -> dict[str, Any]:
        """Record, evaluate and save; return the last record, or {} if it has ended."""
        ...

    def stop(self, step: int) -> None:
        """Save the step at which a signal ends the training."""
        ...

    def finish(self) -> None:
        """Make the summary after the last step."""
        ...


class OneRun:
    """A :class:`Trainee` of one run, on any workers."""

    def __init__(self, member: Member):
        parts = member.parts
        source = member.source
        self.run = run = member.run
        self.label = run.label
        self._member = member
        if not member.grid.places:
            member.grid = Grid(inputs=rate_input.places(parts, source.feed))
        memory.require_room_for_states(parts, member.data)
        server = _server_of([member])
        self.workers = devices.make_workers(parts.run)
        program = build(
            parts,
            self.workers,
            None if run._is_by_rounds else source.batch(0, self.workers.own),
            roles=server and server.cohorts,
            donate=True,
            counts=False,
            grid=member.grid,
        )
        self._take = _compile(program, [member], server)
        self.eval_interval = member.eval_interval
        self._state = program.state
        self._program = program._replace(state=None)

    @property
    def saving_seconds(self) -> float:
        return self._member.seconds["saving"]

    def restore(self) -> int:
        start, self._state = self._member.restore(self._state)
        return start

    def open(self, files: contextlib.ExitStack, start: int) -> None:
        self._member.open(files, start, self._state)

    def take(self, step: int, most: int) -> Sequence[Any]:
        self._state, reports = self._take(self._state, step, most)
        step += len(reports)
        has_replicas = self.run.where != "simulate" and self._program.checksums
        if has_replicas and reports and step % self.run.check_replicas_every == 0:
            _require_equal_replicas(step, self._program, self._state)
        return reports

    def record(self, group: Group) -> dict[str, Any]:
        member = self._member
        newest = member.record(group, 0, self._state)
        copies = recovery.current()
        if newest and copies and group.step < self.run.steps:
            state = None if member.population else self._state
            copies.keep(
                member.folder,
                self.workers,
                group.step,
                state,
                member.marks,
                group.agreed,
            )
        return newest

    def stop(self, step: int) -> None:
        self._member.stop(step, self._state)

    def finish(self) -> None:
        self._member.finish(diverged=False)


class RunsAtOnce:
    """A :class:`Trainee` of simulated runs with the same :func:`.batched.kind`.

    Their checkpoints differ in their step if a run has diverged, or after a kill. Each
    :meth:`restore` then chooses the runs of one step. The others wait for their turn in
    the same program, because another program might round differently.
    """

    def __init__(self, members: Sequence[Member]):
        first = members[0]
        self.run = first.run
        self.label = f"{first.run.label}, {len(members)} runs"
        self._members = members
        server = _server_of(members)
        self.workers = devices.make_workers(first.parts.run)
        _, of_seed = stepping.distinct([member.source for member in members])
        program = batched.build(
            [member.parts for member in members],
            self.workers,
            [first.source.batch(0, self.workers.own)],
            roles=server and server.cohorts,
            shared=of_seed if first.source.is_shared else None,
            grid=first.grid,
        )
        self._take = _compile(program, members, server)
        self.eval_interval = first.eval_interval
        self._state = program.state
        self._program = program._replace(state=None)
        self._rows: list[int] = []  # of the runs whose turn it is
        self._waiting: dict[int, dict[int, Any]] = {}  # states by step and row

    @property
    def has_waiting_runs(self) -> bool:
        """Whether the loop must be called again, for runs at an earlier step."""
        return bool(self._waiting)

    @property
    def saving_seconds(self) -> float:
        return sum(member.seconds["saving"] for member in self._members)

    def restore(self) -> int:
        if not self._rows:
            for row, member in enumerate(self._members):
                step, state = member.restore(self._state_of(row))
                self._waiting.setdefault(step, {})[row] = state
        start = max(self._waiting)
        states = self._waiting.pop(start)
        self._rows = [*states]
        filler = states[self._rows[0]]
        rows = range(len(self._members))
        self._state = self._program.join([states.get(row, filler) for row in rows])
        return start

    def open(self, files: contextlib.ExitStack, start: int) -> None:
        for row, member in self._training():
            member.open(files, start, self._state_of(row))

    def take(self, step: int, most: int) -> Sequence[Any]:
        self._state, reports = self._take(self._state, step, most)
        return reports

    def record(self, group: Group) -> dict[str, Any]:
        needs_state = group.is_evaluated or group.is_saved or self.run.track
        newest: dict[str, Any] = {}
        for row, member in self._training():
            state = self._state_of(row) if needs_state else None
            newest = member.record(group, row, state) or newest
        return newest

    def stop(self, step: int) -> None:
        for row, member in self._training():
            member.stop(step, self._state_of(row))

    def finish(self) -> None:
        for _, member in self._training():
            member.finish(diverged=False)

    def _training(self) -> list[tuple[int, Member]]:
        members = self._members
        return [(row, members[row]) for row in self._rows if not members[row].end]

    def _state_of(self, row: int) -> Any:
        return self._program.part(self._state, row)


def _server_of(members: Sequence[Member]) -> federated.Server | None:
    """Begin the program of some runs, and return their server if they have one."""
    parts = members[0].parts
    grid = members[0].grid
    grid.begin(parts.run, parts.task)
    return federated.server_of(parts, [member.source for member in members], grid)


def _compile(
    program: Program, members: Sequence[Member], server: federated.Server | None
) -> Callable[[Any, int, int], tuple[Any, Sequence[Any]]]:
    """Return ``(state, step, most) -> state, reports``; give the runs their program."""
    first = members[0]
    if server:
        take = server.compile(program)
    else:
        sources = [member.source for member in members]
        take = stepping.choose(program, sources, first.grid).take
    batch_size = first.source.feed.batch_size
    judge = evaluation.judge_of(first.parts.run, first.parts.task, batch_size)
    _place_test_data(members)
    for row, member in enumerate(members):
        member.join(program, judge, server and server.populations[row])
    _warn_of_doubts(members)
    return take


def _warn_of_doubts(members: Sequence[Member]) -> None:
    parts = members[0].parts
    feed = members[0].source.feed
    batch = feed.take(feed.indices(0, [0]))
    doubts = checks.doubts(parts.run, parts.task, feed)
    doubts += float64.narrow_parts(parts.of_cohort.run, parts.task, batch)
    for sentence in doubts:
        warning.warn(sentence)
        for member in members if processes.is_first() else ():
            log(member.folder.path, sentence)


def _place_test_data(members: Sequence[Member]) -> None:
    """Put small test data on the device, once for all runs that have the same."""
    placed: dict[tuple[int, ...], Any] = {}
    tests = [objective.test_data(x.parts.task, x.source.feed, x.data) for x in members]
    for member, test in zip(members, tests, strict=True):
        if (key := tuple(map(id, jax.tree.leaves(test)))) not in placed:
            placed[key] = float64.cast(member.run, test)
            if processes.count() == 1 and stepping.is_small(test):
                placed[key] = jax.device_put(placed[key])
        member.data = member.data._replace(test=placed[key])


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
