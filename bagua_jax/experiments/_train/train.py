"""Train a run in its folder, or read its result if it has finished before."""

import contextlib
from collections.abc import Sequence
from typing import Any

from rich.console import Console

from bagua_jax import processes
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._costs import clock
from bagua_jax.experiments._jobs import recovery, slurm, supervise
from bagua_jax.experiments._reuse import ancestry, decisions, questions
from bagua_jax.experiments._setup import building
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._setup.data.inputs import Inputs
from bagua_jax.experiments._step import float64, memory
from bagua_jax.experiments._step.evaluation import compile_judge as compile_judge
from bagua_jax.experiments._step.evaluation import evaluate as evaluate
from bagua_jax.experiments._step.evaluation import judged_params as judged_params
from bagua_jax.experiments._step.sharing import CannotShare, Grid
from bagua_jax.experiments._store import trackers
from bagua_jax.experiments._store.folders import RunFolder, as_begun, find
from bagua_jax.experiments._train import progress
from bagua_jax.experiments._train.loop import train
from bagua_jax.experiments._train.member import Member
from bagua_jax.experiments._train.trainees import OneRun, RunsAtOnce
from bagua_jax.experiments.config.messages import (
    ConfigError,
    RunError,
    describe_exception,
)
from bagua_jax.experiments.tasks import Data, Task
from bagua_jax.experiments.tasks._from_loss import ProblemData


class Stopped(RunError):
    """One of several processes failed; the others wait for it and must be stopped."""


class Crashed(Stopped):
    """Like :class:`Stopped`, but a restart may fix the failure."""

    status = supervise.CRASHED


def execute(
    run: Run,
    task: Task | None,
    data: Data | None,
    console: Console,
    *,
    overwrite: bool = False,
    reuse: bool = False,
    grid: Grid | None = None,
) -> dict[str, Any]:
    """Train a run in its folder, or read the result if it has finished before.

    Args:
        run: the run.
        task: the task to train. With ``None``, the run finds its task and data.
        data: data of the task, or ``None``.
        console: shows progress and messages.
        overwrite: start again, and move the earlier run to the ``replaced`` folder. A
            job of SLURM does not repeat that after it was requeued.
        reuse: keep the earlier run although the user's code or data have changed.
            Otherwise such a run is overwritten, or refused by :mod:`.questions`.
        grid: the runs of a sweep with which it takes turns in one program.

    Returns:
        The summary.

    Raises:
        RunError: if the run fails in every process.
        Stopped: if one of several processes fails.
        CannotShare: before any step, if the program of ``grid`` does not compile.
    """
    run = clock.timed(run)
    given = Inputs(task, data) if task and data else None
    folder = RunFolder(run, console, afresh=overwrite)
    several = processes.count() > 1
    copies = recovery.current()
    goes_on = bool(copies and copies.has_opened(folder))
    try:
        with float64.if_asked(run), contextlib.ExitStack() as stack:
            finished = _open(folder, given, stack, overwrite=overwrite, reuse=reuse)
            if finished is not None:
                console.print(
                    f"{run.label}: finished before, in {folder.path} (--overwrite "
                    "repeats it)",
                    soft_wrap=True,
                )
                decisions.check_finished(folder.run, given)
                trackers._catch_up(folder.run)
                return finished
            made = given or inputs.of(folder.run)
            task = as_begun(made.task, folder.path)
            member = Member(folder.run, task, made.data, folder, grid)
            decisions.record(folder.run, given, goes_on=goes_on)
            train(_compiled(member, console), console)
            if isinstance(member.end, RunError):
                raise member.end
            return _close(member)
    except CannotShare:
        raise
    except (ConfigError, RunError) as error:
        folder.failed(error)
        raise
    except OSError as error:
        folder.failed(error)
        raise (Stopped if several else RunError)(str(error)) from error
    except Exception as error:  # raised by the code of the task or the algorithm
        if copies and copies.line:  # the elastic supervisor checks for dead peers
            raise
        folder.failed(error)
        where = f"The traceback is in {folder.path / 'log.txt'}."
        kind = Crashed if several else RunError
        what = _fault(run, given, error, console) or describe_exception(error)
        raise kind(f"{str(what).rstrip('.')}. {where}") from error


