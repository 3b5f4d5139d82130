"""``bagua-jax sweep``: run a config with many values for some of its fields."""

import collections
import contextlib
import dataclasses
import functools
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import tyro

from bagua_jax.experiments import config as configs
from bagua_jax.experiments._commands import base, submission
from bagua_jax.experiments.config import ExperimentConfig, Run, require_ranges, sweep
from bagua_jax.experiments.config.messages import (
    ConfigError,
    RunError,
    describe_exception,
    quote,
)
from bagua_jax.experiments.runs._files import folders
from bagua_jax.experiments.runs._files.folders import SUMMARY, require_writable
from bagua_jax.experiments.runs._processes import supervise

if TYPE_CHECKING:
    from bagua_jax.experiments.tasks import Task

    Load = Callable[[str], Task]


@dataclass(frozen=True)
class SweepCommand(base.OnConfig):
    """Run a config with every combination of some values, and compare the settings.

    The table shows mean and standard error over seeds, and the best setting of each
    algorithm. Finished runs are not repeated, unless your own code or data have
    changed. If a run fails, the others continue.

    Attributes:
        grid: Fields and their values, such as seed=0..4
            optimizer.learning_rate=0.1,0.03 algorithms=bytegrad,qadam
            algorithms.LABEL.ARGUMENT=a,b. Random values are written uniform(0, 1) and
            log(1e-4, 1). These fields are added to the config's `sweep`.
        draws: Number of random samples for uniform(...) and log(...).
        launcher: Run in this process (`here`), in several processes of this host, or as
            a SLURM job array.
        processes: Number of processes for `--launcher processes`, or of jobs
            for `slurm`.
        part: Run only one part of the runs, such as 0/4 for the first of four, without
            a report.
        check: Check the config and the grid, list the runs, and stop.
        overwrite: Start the runs again, and move their old folders to the folder
            runs/EXPERIMENT/replaced.
        reuse: Keep existing runs although your own code or data have changed.
        better: Which values of the task's first metric are better. By default its name
            decides.
    """

    grid: tuple[str, ...] = ()
    draws: int = 10
    launcher: Literal["here", "processes", "slurm"] = "here"
    processes: Annotated[int, tyro.conf.arg(aliases=["-n"])] = 2
    part: str = ""
    check: bool = False
    overwrite: bool = False
    reuse: bool = False
    better: Literal["auto", "higher", "lower"] = "auto"

    def __post_init__(self):
        require_ranges(self, {"draws": (1, 10_000), "processes": (1, 4_096)})


def main(command: SweepCommand) -> int:
    """Train all runs, then compare them."""
    config, grid = _merge_grid(command)
    widest = _largest_config(config, grid, command.draws)
    if widest.where == "processes":
        raise ConfigError(
            "where: each run of a sweep needs a single process; got processes. Use "
            "simulate or devices."
        )
    part, parts = _parse_part(command.part)
    from bagua_jax.experiments.runs._training import devices

    if command.launcher == "here" or command.part:
        devices.prepare_host_devices(widest)
    else:
        devices.stay_on_cpus()

    from bagua_jax.experiments import tasks
    from bagua_jax.experiments._reports import sweep as tables
    from bagua_jax.experiments.config import catalog
    from bagua_jax.experiments.runs._training import checks

    found: dict[Path, Run] = {}
    tried: set[str] = set()
    firsts: dict[str, tuple[ExperimentConfig, Run]] = {}
    labels = [algorithm.label for algorithm in config.algorithms]
    console = base.console()
    for place, algorithm in enumerate(config.algorithms):
        own = sweep.for_algorithm(config, algorithm, grid)
        if not command.part and (
            note := _note_on_optimizer(algorithm.label, grid, own)
        ):
            console.print(note, soft_wrap=True)
        for point in sweep.points(own, command.draws, config.seed):
            chosen = sweep.expand(config, point)
            run = catalog.written_out(chosen.algorithms[place], chosen)
            arguments = run.identity["algorithm"] | {"seed": None}
            setting = repr(run.identity | {"seed": None, "algorithm": arguments})
            if setting not in tried:  # find invalid settings before the first run
                tried.add(setting)
                catalog.try_out(run)
                firsts.setdefault(run.label, (chosen, run))
            # In a sweep, divergence is a result and not an error.
            own = dataclasses.replace(run.algorithm, may_diverge=True)
            run = dataclasses.replace(run, algorithm=own)
            found.setdefault(run.folder, run)  # two settings may give the same run
    # Runs that differ only in their seed share a compiled program: keep them together.
    runs = sorted(
        map(folders.find, found.values()),
        key=lambda run: (labels.index(run.label), run.folder.name),
    )
    folder = Path(config.output) / config.experiment
    if command.check:
        checks.without_training(runs, console.print)
        for place, name in _display_names(runs).items():
            state = "finished" if (place / SUMMARY).exists() else "to run"
            console.print(f"{name}: {state}", soft_wrap=True)
        return 0
    require_writable(folder)
    load = functools.cache(tasks.load)  # reuse task objects to compile only once
    if command.part:
        if not command.reuse:
            submission.require_unchanged(command.config, runs)
        own = _replace_old_runs(command, runs[part::parts], load, console)
        return base.FAILED if _train_runs(own, load, console) else 0

    settings = f"{len(runs)} runs, {', '.join(f'{k}={v}' for k, v in grid.items())}"
    console.print(f"{config.experiment}: {settings}", soft_wrap=True)
    runs = _replace_old_runs(command, runs, load, console)
    if command.launcher == "here":
        for chosen, run in firsts.values():
            with contextlib.suppress(ConfigError):  # its run reports that
                checks.warn_of_the_length(chosen, [run], load(run.task))
        console.print(f"Task: {load(config.task).title}", soft_wrap=True)
        failures = _train_runs(runs, load, console)
    else:
        written = submission.store(config, runs, folder)
        words = ["sweep", str(written), "--draws", str(command.draws)]
        words += ["--reuse"] * command.reuse
        if command.launcher == "slurm":
            return submission.to_slurm(words, command.processes, folder, console)
        each = widest.workers if widest.where == "devices" else 1
        seats = devices.divide("sweep", command.processes, each)
        _train_in_processes(words, seats, runs, folder, console)
        failures = [
            f"{run.folder.name}: see its log.txt"
            for run in runs
            if not (run.folder / SUMMARY).exists()
        ]
    if len(failures) < len(runs):
        tables.write(config, grid, runs, console, command.better)
    for failure in failures:
        base.complain(f"failed: {failure}", base.FAILED)
    return base.FAILED if failures else 0


