"""``bagua-jax sweep``: run a config with many values for some of its fields."""

import contextlib
import dataclasses
import functools
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from bagua_jax._internal.system import windows
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._cli.lifecycle import errands
from bagua_jax.experiments._cli.run import headline
from bagua_jax.experiments._cli.shared import base, task_flags
from bagua_jax.experiments._cli.sweeps import (
    code_copy,
    job_checks,
    sbatch,
    submission,
    sweep_runs,
)
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    ExperimentConfig,
    Run,
    require_ranges,
)
from bagua_jax.experiments._config.mistakes import Noted, together
from bagua_jax.experiments._jobs import slurm
from bagua_jax.experiments._setup import full_paths, own_fields, sweep
from bagua_jax.experiments._setup.overrides import Drawn
from bagua_jax.experiments._store import folders
from bagua_jax.experiments._store.folders import SUMMARY, require_writable
from bagua_jax.experiments.config.messages import (
    ConfigError,
    RunError,
    quote,
)

MAX_DRAWS = 10_000


@dataclass(frozen=True)
class SweepCommand(base.OnConfig):
    """Run a config with every combination of some values, and compare the settings.

    The table shows mean and standard error over seeds, and the best setting of each
    algorithm. Finished runs are not repeated, unless your own code or data have
    changed. If a run fails, the others continue.

    Attributes:
        grid: Fields and their values, such as seed=0..4
            optimizer.learning_rate=0.1,0.03 algorithms=bytegrad,qadam task.l2=0.1,0.01
            algorithms.LABEL.ARGUMENT=a,b. Random values are written uniform(0, 1) and
            log(1e-4, 1). These fields are added to the config's `sweep`.
        draws: Number of random samples for uniform(...) and log(...).
        launcher: Run in this process (`here`), in several processes of this host, or as
            a SLURM job array.
        processes: Number of processes for `--launcher processes`, or of jobs that run
            at once for `slurm`.
        part: Run only one part of the runs, such as 0/4 for the first of four, without
            a report.
        check: Check the config and the grid, list the runs, and stop.
        overwrite: Start the runs again, and move their old folders to the folder
            runs/EXPERIMENT/replaced.
        reuse: Keep existing runs although your own code or data have changed.
        better: Which values of the task's first metric are better. By default its name
            decides.
        sbatch: Options of each job of `--launcher slurm`, such as partition=gpu
            time=4:00:00 cpus-per-task=8 gpus=1. With `--where processes`, all tasks of
            a job train one run together.
        report_only: Train and submit nothing. List the finished, unfinished and failed
            runs, and compare the finished ones.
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
    sbatch: tuple[str, ...] = ()
    report_only: bool = False

    def __post_init__(self):
        require_ranges(self, {"draws": (1, MAX_DRAWS), "processes": (1, 4_096)})
        sbatch.require_options(self.sbatch)
        if self.sbatch and (self.launcher != "slurm" or self.part):
            raise ConfigError(
                "--sbatch: needs --launcher slurm and no --part, or the runs would "
                "train on this host."
            )
        if self.report_only and (self.overwrite or self.part):
            raise ConfigError(
                "--report-only: changes no run; leave out --overwrite and --part."
            )


def main(command: SweepCommand) -> int:
    """Return the exit status of :func:`execute`."""
    return execute(command).status


def execute(command: SweepCommand) -> base.Outcome:
    """Train all runs, then compare them."""
    stays_here = command.part or command.report_only or command.check
    if command.launcher != "here" and not stays_here:
        windows.refuse(f"sweep --launcher {command.launcher}", ConfigError)
    config, grid = _merge_grid(command)
    widest = largest_config(config, grid, command.draws)
    is_joined = widest.where == "processes"
    if is_joined:
        _require_a_job_for_each_run(command, config, grid)
    part, parts = _parse_part(command.part)
    from bagua_jax.experiments._step import devices

    is_quiet = False
    is_check_here = command.check and command.launcher == "processes"
    uses_devices = command.launcher == "here" or command.part or is_check_here
    if is_joined and command.part and not command.check:
        from bagua_jax import processes

        devices.prepare(widest)
        is_quiet = not processes.is_first()
    elif uses_devices and not command.report_only:
        devices.prepare_host_devices(widest)
        devices.warn_of_unused_gpus()
    else:
        devices.stay_on_cpus()

    from bagua_jax.experiments import tasks
    from bagua_jax.experiments._config import secrets as _secrets
    from bagua_jax.experiments._costs import clock
    from bagua_jax.experiments._reports import sweep as tables
    from bagua_jax.experiments._reports.settings.object_names import spoken
    from bagua_jax.experiments._reuse import decisions
    from bagua_jax.experiments._setup import catalog, own_optimizers
    from bagua_jax.experiments._setup.data import inputs, partitions
    from bagua_jax.experiments._train import checks

    found: dict[Path, Run] = {}
    singles: dict[Path, ExperimentConfig] = {}
    tried: set[str] = set()
    firsts: dict[str, tuple[ExperimentConfig, Run]] = {}
    labels = [algorithm.label for algorithm in config.algorithms]
    console = base.console(quiet=is_quiet)

    def add_runs(place: int, algorithm: AlgorithmConfig, noted: Noted) -> None:
        own = sweep.for_algorithm(config, algorithm, grid)
        for note in () if command.part else notes_on_grid(algorithm, grid, own):
            console.print(note, soft_wrap=True)
        points = sweep.points(own, command.draws, config.seed)
        for chosen, run in _settings(config, place, points):
            run = clock.timed(run)
            if not command.report_only:  # a run's identity lacks what it does not get
                with noted:
                    own_optimizers.require_equal(chosen.algorithms[place], chosen)
            arguments = run.identity["algorithm"] | {"seed": None}
            setting = repr(run.identity | {"seed": None, "algorithm": arguments})
            if setting not in tried:  # find invalid settings before the first run
                tried.add(setting)
                with noted, full_paths.correcting(config, own):
                    if not command.report_only:  # stored runs may be refused today
                        own_fields.require_timed(chosen.algorithms[place], chosen)
                        catalog.try_out(run)
                firsts.setdefault(run.label, (chosen, run))
            run = _as_stored(run)
            if is_joined:
                singles[run.folder] = _only(chosen, place)
            found.setdefault(run.folder, run)  # two settings may give the same run

    with together() as noted:
        with noted:
            sweep.require_plain_cohorts({} if command.report_only else grid)
        for place, algorithm in enumerate(config.algorithms):
            with noted:
                add_runs(place, algorithm, noted)
        if noted.errors and not any(x.partition(".")[0] == "task" for x in grid):
            _secrets.refuse(config)
            tasks._find(config.task)
    # Runs that differ only in their seed share a compiled program: keep them together.
    runs = sorted(
        found.values(),
        key=lambda run: (labels.index(run.label), run.folder.name),
    )
    checks.tell_of_nodes(() if command.part else runs)
    folder = Path(config.output) / config.experiment
    is_judged = submission.is_stored(command.config)  # when it was submitted
    flags = {"overwrite": command.overwrite, "reuse": command.reuse or is_judged}
    answers = flags | {"reuse": command.reuse, "is_judged": is_judged}
    by_task: dict[str, list[Run]] = {}
    for run in found.values():
        by_task.setdefault(run.task, []).append(run)
    # A login node may lack the data. The report then refuses unequal metrics.
    if not (command.part or command.report_only or command.launcher == "slurm"):
        sweep_runs.require_one_metric([of_task[0] for of_task in by_task.values()])
    if command.check:
        for task in by_task:
            checks.without_training(
                [x for x in runs if x.task == task],
                functools.partial(console.print, soft_wrap=True),
                is_here=command.launcher != "slurm",
            )
        sweep_runs.print_verdicts(runs, console, **flags)
        return base.Outcome(0)
    if command.report_only:
        return base.Outcome(_report(command, config, runs, console))
    require_writable(folder)
    if slurm.job() and (command.part or command.launcher == "here"):
        console.print(headline(widest, f"job {slurm.job()}"), soft_wrap=True)
    if command.part:
        own = runs[part::parts]
        if not is_quiet:
            submission.check_files(command.config, own, reuse=command.reuse)
        sweep_runs.require_answers(own, **answers)
        if not is_joined:  # otherwise the submission has done it, for all processes
            own = sweep_runs.replace_old_runs(own, console, **flags)
            for run in own if is_judged and not command.reuse else ():
                decisions.check_launched(run)
        return _outcome(own, sweep_runs.train_runs(own, console))

    settings = f"{len(runs)} runs, {', '.join(f'{k}={v}' for k, v in grid.items())}"
    console.print(spoken(f"{config.experiment}: {settings}"), soft_wrap=True)
    if config.claims:
        console.print("A sweep does not check the config's claims; `run` does.")
    if command.launcher == "slurm":
        job_checks.require_possible(runs, command.sbatch)
    if command.launcher == "here":
        for chosen, run in firsts.values():
            with contextlib.suppress(ConfigError):  # its run reports that
                checks.warn_of_the_length(chosen, [run], inputs.task_of(run))
        sweep_runs.trace_first(runs[0])
    own_configs = [singles[run.folder] for run in runs if is_joined]
    places = [run.folder for run in runs]
    if command.launcher == "processes":
        runs = errands.run(_judge_with_its_code, command, runs, answers, flags)
    else:
        runs = _judge(runs, answers, flags)
    found.update(zip(places, runs, strict=True))
    if command.launcher == "slurm":
        return base.Outcome(_submit(command, config, runs, own_configs, console))
    if command.launcher == "here":
        titles = map(partitions.title_of, by_task.values())
        console.print(f"Task: {'; '.join(dict.fromkeys(titles))}", soft_wrap=True)
        failures = sweep_runs.train_runs(runs, console)
    else:
        written = submission.store(config, runs, folder)
        words = ["sweep", str(written), *_flags_of_parts(command)]
        each = max(run.workers for run in runs) if widest.where == "devices" else 1
        seats = devices.divide("sweep", command.processes, each)
        failures = sweep_runs.train_in_processes(words, seats, runs, folder, console)
    if len(failures) < len(runs):
        tables.write(config, grid, runs, console, command.better)
    return _outcome([*found.values()], failures)


def _judge(
    runs: Sequence[Run], answers: Mapping[str, bool], flags: Mapping[str, bool]
) -> list[Run]:
    """Refuse runs that need a decision, replace outdated ones, and return all runs."""
    sweep_runs.require_answers(runs, **answers)
    return sweep_runs.replace_old_runs(runs, base.console(), **flags)


def _judge_with_its_code(command: SweepCommand, *arguments: Any) -> list[Run]:
    """Call :func:`_judge` in a process that has not loaded a submission's modules."""
    words = ["sweep", command.config]
    words += ["--reuse"] * command.reuse + ["--overwrite"] * command.overwrite
    with submission.with_its_code(words):
        return _judge(*arguments)


