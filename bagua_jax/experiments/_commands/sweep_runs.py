"""Train the runs of a sweep, and say how far they are."""

import contextlib
import re
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bagua_jax.experiments._commands import submission
from bagua_jax.experiments.config import Run
from bagua_jax.experiments.config.messages import (
    ConfigError,
    RunError,
    describe_exception,
)
from bagua_jax.experiments.runs import _undefined
from bagua_jax.experiments.runs._files import folders
from bagua_jax.experiments.runs._files.folders import SUMMARY, require_writable
from bagua_jax.experiments.runs._processes import attempts, slurm, supervise

if TYPE_CHECKING:
    from bagua_jax.experiments.tasks import Task

    Load = Callable[[str], Task]

_IN_USE = "another process is working in"  # a second job has failed, and not the run


def display_names(runs: Sequence[Run]) -> dict[Path, str]:
    """Name runs by their differences, such as ``bytegrad, rate 0.1, seed 2``."""
    from bagua_jax.experiments._reports.seeds import differences, said
    from bagua_jax.experiments.runs.finished import flat

    found = {}
    for label in dict.fromkeys(run.label for run in runs):
        own = [run for run in runs if run.label == label]
        settings = [flat(run.identity) | {"algorithm.seed": None} for run in own]
        for run, values in zip(own, differences(settings), strict=True):
            parts = (said(*pair) for pair in values.items())
            found[run.folder] = ", ".join([label, *parts, f"seed {run.seed}"])
    return found


def print_states(runs: Sequence[Run], console) -> int:
    """List the finished, unfinished and failed runs; return how many have finished."""
    counts = {"finished": 0, "unfinished": 0, "failed": 0}
    names = display_names(runs)
    journals = attempts.of_experiment(runs[0].folder.parent)
    newest = {name: journal for journal in journals for name in journal.runs}
    for run in runs:
        state, details = _state_of(run, newest.get(run.folder.name, attempts.Journal()))
        counts[state] += 1
        console.print(f"{names[run.folder]}: {state}{details}", soft_wrap=True)
    console.print(", ".join(f"{count} {state}" for state, count in counts.items()))
    return counts["finished"]


def _state_of(run: Run, journal: attempts.Journal) -> tuple[str, str]:
    if (run.folder / SUMMARY).exists():
        return "finished", ""
    log = run.folder / "log.txt"
    text = log.read_text("utf-8", "replace") if log.exists() else ""
    for entry in reversed(re.split(r"(?m)^[\d-]{10} [\d:]{8} ", text)):
        if entry.startswith("starts: "):
            break
        if entry.startswith("failed: ") and _IN_USE not in entry:
            reason = entry.strip().splitlines()[-1].removeprefix("failed: ")
            return "failed", f": {reason:.300} (see {log})"
    saved = f"{attempts.saved_step(run.folder)} of {run.steps} {run._unit}s are saved"
    has_gone_on = text and log.stat().st_mtime > journal.time
    if has_gone_on or not journal.ending:
        return "unfinished", f", {saved}"
    if journal.blames(run):
        return "failed", f": {journal.ending} (see its log); {saved}"
    return "unfinished", f", {saved}; {journal.ending}"


def train_runs(runs: Sequence[Run], load: "Load", console) -> list[RunError]:
    """Train runs, several at once if possible; return an error for each failure."""
    from bagua_jax.experiments.runs._training import batched, checks
    from bagua_jax.experiments.runs._training.progress import duration

    kinds: dict[str, list[Run]] = {}
    failures: list[RunError] = []
    finished = 0

    def note_failure(error: RunError) -> None:
        if failures:  # a traceback holds the state of its run, so keep only the first
            error.__cause__ = None
        failures.append(error)

    for run in runs:
        if (run.folder / SUMMARY).exists():
            finished += 1
            end = _train_single(run, load(run.task))  # repairs damaged files
            if isinstance(end, RunError):
                note_failure(end)
        else:
            kinds.setdefault(batched.kind(run), []).append(run)
    if firsts := [own[0] for own in kinds.values()]:  # report mistakes once
        with failing([run for own in kinds.values() for run in own]):
            checks.try_out_settings(firsts, load(firsts[0].task), console.print)
    begun, done, names = time.monotonic(), 0, display_names(runs)
    for own in _failed_last([*kinds.values()]):
        for ended in _train_batched(own, load(own[0].task), console):
            for run, end in ended:
                done += 1
                if isinstance(end, RunError):
                    note_failure(end)
                    result = "failed"
                elif not end:  # only the first process has the summary
                    continue
                else:
                    metric = next(k for k in end if k.startswith("eval/"))
                    value = _undefined.text(end[metric])
                    result = f"{metric.removeprefix('eval/')} {value}"
                    result = "diverged" if end["diverged"] else result
                line = (
                    f"{finished + done} of {len(runs)}  {names[run.folder]}: {result}"
                )
                console.print(line, soft_wrap=True)
            if left := len(runs) - finished - done:
                seconds = (time.monotonic() - begun) / done * left
                console.print(f"{duration(seconds)} left for all", soft_wrap=True)
    return failures


