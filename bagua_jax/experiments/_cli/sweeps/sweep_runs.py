"""Train the runs of a sweep, and say how far they are."""

import collections
import contextlib
import functools
import itertools
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bagua_jax.experiments._cli.sweeps import submission
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._config.names import is_own
from bagua_jax.experiments._jobs import attempts, slurm, supervise
from bagua_jax.experiments._store import folders, undefined
from bagua_jax.experiments._store.folders import METRICS, SUMMARY, require_writable
from bagua_jax.experiments.config.messages import (
    ConfigError,
    RunError,
    describe_exception,
)

if TYPE_CHECKING:
    from bagua_jax.experiments._step.sharing import Grid
    from bagua_jax.experiments.tasks import Task

_Ends = Iterator[list[tuple[Run, dict[str, Any] | RunError]]]
"""Lists of runs that have ended together, each with its summary or its error."""
_RETRY_SECONDS = 1.0  # between two looks at runs that another command trains


def display_names(runs: Sequence[Run]) -> dict[Path, str]:
    """Name runs by their differences, such as ``bytegrad, rate 0.1, seed 2``."""
    from bagua_jax.experiments._reports.settings.seeds import differences, said
    from bagua_jax.experiments.runs.finished import flat

    found = {}
    for label in dict.fromkeys(run.label for run in runs):
        own = [run for run in runs if run.label == label]
        settings = [flat(run.identity) | {"algorithm.seed": None} for run in own]
        for run, values in zip(own, differences(settings), strict=True):
            parts = (said(*pair) for pair in values.items())
            found[run.folder] = ", ".join([label, *parts, f"seed {run.seed}"])
    return found


def _by_data(run: Run) -> tuple:
    """Sort runs so that those with the same data are neighbours."""
    return run.task, run.compute, run.workers, run.seed


def located(runs: Sequence[Run]) -> list[Run]:
    """Return :func:`.decisions.located` of each run, and load equal data only once."""
    from bagua_jax.experiments._reuse import decisions

    found = {run.folder: decisions.located(run) for run in sorted(runs, key=_by_data)}
    return [found[run.folder] for run in runs]


def print_states(runs: Sequence[Run], console) -> int:
    """List the finished, unfinished and failed runs; return how many have finished."""
    counts = {"finished": 0, "unfinished": 0, "failed": 0}
    names = display_names(runs)
    journals = attempts.of_experiment(runs[0].folder.parent)
    newest = {name: journal for journal in journals for name in journal.runs}
    for run, at in zip(runs, located(runs), strict=True):
        state, details = _state_of(at, newest.get(at.folder.name, attempts.Journal()))
        counts[state] += 1
        console.print(f"{names[run.folder]}: {state}{details}", soft_wrap=True)
    console.print(", ".join(f"{count} {state}" for state, count in counts.items()))
    return counts["finished"]


def _state_of(run: Run, journal: attempts.Journal) -> tuple[str, str]:
    if (run.folder / SUMMARY).exists():
        return "finished", ""
    if failure := _recorded_failure(run):
        return "failed", f": {failure}"
    saved = f"{attempts.saved_step(run.folder)} of {run.steps} {run._unit}s are saved"
    records = run.folder / METRICS
    has_gone_on = records.exists() and records.stat().st_mtime > journal.time
    if has_gone_on or not journal.ending:
        return "unfinished", f", {saved}"
    if journal.blames(run):
        return "failed", f": {journal.ending} (see its log); {saved}"
    return "unfinished", f", {saved}; {journal.ending}"


def _recorded_failure(run: Run) -> str:
    """Say in one line why another process failed at a run; empty if none has said."""
    if (reason := folders.failure_of(run.folder)) is None:
        return ""
    return f"{' '.join(reason.split()):.300} (see {run.folder / 'log.txt'})"


def trace_first(run: Run) -> None:
    """Trace a user's task in the order of ``run``, whichever runs have finished.

    An ``init`` with a generator of NumPy gets other weights in each trace.
    """
    import jax

    from bagua_jax.experiments._reuse import verdicts
    from bagua_jax.experiments._setup.data import inputs, precision

    if is_own(run.task):
        with contextlib.suppress(Exception):  # the checks of its runs report it
            task = inputs.of(run).task
            with precision.if_asked(run):
                jax.eval_shape(task.params_and_state, jax.random.key(0))
            _ = verdicts.present(run).trace