def runs_of(command: SweepCommand) -> list[Run]:
    """Return the runs of a sweep, by algorithm and then in the order of its grid."""
    config, grid = _merge_grid(command)
    found: dict[Path, Run] = {}
    for place, algorithm in enumerate(config.algorithms):
        own = sweep.for_algorithm(config, algorithm, grid)
        points = sorted(  # random values have no order of their own
            sweep.points(own, command.draws, config.seed),
            key=lambda point: [x for x in point.values() if isinstance(x, Drawn)],
        )
        for _, run in _settings(config, place, points):
            run = _as_stored(run)
            found.setdefault(run.folder, run)
    return [*found.values()]


def _settings(
    config: ExperimentConfig, place: int, points: Iterable[Mapping[str, Any]]
) -> Iterator[tuple[ExperimentConfig, Run]]:
    """Yield the config at each point of one algorithm's grid, and its run."""
    from bagua_jax.experiments._setup import catalog

    for point in points:
        with full_paths.correcting(config, point):
            chosen = task_flags.expand(config, point)
            run = catalog.written_out(chosen.algorithms[place], chosen)
        yield chosen, run


def _as_stored(run: Run) -> Run:
    """Find a run's folder. In a sweep, divergence is a result and not an error."""
    algorithm = dataclasses.replace(run.algorithm, may_diverge=True)
    return folders.find(dataclasses.replace(run, algorithm=algorithm))