def _merge_grid(command: SweepCommand) -> tuple[ExperimentConfig, dict[str, Any]]:
    """Combine the sweep of the config with the flags, which take precedence."""
    config = command.experiment
    flags, grid = sweep.parse_grid(command.grid), sweep.grid_of(config, command.grid)
    if names := grid.pop("algorithms", None):
        wanted = configs.parse_algorithms(names)
        chosen = configs.select(config, wanted)
        config = dataclasses.replace(config, algorithms=chosen)
    known = {own.label for own in (*command.listed, *command.experiment.algorithms)}
    left_out = known - {own.label for own in config.algorithms}
    # Drop the fields of algorithms that were left out. Fields from flags are kept, so
    # that an unknown label in a flag is reported as an error.
    for field in grid.keys() - flags.keys():
        if sweep.algorithm_of(field, known) in left_out:
            del grid[field]
    if any(field.partition(".")[0] == "task" for field in grid):
        raise ConfigError(
            "sweep: task cannot vary, because settings are compared by one metric. "
            "Make a sweep for each task."
        )
    if not grid:
        raise ConfigError(
            "sweep: no field varies. Add `--grid seed=0..4`, or a `sweep:` section "
            "in the config."
        )
    return dataclasses.replace(config, sweep=grid), grid


def _note_on_optimizer(label: str, grid: dict[str, Any], own: dict[str, Any]) -> str:
    """Name the optimizer's fields in the grid that do not vary an algorithm's runs."""
    varied = {path.removeprefix(f"algorithms.{label}.") for path in own}
    skipped = [
        path
        for path in grid
        if path.partition(".")[0] == "optimizer"
        and not {path, path.removeprefix("optimizer.")} & varied
    ]
    return (
        f"{label} does not use the experiment's optimizer, so its runs do not vary "
        f"{', '.join(skipped)}. Name its own fields as algorithms.{label}.FIELD."
    ) * bool(skipped)


def _largest_config(
    config: ExperimentConfig, grid: dict[str, Any], draws: int
) -> ExperimentConfig:
    """Return a config with enough workers and devices for every run of a sweep."""
    sizes = ("workers", "participation", "per_node", "where")
    own = {k: v for k, v in grid.items() if k in sizes}
    tried = [
        sweep.expand(config, point) for point in sweep.points(own, draws, config.seed)
    ]
    where = max((each.where for each in tried), key=_WHERE_ORDER.index)
    widest = max(tried, key=lambda each: each.taking)
    return dataclasses.replace(widest, where=where)


_WHERE_ORDER = ("simulate", "devices", "processes")


def _parse_part(text: str) -> tuple[int, int]:
    part, _, parts = (text or "0/1").partition("/")
    if not (part.isdecimal() and parts.isdecimal() and int(part) < int(parts)):
        raise ConfigError(
            f"--part: must be PART/PARTS, such as 0/4; got {quote(text)}."
        )
    return int(part), int(parts)


def _display_names(runs: Sequence[Run]) -> dict[Path, str]:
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