def require_one_metric(runs: Sequence[Run]) -> None:
    """Refuse tasks whose first metrics differ; ``runs`` has one run of each task."""
    import jax

    from bagua_jax.experiments._reports import sweep as tables
    from bagua_jax.experiments._setup.data import inputs, precision

    metrics: dict[str, str] = {}

    def note_metric(name: str, task: "Task", test: Any) -> None:
        params, state = task.params_and_state(jax.random.key(0))
        metrics[name] = next(iter(task.metrics(params, test, state)))

    for run in runs if runs[1:] else ():
        made = inputs.of(run)
        note = functools.partial(note_metric, run.task, made.task)
        with precision.if_asked(run), contextlib.suppress(Exception):  # its run fails
            jax.eval_shape(note, made.data.test)
    tables.require_one_metric(metrics)


def print_verdicts(
    runs: Sequence[Run], console, *, overwrite: bool, reuse: bool
) -> None:
    """Say what the sweep would do with each run, for --check."""
    from bagua_jax.experiments._reuse import questions

    states = {
        run.folder: questions.state(run, overwrite=overwrite, reuse=reuse)
        for run in sorted(runs, key=_by_data)
    }
    for folder, name in display_names(runs).items():
        console.print(f"{name}: {states[folder]}", soft_wrap=True)


def require_answers(runs: Sequence[Run], **flags: Any) -> None:
    """Call :func:`.questions.require_answers`, and load equal data only once."""
    from bagua_jax import processes
    from bagua_jax.experiments._reuse import questions

    ordered = sorted(runs, key=_by_data)
    processes.from_first(lambda: questions.require_answers(ordered, **flags), RunError)


def replace_old_runs(
    runs: Sequence[Run], console, *, overwrite: bool, reuse: bool
) -> list[Run]:
    """Move runs to ``replaced``: all with --overwrite, else those that are outdated."""
    from bagua_jax.experiments._reuse import decisions
    from bagua_jax.experiments._store import stored_configs

    said = collections.Counter()
    kept = [*runs]
    for i, run in sorted(enumerate(runs), key=lambda x: _by_data(x[1])):
        notes: list[str] = []
        is_asked = overwrite and not slurm.has_opened(run.folder)
        if is_asked and run.folder.exists():
            notes.append("--overwrite starts the run again")
        if notes or (
            not is_asked and decisions.must_start_again(run, notes.append, reuse=reuse)
        ):
            with folders.locked(run.folder):
                folders.put_aside(run.folder)
            notes[0] += f"; the old one is in {run.folder.parent / folders.REPLACED}"
            run = folders.find(stored_configs.as_new(run))
        if is_asked:
            run.folder.mkdir(exist_ok=True)  # so it takes no run of another label
            slurm.note_opened(run.folder)
        said.update((run.label, note) for note in notes)
        kept[i] = run
    for (label, note), count in said.items():
        console.print(f"{label}, {count} of its runs: {note}", soft_wrap=True)
    return kept


def train_runs(runs: Sequence[Run], console) -> list[RunError]:
    """Train runs, several at once if possible; return an error for each failure.

    Runs that another command is training come last: it finishes them, or leaves them.
    """
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._step import scalars
    from bagua_jax.experiments._train import batched, checks, progress

    kinds: dict[str, list[Run]] = {}
    failures: list[RunError] = []
    waiting: set[Path] = set()
    in_use: list[Run] = []

    def note_failure(error: RunError) -> None:
        if failures:  # a traceback holds the state of its run, so keep only the first
            error.__cause__ = None
        failures.append(error)

    for run in runs:
        kinds.setdefault(batched.kind(run), []).append(run)
    for run in sorted(runs, key=_by_data):
        if (run.folder / SUMMARY).exists():
            end = _train_single(run)  # repairs damaged files
            if isinstance(end, RunError) and not _is_in_use(end):
                note_failure(end)
        else:
            waiting.add(run.folder)
    finished = len(runs) - len(waiting)
    groups = [own for x in kinds.values() if (own := _among(x, waiting))]
    if firsts := [own[0] for own in groups]:  # report mistakes once
        with failing(_among(runs, waiting)):
            checks.try_out_settings(firsts, console.print)
    if len({run.compute == "float64" for run in runs}) > 1 and is_own(runs[0].task):
        console.print(
            "Your module is imported once for both precisions, so compute its JAX "
            "arrays inside the task's function.",
            soft_wrap=True,
        )
    for label in dict.fromkeys(run.label for run in firsts):
        parts = [own for own in groups if own[0].label == label]
        fields = scalars.differing_constants([own[0] for own in parts])
        _note_programs(parts, fields)
    names = display_names(runs)
    tally = progress.Tally(console, finished, len(runs))

    def note_end(run: Run, end: dict[str, Any] | RunError) -> None:
        if isinstance(end, RunError):
            note_failure(end)
        if end:  # only the first process has the summary
            tally.add(names[run.folder], _result(end))

    for label, parts in itertools.groupby(_failed_last(groups), lambda x: x[0].label):
        for own in parts:
            alike = kinds[batched.kind(own[0])]
            for ended in _train_kind(alike, waiting, inputs.task_of(own[0]), console):
                for run, end in ended:
                    if _is_in_use(end):
                        in_use.append(run)
                    else:
                        note_end(run, end)
                if tally.is_due:
                    tally.show(label)
        tally.show(label)
    for run, end in _train_when_free(in_use, console):
        note_end(run, end)
        if tally.is_due or run is in_use[-1]:
            tally.show(run.label)
    if firsts and inputs.has_several_programs(firsts[0]):
        reason = "each seed was compiled separately, because its data change the task"
        _note(firsts[0], reason)
    return failures