def _outcome(runs: Sequence[Run], failures: Sequence[RunError]) -> base.Outcome:
    for failure in failures:
        base.complain(f"failed: {failure}", base.FAILED)
    if not failures:
        return base.Outcome(0, runs)
    return base.Outcome(base.FAILED, runs, [*map(str, failures)], failures[0].__cause__)


def _require_a_job_for_each_run(
    command: SweepCommand, config: ExperimentConfig, grid: dict[str, Any]
) -> None:
    """Check a sweep whose runs have several processes."""
    points = [*sweep.points(grid, command.draws, config.seed)]
    if len({point.get("where") for point in points}) > 1:
        raise ConfigError(
            "where: a sweep cannot mix processes with other values, because all its "
            "jobs have the same nodes. Make two sweeps."
        )
    if command.part:
        is_single = len(points) == len(config.algorithms) == 1
        is_possible = is_single and submission.is_stored(command.config)
    else:
        is_possible = command.launcher == "slurm" or command.report_only
    if not is_possible:
        raise ConfigError(
            "where: each run of a sweep needs a single process, or a job of its own; "
            "got processes. Use simulate or devices, or --launcher slurm (no --part)."
        )


def _only(config: ExperimentConfig, place: int) -> ExperimentConfig:
    """Return the sweep whose only run is that of one algorithm of a config."""
    return dataclasses.replace(
        own_fields.alone(config.algorithms[place], config),
        sweep={"seed": [config.seed]},
        claims=(),
    )