def _replace_old_runs(
    command: SweepCommand, runs: Sequence[Run], load: "Load", console
) -> list[Run]:
    """Move runs to ``replaced``: all with --overwrite, else those that are outdated."""
    from bagua_jax.experiments.runs._training import sources

    said, kept = collections.Counter(), []
    for run in runs:
        notes: list[str] = []
        if command.overwrite and run.folder.exists():
            notes.append("--overwrite starts the run again")
        # Load the task only if necessary: this may be the login node of a cluster.
        if notes or (
            sources.stored(run)
            and sources.is_outdated(
                run, load(run.task), notes.append, reuse=command.reuse
            )
        ):
            with folders.locked(run.folder):
                folders.put_aside(run.folder)
            notes[0] += f"; the old one is in {run.folder.parent / folders.REPLACED}"
            run = folders.find(dataclasses.replace(run))  # forgets the old key
        said.update((run.label, note) for note in notes)
        kept.append(run)
    for (label, note), count in said.items():
        console.print(f"{label}, {count} of its runs: {note}", soft_wrap=True)
    return kept


def _train_runs(runs: Sequence[Run], load: "Load", console) -> list[str]:
    """Train runs, several at once if possible; return a line for each failure."""
    from bagua_jax.experiments.runs._training import batched, checks
    from bagua_jax.experiments.runs._training.progress import duration

    kinds: dict[str, list[Run]] = {}
    failures, finished = [], 0
    for run in runs:
        if (run.folder / SUMMARY).exists():
            finished += 1
            end = _train_single(run, load(run.task))  # repairs damaged files
            failures += [end] if isinstance(end, str) else []
        else:
            kinds.setdefault(batched.kind(run), []).append(run)
    if firsts := [own[0] for own in kinds.values()]:  # report mistakes once
        checks.try_out_settings(firsts, load(firsts[0].task), console.print)
    begun, done, names = time.monotonic(), 0, _display_names(runs)
    for own in kinds.values():
        for ended in _train_batched(own, load(own[0].task), console):
            for run, end in ended:
                done += 1
                if isinstance(end, str):
                    failures.append(end)
                    result = "failed"
                else:
                    metric = next(k for k in end if k.startswith("eval/"))
                    result = f"{metric.removeprefix('eval/')} {end[metric]:.4g}"
                    result = "diverged" if end["diverged"] else result
                line = (
                    f"{finished + done} of {len(runs)}  {names[run.folder]}: {result}"
                )
                console.print(line, soft_wrap=True)
            if left := len(runs) - finished - done:
                seconds = (time.monotonic() - begun) / done * left
                console.print(f"{duration(seconds)} left for all", soft_wrap=True)
    return failures


def _train_batched(
    runs: Sequence[Run], task: "Task", console
) -> Iterator[list[tuple[Run, dict[str, Any] | str]]]:
    """Train runs that can be batched into one program (equal ``batched.kind``).

    Yield a list for each program, which pairs each run with its summary or with the
    reason why it failed. If a batch fails, it is split into groups of runs that differ
    only in their seed. If such a group fails, its runs are trained one by one.
    """
    from rich.console import Console

    from bagua_jax.experiments.runs._training import batched, train

    def say(parts: int, reason: str) -> None:
        line = f"{runs[0].label}: {len(runs)} runs in {parts} programs: {reason}"
        console.print(line, soft_wrap=True)

    reason = batched.cannot_batch_reason(runs[0], task) if len(runs) > 1 else ""
    if reason:
        say(len(runs), reason)
    if reason or len(runs) == 1:
        yield from ([(run, _train_single(run, task))] for run in runs)
        return
    bar = console if console.is_terminal else Console(quiet=True)
    for batch in batched.batches(runs):
        try:
            ends = train.execute_together(batch, task, bar)
        except Exception as error:  # a faulty run fails again when trained separately
            parts = batched.splits(batch)
            is_ours = isinstance(error, ConfigError | RunError)
            say(len(parts), str(error) if is_ours else describe_exception(error))
            for part in parts:
                yield from _train_batched(part, task, console)
            continue
        yield [
            (run, _failure_message(run, end) if isinstance(end, Exception) else end)
            for run, end in zip(batch, ends, strict=True)
        ]


def _train_single(run: Run, task: "Task") -> dict[str, Any] | str:
    """Train one run; return its summary, or why it failed."""
    from rich.console import Console

    from bagua_jax.experiments import tasks
    from bagua_jax.experiments.runs._training import float64, train

    try:
        with float64.if_asked(run):
            data = tasks.data_of(task, run.seed, run.workers)
        return train.execute(run, task, data, Console(quiet=True), reuse=True)
    except (ConfigError, RunError) as error:
        return _failure_message(run, error)


def _failure_message(run: Run, error: Exception) -> str:
    return f"{run.folder.name}: {error}"


def _train_in_processes(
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
    program = [sys.executable, "-m", "bagua_jax.experiments", *words]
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