def _failed_last(groups: list[list[Run]]) -> list[list[Run]]:
    """Put off the runs in which a job has failed, because they may end this one too."""
    journals = attempts.of_experiment(groups[0][0].folder.parent) if groups else []

    def failures(run: Run) -> int:
        return sum(journal.blames(run) for journal in journals)

    return sorted(groups, key=lambda runs: max(map(failures, runs)))


def _train_batched(
    runs: Sequence[Run], task: "Task", console
) -> Iterator[list[tuple[Run, dict[str, Any] | RunError]]]:
    """Train runs that can be batched into one program (equal ``batched.kind``).

    Yield a list for each program, which pairs each run with its summary or with the
    reason why it failed. If a batch fails, it is split into groups of runs that differ
    only in their seed. If such a group fails, its runs are trained one by one.
    """
    from bagua_jax.experiments.runs._training import batched, progress, train

    def say(parts: int, reason: str) -> None:
        line = f"{runs[0].label}: {len(runs)} runs in {parts} programs: {reason}"
        console.print(line, soft_wrap=True)

    reason = batched.cannot_batch_reason(runs[0], task) if len(runs) > 1 else ""
    if reason:
        say(len(runs), reason)
    has_lines = slurm.job() or progress.is_in_notebook()
    log = console if has_lines else progress.silent()
    if reason or len(runs) == 1:
        for (run,) in _failed_last([[run] for run in runs]):
            yield [(run, _train_single(run, task, log))]
        return
    bar = console if console.is_terminal else log
    for batch in batched.batches(runs):
        try:
            with attempts.training(batch):
                ends = train.execute_together(batch, task, bar)
        except Exception as error:  # a faulty run fails again when trained separately
            parts = batched.splits(batch)
            is_ours = isinstance(error, ConfigError | RunError)
            say(len(parts), str(error) if is_ours else describe_exception(error))
            for part in parts:
                yield from _train_batched(part, task, console)
            continue
        yield [
            (run, _failure(run, end) if isinstance(end, Exception) else end)
            for run, end in zip(batch, ends, strict=True)
        ]


def _train_single(run: Run, task: "Task", console=None) -> dict[str, Any] | RunError:
    """Train one run; return its summary, or why it failed."""
    from bagua_jax.experiments import tasks
    from bagua_jax.experiments.runs._training import float64, progress, train

    try:
        with attempts.training([run]):
            with failing([run]), float64.if_asked(run):
                data = tasks.data_of(task, run.seed, run.workers)
            return train.execute(
                run, task, data, console or progress.silent(), reuse=True
            )
    except train.Stopped:  # only this process has failed, and the others wait for it
        raise
    except (ConfigError, RunError) as error:
        return _failure(run, error)


@contextlib.contextmanager
def failing(runs: Sequence[Run]) -> Iterator[None]:
    """In a job, log an error that comes before the runs begin, for the report."""
    try:
        yield
    except Exception as error:
        for run in runs if slurm.job() else ():
            with contextlib.suppress(OSError):
                run.folder.mkdir(parents=True, exist_ok=True)
                folders.log(run.folder, f"failed: {error}")
        raise


def _failure(run: Run, error: Exception) -> RunError:
    failure = RunError(f"{run.folder.name}: {error}")
    failure.__cause__ = error
    return failure


def train_in_processes(
    words: Sequence[str],
    seats: Sequence[dict[str, str]],
    runs: Sequence[Run],
    folder: Path,
    console,
) -> None:
    """Divide the runs among processes of this host, and wait for them.

    ``seats`` has the variables that select the devices of each process.
    """
    count = len(seats)
    program = [*submission.PROGRAM, *words]
    logs, shown = folder / "processes", -1
    require_writable(logs)

    def programs_of_part(number: int):
        own = supervise.Program(
            [*program, "--part", f"{number}/{count}"], seats[number]
        )
        return lambda attempt: [own]

    def print_progress() -> None:
        nonlocal shown
        done = sum((run.folder / SUMMARY).exists() for run in runs)
        if done != shown:
            console.print(f"{done}/{len(runs)} finished")
            shown = done

    supervise.supervise(
        [programs_of_part(number) for number in range(count)],
        count,
        logs,
        name="sweep",
        labels=[run.label for run in runs],
        workers=count,
        policy=supervise.Policy(),
        shown=False,
        look=print_progress,
    )
