"""``bagua-jax run``: train the algorithms of a config and compare them."""

import functools
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bagua_jax._internal.system import locks
from bagua_jax._internal.system.machine import processor
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._config import ExperimentConfig, Run, claims, names
from bagua_jax.experiments._config import secrets as _secrets
from bagua_jax.experiments._config.mistakes import Noted, together
from bagua_jax.experiments._setup import own_fields
from bagua_jax.experiments._store.folders import SUMMARY, find, require_writable
from bagua_jax.experiments.config.messages import RunError


@dataclass(frozen=True)
class RunCommand(base.OnConfig):
    """Train the algorithms of a config and compare them.

    Each algorithm is one run, with a folder runs/EXPERIMENT/LABEL-HASH-sSEED. Finished
    runs are not repeated, and interrupted runs continue, unless your own code or data
    have changed. Every field of the config is also a flag, and the config gives its
    default: `bagua-jax run CONFIG --help` shows them. Without CONFIG the defaults below
    are those of the config `demo`.

    Attributes:
        overwrite: Start the runs again, and move their old folders to the folder
            runs/EXPERIMENT/replaced.
        check: Check the config and all flags, predict the memory of a simulation, list
            the run folders, and stop.
        network: Also predict the training time on a network: a preset such as 10gbit,
            whose rate is per node, or a file.
        gradient_seconds: Also --compute. Compute time of a step on the predicted
            machine: A seconds, or A+B to add an exponential time with mean B.
        clock: Sets --network and --gradient-seconds at once, as NETWORK:A+B.
        figures: Draw the curves as PNG and SVG files, after the HTML report is written.
        reuse: Keep existing runs although their code, data or version have changed.
    """

    overwrite: bool = False
    check: bool = False
    clock: str = ""
    figures: bool = True
    reuse: bool = False
    network: str = ""
    gradient_seconds: str = ""


def main(command: RunCommand) -> int:
    """Return the exit status of :func:`execute`."""
    return execute(command).status


def execute(command: RunCommand) -> base.Outcome:
    """Train the algorithms, write the report, and check the config's claims."""
    config = command.experiment
    timed = None
    if command.clock or command.network or command.gradient_seconds:
        from bagua_jax.experiments._reports.time_and_bytes import clock, simulated

        simulated.require_no_clock(config)
        given = command.clock, command.network, command.gradient_seconds
        is_file = Path(command.network or command.clock.rpartition(":")[0]).is_file()
        timed = clock.from_flags(*given, config.workers if is_file else config.taking)
    if command.check:
        return base.Outcome(_check_and_list_runs(command))

    from bagua_jax import processes
    from bagua_jax.experiments._jobs import attempts, supervise
    from bagua_jax.experiments._reuse import questions
    from bagua_jax.experiments._setup.data import inputs, partitions
    from bagua_jax.experiments._step import devices, evaluation, program
    from bagua_jax.experiments._train import checks, progress, train
    from bagua_jax.experiments.tasks._tokens import tokens_of
    from bagua_jax.processes import _shared_folder

    devices.prepare(config)
    console = base.console(quiet=not processes.is_first())
    notes: list[str] = []
    stated = [claims.parse(text) for text in config.claims]
    with together() as noted:
        runs = _runs_of(config, noted)
        _secrets.refuse(config)  # the task must not use it
        task = inputs.task_of(config)
        by_sizes: dict[tuple, list[Run]] = {}
        for run in runs:
            sizes = run.workers, run.samples, run.local_epochs
            by_sizes.setdefault(sizes, []).append(run)
        for alike in by_sizes.values():
            with noted:
                if alike[0].workers != config.workers:
                    devices.make_workers(alike[0])  # refuses them before any run trains
                data = inputs.data_of(alike[0])
                eval_metrics = checks.try_out(alike, task, data, notes.append)
                if stated:
                    eval_metrics += evaluation.further_metrics(task, data)
                for run in alike if stated else ():
                    known = program.metric_names(run, eval_metrics)
                    claims.check_metrics(stated, run, known)
    checks.warn_of_the_length(config, runs, task)

    folder = Path(config.output) / config.experiment
    processes.from_first(lambda: require_writable(folder), RunError)
    _shared_folder.require(folder)
    flags: dict[str, Any] = {"overwrite": command.overwrite, "reuse": command.reuse}
    processes.from_first(
        lambda: questions.require_answers(map(find, runs), **flags), RunError
    )

    title = partitions.title_of(runs)
    if tokens_of(inputs.data_of(runs[0])) is not None:
        title += f", {inputs.size_of(runs[0]):,} parameters"
    console.print(title := headline(config, title))
    for note in notes:
        console.print(note, soft_wrap=True)
    if config.sweep:
        console.print(
            "`run` leaves out the config's `sweep:` section. For that, use "
            f"`bagua-jax sweep {shlex.quote(command.config)}`.",
            soft_wrap=True,
        )
    finished, failures = [], []
    cause = None
    series = progress.Series(
        [command.overwrite or not (run.folder / SUMMARY).exists() for run in runs]
    )
    for index, run in enumerate(runs):
        try:
            with series.at(index), attempts.training([run]):
                train.execute(run, None, None, console, **flags)
            finished.append(run)
        except train.Stopped:
            raise
        except RunError as error:
            cause = cause or error
            failures.append(f"{run.label}: {error}")
            base.complain(failures[-1], base.FAILED)

    def write_report() -> bool:
        from bagua_jax.experiments._reports import report
        from bagua_jax.experiments._reports.quality import stalled
        from bagua_jax.experiments._reports.settings import comparison

        compared = comparison.gather(
            config,
            runs,
            finished,
            command.listed,
            stated,
            None if command.reuse else task,
        )
        report.write(
            config,
            task.title,
            compared,
            failures,
            console,
            timed,
            title,
            command.figures,
        )
        # A config that shows a failure on purpose states it in a claim.
        expected = {
            name.label
            for claim in (stated if compared.holds else ())
            for name in claim.names
            if name.metric.startswith("eval/") and name.step is None
        }
        for result in compared.results:
            is_news = not result.earlier and result.label not in expected
            if is_news and (fault := stalled.describe(result.found)):
                base.complain(f"{result.label} {fault}.", 0)
        return compared.holds

    def write_report_alone() -> bool:
        # Parallel trials each add their results to those that they read.
        with open(folder / ".report.lock", "w") as file:
            locks.lock(file, wait=True)
            return write_report()

    # Figures can take long on a busy machine. Tell the supervisor, so that the other
    # processes do not count as hung.
    supervise.beat("reporting", runs[-1].label, runs[-1].steps)
    holds = processes.from_first(write_report_alone, RunError)
    status = 0 if holds and not failures else base.FAILED
    return base.Outcome(status, runs, failures, cause)