def _is_in_use(end: dict[str, Any] | RunError) -> bool:
    """Return whether a run has not begun, because another command has its folder."""
    from bagua_jax import processes

    cause = end.__cause__ if isinstance(end, RunError) else None
    # Of joined processes only the first would know, and all must do the same.
    return isinstance(cause, folders.InUse) and processes.count() == 1


def _train_when_free(
    runs: Sequence[Run], console
) -> Iterator[tuple[Run, dict[str, Any] | RunError]]:
    """Wait for each run's folder; take its result, or continue it if it has none."""
    if runs:
        console.print(f"waiting for another command, which has {len(runs)} of the runs")
    for run in runs:
        while _is_in_use(end := _train_single(run, _log(console))):
            supervise.beat("waiting", run.label)
            time.sleep(_RETRY_SECONDS)
        yield run, end


def _result(end: dict[str, Any] | RunError) -> str:
    """Return the first metric of a run's summary, or the word for its fault."""
    if isinstance(end, RunError):
        return "failed"
    if end["diverged"]:
        return "diverged"
    metric = next(key for key in end if key.startswith("eval/"))
    return f"{metric.removeprefix('eval/')} {undefined.text(end[metric])}"


def _failed_last(groups: list[list[Run]]) -> list[list[Run]]:
    """Put off the runs in which a job has failed, because they may end this one too."""
    journals = attempts.of_experiment(groups[0][0].folder.parent) if groups else []

    def failures(run: Run) -> int:
        return sum(journal.blames(run) for journal in journals)

    return sorted(groups, key=lambda runs: max(map(failures, runs)))


def _among(runs: Sequence[Run], folders: set[Path]) -> list[Run]:
    return [run for run in runs if run.folder in folders]


def _train_kind(
    runs: Sequence[Run], waiting: set[Path], task: "Task", console
) -> _Ends:
    """Train the waiting ones among runs of one kind, in the fewest programs."""
    from bagua_jax.experiments._step import compile_time, scalars
    from bagua_jax.experiments._step.sharing import Grid
    from bagua_jax.experiments._train import batched

    needed = compile_time.needed(runs, task)
    parts = batched.splits(runs, needed) if needed else [runs]
    parts = [part for part in parts if _among(part, waiting)]
    fields = [*map(scalars.name, needed)]
    _note_programs([_among(part, waiting) for part in parts], fields)
    for part in parts:
        if needed:  # with another value, the code may need further numbers
            yield from _train_kind(part, waiting, task, console)
        else:
            yield from _train_batched(_among(part, waiting), Grid(part), task, console)


def _train_batched(runs: Sequence[Run], grid: "Grid", task: "Task", console) -> _Ends:
    """Train runs of a grid at once; if that does not pay or fails, they take turns."""
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._train import batched, train

    reason = batched.cannot_batch_reason(runs[0], task) if len(runs) > 1 else ""
    for batch in [runs] if reason else batched.batches(runs):
        cause = reason
        ends = None
        if len(batch) > 1 and any((run.folder / SUMMARY).exists() for run in batch):
            cause = "another command has finished some of them"
        elif len(batch) > 1 and not reason:
            bar = console if console.is_terminal else _log(console)
            try:
                with attempts.training(batch):
                    ends = train.execute_together(batch, task, bar, grid)
            except Exception as error:  # a faulty run fails again in its turn
                cause = _in_words(error)
        seeds = sorted({run.seed for run in batch})
        if ends is None and seeds[1:] and inputs.has_several_programs(batch[0]):
            for seed in seeds:
                part = [run for run in batch if run.seed == seed]
                yield from _train_batched(part, grid, task, console)
            continue
        if ends is None:
            yield from _train_in_turns(batch, grid, cause, console)
            continue
        yield [
            (run, _failure(run, end) if isinstance(end, Exception) else end)
            for run, end in zip(batch, ends, strict=True)
        ]