def _flags_of_parts(command: SweepCommand) -> list[str]:
    is_default = command.draws == SweepCommand.draws
    draws = [] if is_default else ["--draws", str(command.draws)]
    return draws + ["--reuse"] * command.reuse


def _submitting(command: SweepCommand, stored: str) -> str:
    """Return the command line that submits the unfinished runs of a stored sweep."""
    flags = _flags_of_parts(dataclasses.replace(command, reuse=False))
    options, _ = sbatch.without_secrets(command.sbatch)
    words = ["bagua-jax", "sweep", stored, *flags]
    words += ["--better", command.better] * (command.better != "auto")
    words += ["--launcher", "slurm", "-n", str(command.processes)]
    return shlex.join(words + ["--sbatch", *options] * bool(options))


def _submit(
    command: SweepCommand,
    config: ExperimentConfig,
    runs: Sequence[Run],
    own_configs: Sequence[ExperimentConfig],
    console,
) -> int:
    """Submit the unfinished runs; they have ``own_configs`` if each needs a job."""
    if all((run.folder / SUMMARY).exists() for run in runs):
        return _report(command, config, runs, console)
    stored = submission.store(config, runs, Path(config.output) / config.experiment)
    flags = _flags_of_parts(command)
    jobs = submission.Jobs(stored, runs, flags, command.sbatch, command.processes)
    said = jobs.submit_each(own_configs) if own_configs else jobs.submit_parts()
    console.print(
        f"{said} At any time, `{_submitting(command, str(stored))} --report-only` "
        "reports the results.",
        soft_wrap=True,
    )
    return 0


def _report(
    command: SweepCommand, config: ExperimentConfig, runs: Sequence[Run], console
) -> int:
    """Report on the runs as they are; the status is 0 if all have finished."""
    from bagua_jax.experiments._reports import sweep as tables

    finished = sweep_runs.print_states(runs, console)
    if finished:
        stored = sweep_runs.located(runs)
        tables.write(config, config.sweep, stored, console, command.better)
    if finished == len(runs):
        return 0
    if submission.is_stored(command.config) and command.launcher == "slurm":
        rest = f"`{_submitting(command, command.config)}`"
    else:
        rest = "this command with --launcher slurm and without --report-only"
    console.print(
        f"If squeue shows no job of this sweep, {rest} submits the rest.",
        soft_wrap=True,
    )
    if edited := code_copy.edited(submission.code_of(command.config)):
        console.print(
            f"It keeps the finished runs, and uses {', '.join(edited)} as submitted. "
            "To train the rest with your edits, add --reuse.",
            soft_wrap=True,
        )
    return base.FAILED