def _runs_of(config: ExperimentConfig, noted: Noted) -> tuple[Run, ...]:
    from bagua_jax.experiments._costs import clock as _clock
    from bagua_jax.experiments._setup import own_optimizers
    from bagua_jax.experiments._train import checks

    if config.where == "processes":  # their devices are made once
        config = own_fields.shared(config, "where: processes", ["workers"])
    runs = _clock.valid_runs(config, noted)
    for algorithm in () if noted.errors else config.algorithms:
        with noted:
            own_optimizers.require_equal(algorithm, config)
    checks.tell_of_nodes(runs)
    return runs


def _check_and_list_runs(command: RunCommand) -> int:
    """Check config and flags, and list the run folders."""
    from bagua_jax.experiments import tasks
    from bagua_jax.experiments._reuse import questions
    from bagua_jax.experiments._store import folders
    from bagua_jax.experiments._train import checks

    config = command.experiment
    console = base.console()
    with together() as noted:
        runs = _runs_of(config, noted)
        _secrets.refuse(config)
        if runs:
            say = functools.partial(console.print, soft_wrap=True)
            checks.without_training(runs, say)
        elif not names.is_own(config.task):
            tasks.load(config.task)
    for run in map(folders.find, runs):
        state = questions.state(run, overwrite=command.overwrite, reuse=command.reuse)
        console.print(f"{run.folder}: {state}", soft_wrap=True)
    return 0


def headline(config: ExperimentConfig, title: str) -> str:
    """Describe the task and its devices in one line.

    Args:
        config: config of the experiment.
        title: title of the task.
    """
    import jax

    from bagua_jax.experiments._step import devices

    machine = processor()
    n, device = config.workers, jax.devices()[0]
    workers = "1 worker" if n == 1 else f"{n} workers"
    if device.platform != "cpu":
        machine = f"{device.device_kind}, {machine}"
    if config.where == "simulate":
        place = f"simulation of {workers} on one device"
        when = "at a time" if config.step_seconds else "in each round"
        place += f", {config.taking} {when}" * config.is_sampled
    elif config._needs_server:
        used = f"{len(devices.for_cohorts(config))} x {device.device_kind}"
        place = f"{workers}, {config.taking} in each round, on {used}"
    elif device.platform == "cpu":
        place = f"{workers} on host devices"
        place += " of one machine" if config.where == "devices" else ""
    else:
        used = n // devices.make_workers(config).per_device
        place = f"{workers} on {used} x {device.device_kind}"
    if config.where == "processes":
        count = jax.process_count()
        place += f" in {count} process{'es' * (count > 1)}"
    return f"{config.experiment}: {title}, {place} ({machine})"