def _fault(
    run: Run, given: Inputs | None, error: Exception, console: Console
) -> ConfigError | None:
    """Name the known cause of an error; for the memory, also a setting that fits."""
    if not (building.is_out_of_memory(error) and memory.applies_to(run)):
        return building.fault(run, error)
    cure = ""
    with (
        console.status(f"{run.label}: out of memory, looking for a setting that fits"),
        float64.if_asked(run),
        contextlib.suppress(Exception),  # the data themselves may not fit
    ):
        made = given or inputs.of(run)
        cure = memory.cure(run, made.task, made.data)
    return building.memory_fault(error, cure)


def _compiled(member: Member, console: Console) -> OneRun:
    takes_turns = bool(member.grid.places)
    with _compiling(member.run.label, member.run, console):
        try:
            return OneRun(member)
        except Exception as error:
            if takes_turns:
                raise CannotShare from error
            raise


def _compiling(
    label: str, run: Run, console: Console
) -> contextlib.AbstractContextManager[object]:
    supervise.beat("compiling", run.label)
    return console.status(f"{label}: compiling")


def _open(
    folder: RunFolder,
    given: Inputs | None,
    stack: contextlib.ExitStack,
    *,
    overwrite: bool,
    reuse: bool,
) -> dict[str, Any] | None:
    """Lock and open the folder of a run; return its summary if it has finished."""
    copies = recovery.current()

    def starts_again() -> bool:
        run = find(folder.run)
        # After a failure, a launch continues what it has begun.
        goes_on = bool(copies and copies.has_opened(folder))
        if not reuse:
            questions.require_answers(
                [run], overwrite=overwrite, is_judged=goes_on, given=given
            )
        if overwrite and not slurm.has_opened(folder.path):
            return True
        keep = reuse or goes_on
        return decisions.must_start_again(run, folder.say, reuse=keep, given=given)

    overwrite = processes.from_first(starts_again, RunError)
    if overwrite:
        folder.drop_earlier_defaults()
        folder.run = clock.timed(folder.run)
    if copies:
        summary = copies.open(folder, stack, overwrite=overwrite)
    else:
        summary = processes.from_first(
            lambda: folder.enter(stack, overwrite=overwrite), RunError
        )
    if processes.is_first():
        slurm.note_opened(folder.path)
    return summary


def _close(member: Member) -> dict[str, Any]:
    """Write the summary of a run that has ended without an error, and return it."""
    assert isinstance(member.end, tuple)
    summary, marks = member.end
    folder = member.folder
    if processes.is_first():
        if ancestors := ancestry.read(folder.path, folder.run.key):
            summary["ancestors"] = ancestors
        if worlds := recovery.worlds(folder):
            summary["worlds"] = worlds
        if isinstance(member.data, ProblemData):
            summary["from_loss"] = True
        folder.finish(summary, marks)
        slurm.note_progress()
    return summary


def execute_together(
    runs: Sequence[Run], task: Task, console: Console, grid: Grid | None = None
) -> list[dict[str, Any] | RunError]:
    """Train several simulated runs as one program, each in its own folder.

    The folders are the same as those that :func:`execute` writes; either function
    continues a run that the other has started.

    Args:
        runs: two or more unfinished runs with the same :func:`.batched.kind`.
        task: the task to train.
        console: shows progress.
        grid: the grid of which they are a part; by default they are all of it.

    Returns:
        For each run its summary, or the error that ended it. A failed run does not
        stop the other runs.

    Raises:
        Exception: if the runs cannot share a program. They can still be trained
            separately.
    """
    with float64.if_asked(runs[0]), contextlib.ExitStack() as stack:
        grid = grid or Grid(runs)
        inputs.forget_loaders()
        by_seed = {run.seed: run for run in runs}
        loaded = {seed: inputs.of(run, task) for seed, run in by_seed.items()}
        task = loaded[runs[0].seed].task
        if any(made.task is not task for made in loaded.values()):
            raise RunError("the task computes something else for each seed")
        members = []
        for run in runs:
            folder = RunFolder(run, progress.silent())
            made = loaded[run.seed]
            _open(folder, made, stack, overwrite=False, reuse=True)
            if not members:  # the first run's version decides for the whole program
                task = as_begun(task, folder.path)
            members.append(Member(folder.run, task, made.data, folder, grid))
            decisions.record(folder.run, made)
        with _compiling(f"{runs[0].label}, {len(runs)} runs", runs[0], console):
            at_once = RunsAtOnce(members)
        train(at_once, console)
        while at_once.has_waiting_runs:
            train(at_once, console)
        found: list[dict[str, Any] | RunError] = []
        for member in members:
            if isinstance(member.end, RunError):
                member.folder.failed(member.end)
                found.append(member.end)
            elif member.end:
                found.append(_close(member))
        return found