def _merge_grid(command: SweepCommand) -> tuple[ExperimentConfig, dict[str, Any]]:
    """Combine the sweep of the config with the flags, which take precedence."""
    config = command.experiment
    flags, grid = sweep.parse_grid(command.grid), sweep.grid_of(config, command.grid)
    if names := grid.pop("algorithms", None):
        wanted = configs.parse_algorithms(names)
        chosen = configs.select(config, wanted)
        config = dataclasses.replace(config, algorithms=chosen)
    config = _with_plain_labels(config, grid)
    known = {own.label for own in (*command.listed, *command.experiment.algorithms)}
    left_out = known - {own.label for own in config.algorithms}
    # Drop the fields of algorithms that were left out. Fields from flags are kept, so
    # that an unknown label in a flag is reported as an error.
    for field in grid.keys() - flags.keys():
        if sweep.algorithm_of(field, known) in left_out:
            del grid[field]
    if not grid:
        raise ConfigError(
            "sweep: no field varies. Add `--grid seed=0..4`, or a `sweep:` section "
            "in the config."
        )
    return dataclasses.replace(config, sweep=grid), grid


def _with_plain_labels(
    config: ExperimentConfig, grid: Mapping[str, Any]
) -> ExperimentConfig:
    """Label an algorithm by its name, if the grid calls it so.

    ``fedprox(proximal=0.1)`` has the label ``fedprox-0.1``, whose value a grid changes.
    """
    labels = [algorithm.label for algorithm in config.algorithms]
    names = [algorithm.name for algorithm in config.algorithms]
    called = {sweep.algorithm_of(path, [*labels, *names]) for path in grid}
    algorithms = []
    for algorithm in config.algorithms:
        name, label = algorithm.name, algorithm.label
        is_meant = name in called - {*labels} and names.count(name) == 1
        if is_meant and label.startswith(f"{name}-") and label not in called:
            algorithm = dataclasses.replace(algorithm, label=name)
        algorithms.append(algorithm)
    return dataclasses.replace(config, algorithms=tuple(algorithms))


def notes_on_grid(
    algorithm: AlgorithmConfig, grid: Mapping[str, Any], own: Mapping[str, Any]
) -> list[str]:
    """Name the fields of a grid that do not vary an algorithm's runs.

    ``own`` is the part of the grid that :func:`.sweep.for_algorithm` has left to it.
    """
    label = algorithm.label
    varied = {path.removeprefix(f"algorithms.{label}.") for path in own}
    skipped = [
        path
        for path in grid
        if path.partition(".")[0] == "optimizer"
        and not {path, path.removeprefix("optimizer.")} & varied
    ]
    notes = [
        f"{label} does not use the experiment's optimizer, so its runs do not vary "
        f"{', '.join(skipped)}. Name its own fields as algorithms.{label}.FIELD."
    ] * bool(skipped)
    return notes + [
        f"{label} has its own {name}, so its runs do not vary it."
        for name in sorted(own_fields.of(algorithm).keys() & own.keys())
    ]


def largest_config(
    config: ExperimentConfig, grid: Mapping[str, Any], draws: int
) -> ExperimentConfig:
    """Return a config with enough workers and devices for every run of a sweep."""
    sizes = ("workers", "participation", "per_node", "where")
    own = {k: v for k, v in grid.items() if k in sizes or k.endswith(".workers")}
    tried = [
        sweep.expand(config, point) for point in sweep.points(own, draws, config.seed)
    ]
    where = max((each.where for each in tried), key=_WHERE_ORDER.index)
    if where == "devices":
        tried = [*map(own_fields.widest, tried)]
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
