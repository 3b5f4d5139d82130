"""How the runs of ``bagua-jax launch`` continue after a process has died.

With ``--restarts`` or ``--elastic`` the state is copied to the host's memory between
checkpoints. A run keeps the workers of its config, whatever the number of processes.
Its data order, metrics and claims are therefore the same as without a failure. A world
is the set of processes that train together in an elastic run. A mark is the number of
records in a metrics or timing file, together with the checksum of the last record.
"""

import contextlib
import functools
import math
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from bagua_jax import Workers, processes, saving
from bagua_jax.elastic import _copy_files
from bagua_jax.elastic._copies import Copies, Copy
from bagua_jax.elastic._membership import COST
from bagua_jax.elastic._worker import Line
from bagua_jax.experiments._jobs import supervise
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments._store.folders import RunFolder
from bagua_jax.experiments._store.integrity import Mark
from bagua_jax.experiments.config.messages import RunError

_WORLDS_FILE = "worlds.json"
_LAUNCH_FILE = ".launch"  # names the last launch that trained a run
_elastic_recovery: "Recovery | None" = None


class Recovery:
    """The in-memory copies of this process's state during one attempt or world.

    An attempt lasts until the next restart. A world is the set of processes that train
    together in an elastic run, until a process joins or leaves.

    Args:
        folder: folder of this host's copies.
        world: number of the attempt or world.
        launch: a name that all attempts or worlds of one command share.
        line: connection to the supervisor of an elastic run.
    """

    def __init__(self, folder: Path, world: int, launch: str, line: Line | None = None):
        self.folder, self.line = folder, line
        self._world, self._launch = world, launch
        # A command can train several runs. _steps_before is the sum of the steps of
        # the earlier runs; _total_steps also includes the current run.
        self._steps_before = self._total_steps = 0
        self._copy_seconds = 0.0
        self._has_copied = False  # the first copy may compile, and is not timed
        self._seconds_since_copy = 0.0  # training time only

    def open(
        self, folder: RunFolder, stack: contextlib.ExitStack, *, overwrite: bool
    ) -> dict[str, Any] | None:
        """Lock and open the next run's folder; overwrite it only once per command."""
        self._steps_before, self._total_steps = (
            self._total_steps,
            self._total_steps + folder.run.steps,
        )
        self._copy_seconds, self._has_copied = 0.0, False

        def enter() -> dict[str, Any] | None:
            is_ours = self.has_opened(folder)
            summary = folder.enter(stack, overwrite=overwrite and not is_ours)
            if summary is None and not is_ours:
                (folder.path / _LAUNCH_FILE).write_text(self._launch)
            return summary

        return processes.from_first(enter, RunError)

    def has_opened(self, folder: RunFolder) -> bool:
        """Return whether an earlier attempt or world of this command trained a run."""
        note = folder.path / _LAUNCH_FILE
        return note.exists() and note.read_text() == self._launch

    def restore(
        self, folder: RunFolder, step: int, state: Any, marks: dict[str, Mark]
    ) -> tuple[int, Any, dict[str, Mark]]:
        """Continue from an in-memory copy if it is newer than the given checkpoint.

        The arguments and results are the step, the state, and the count and last
        checksum of the records in each file (``marks``).

        A copy that lacks the worker states of a lost host is not used. The run then
        continues from the checkpoint, so that its results stay exactly the same.
        """
        mark = self.line.entry.origin if self.line else _copy_files.newest(self.folder)
        if mark and self._steps_before + step < mark.step <= self._total_steps:
            copy = self.line.origin() if self.line else Copy(self.folder, mark)

            def marks_if_usable() -> dict[str, Mark] | None:
                about = copy.about.get(0)
                if not about or about["run"] != folder.run.key or not copy.is_whole:
                    return None
                return None if folder.differ_from(about["marks"]) else about["marks"]

            if found := processes.from_first(marks_if_usable, RunError):
                step, marks = mark.step - self._steps_before, found
                state = saving.from_arrays(copy.arrays(saving.to_arrays(state)), state)
                folder.say(f"the state of step {step} was still in memory")
        if self.line and processes.is_first():
            self._record_world(folder, step)
        return step, state, marks

    def report(self, step: int | None) -> None:
        """Report a step to the supervisor, counted over all runs of the command."""
        assert self.line
        self.line.report(step and self._steps_before + step)

    def votes(self) -> tuple[float, float]:
        """Return the two numbers that :meth:`keep` needs from every process.

        The first is the seconds that a state copy takes. The second is 1 if a new
        process is joining, else 0.
        """
        return self._copy_seconds, float(bool(self.line and self.line.pace.is_joined))

    def keep(
        self,
        folder: RunFolder,
        workers: Workers,
        step: int,
        state: Any,
        marks: Mapping[str, Mark],
        agreed: tuple[float, float, float],
    ) -> None:
        """Copy the state if a copy is due, and regroup if a new process is joining.

        Args:
            folder: folder of the run.
            workers: workers of the run.
            step: steps taken.
            state: the state after these steps; ``None`` if only checkpoints hold it.
            marks: count and last checksum of the records up to ``step``, by file name.
            agreed: the seconds of the steps since the last call, and the two values of
                :meth:`votes`. Each is the maximum over all processes, so that all
                processes make the same decision.
        """
        seconds, cost, leaves = agreed
        self._seconds_since_copy += seconds
        if state is not None and (cost <= COST * self._seconds_since_copy or leaves):
            line, self._seconds_since_copy = self.line, 0.0
            peers = line.entry.peers if line else None
            try:
                took = Copies(self.folder, self._world, workers, peers).write(
                    self._steps_before + step,
                    state,
                    {"run": folder.run.key, "marks": marks},
                    line.whole if line else None,
                )
                self._copy_seconds, self._has_copied = took * self._has_copied, True
            except OSError as error:
                self._copy_seconds = math.inf
                folder.say(
                    f"{error} After a failure the run continues from a checkpoint."
                )
        if leaves and self.line:
            self.line.leave()

    def _record_world(self, folder: RunFolder, step: int) -> None:
        """Add the current processes to worlds.json, and those that joined or left."""
        assert self.line
        entry, found = self.line.entry, worlds(folder)
        is_later = found and found[-1]["launch"] == self._launch
        before = found[-1]["members"] if is_later else []
        world = {
            "launch": self._launch,
            "world": entry.world,
            "step": step,
            "members": entry.members,
            "came": [each["worker"] for each in entry.members if each not in before],
            "went": [
                each | {"why": entry.causes.get(str(each["worker"]), "became a spare")}
                for each in before
                if each not in entry.members
            ],
        }
        document = {"worlds": [*found, world]}
        integrity.write_document(folder.path / _WORLDS_FILE, document, folder.run.key)


def worlds(folder: RunFolder) -> list[dict[str, Any]]:
    """Read which processes trained an elastic run, and from which step."""
    try:
        found = integrity.read_document(folder.path / _WORLDS_FILE, folder.run.key)
    except RunError as error:
        folder.say(
            f"{error}; the record of which processes trained earlier steps is lost"
        )
        return []
    return found.value["worlds"] if found else []


def current() -> Recovery | None:
    """Return this process's :class:`Recovery`, if its launcher keeps state copies."""
    return _elastic_recovery or _get_recovery(os.environ.get(supervise.ATTEMPT, ""))


@functools.cache
def _get_recovery(attempt: str) -> Recovery | None:
    number, _, folder = attempt.partition(" ")
    return Recovery(Path(folder), int(number), folder) if folder else None


@contextlib.contextmanager
def in_world(line: Line) -> Iterator[None]:
    """Make runs in this context use the elastic supervisor and its state copies."""
    global _elastic_recovery
    _elastic_recovery = Recovery(line.folder, line.entry.world, line.entry.launch, line)
    line.tell(restores=True)
    try:
        with supervise.beating(_elastic_recovery.report):
            yield
    finally:
        _elastic_recovery = None