def _train_in_turns(runs: Sequence[Run], grid: "Grid", reason: str, console) -> _Ends:
    """Train runs one by one in their grid's program; if that fails, each in its own."""
    from bagua_jax.experiments._step import sharing

    left = [run for (run,) in _failed_last([[x] for x in sorted(runs, key=_by_data)])]
    if not (obstacle := sharing.obstacle(runs[0])):
        _note_sharing(runs, "take turns in one program", reason)
        try:
            while left:
                end = _train_single(left[0], _log(console), grid)
                yield [(left.pop(0), end)]
        except sharing.CannotShare as error:
            obstacle = _in_words(error.__cause__ or error)
    _note_sharing(left, f"in {len(left)} programs", obstacle)
    for run in left:
        yield [(run, _train_single(run, _log(console)))]


def _note_programs(parts: Sequence[list[Run]], fields: Sequence[str]) -> None:
    """Log which fields give each part of a method's runs a program of its own."""
    if len(parts) > 1 and fields:
        verb = "are" if fields[1:] else "is"
        reason = (
            f"{', '.join(fields)} {verb} needed at compile time, so each value is "
            "compiled separately"
        )
        runs = [run for part in parts for run in part]
        _note_sharing(runs, f"in {len(parts)} programs", reason)


def _note_sharing(runs: Sequence[Run], how: str, reason: str) -> None:
    if len(runs) > 1:
        _note(runs[0], f"{runs[0].label}: {len(runs)} runs {how}: {reason}")


def _note(run: Run, line: str) -> None:
    """Add a line on programs to the log of a run's sweep."""
    from bagua_jax import processes

    if processes.is_first():
        folders.log(run.folder.parent, line, folders.SWEEP_LOG)


def _in_words(error: BaseException) -> str:
    """Say why a program for several runs has failed."""
    import jax

    cause: BaseException | None = error
    while cause:
        if isinstance(cause, jax.errors.JAXTypeError):
            return "their code needs a number at compile time"
        cause = cause.__cause__
    is_ours = isinstance(error, ConfigError | RunError)
    return str(error) if is_ours else describe_exception(error)


def _log(console):
    """Return the console for the progress of a single run."""
    from bagua_jax.experiments._train import progress

    return console if slurm.job() or progress.is_in_notebook() else progress.silent()


def _train_single(
    run: Run, console=None, grid: "Grid | None" = None
) -> dict[str, Any] | RunError:
    """Train one run; return its summary, or why it failed."""
    from bagua_jax import processes
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._train import progress, train

    task = data = None
    try:
        if processes.count() == 1 and run.folder.exists():
            # If it is in use, load no data, and add no failure to its log.
            with contextlib.suppress(OSError), folders.locked(run.folder):
                pass
        with attempts.training([run]):
            with failing([run]):
                inputs.task_of(run)  # its module may set the precision of all runs
                if not (run.folder / SUMMARY).exists() and inputs.forget_loaders():
                    made = inputs.of(run)
                    task = made.task
                    data = made.data
            return train.execute(
                run, task, data, console or progress.silent(), reuse=True, grid=grid
            )
    except train.Stopped:  # only this process has failed, and the others wait for it
        raise
    except (ConfigError, RunError) as error:
        return _failure(run, error)


@contextlib.contextmanager
def failing(runs: Sequence[Run]) -> Iterator[None]:
    """In a job, record an error that comes before the runs begin, for the report."""
    try:
        yield
    except Exception as error:
        for run in runs if slurm.job() else ():
            with contextlib.suppress(OSError):
                run.folder.mkdir(parents=True, exist_ok=True)
                folders.note_failure(run.folder, error)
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
) -> list[RunError]:
    """Divide the runs among processes of this host; return an error for each failure.

    ``seats`` has the variables that select the devices of each process.
    """
    count = len(seats)
    program = [*submission.PROGRAM, *words]
    logs, shown = folder / "processes", -1
    require_writable(logs)
    for run in runs:
        folders.forget_failure(run.folder)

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
    unknown = f"its process has ended early; the logs are in {logs}."
    return [
        RunError(f"{run.folder.name}: {_recorded_failure(run) or unknown}")
        for run in runs
        if not (run.folder / SUMMARY).exists()
    ]
