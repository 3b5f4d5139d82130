"""``bagua-jax async``: train with asynchronous workers, one process each."""

import dataclasses
import errno
import itertools
import math
import os
import secrets
import shutil
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from bagua_jax._internal.system import durable, windows
from bagua_jax._internal.system.children import free_addresses
from bagua_jax.experiments._cli.lifecycle import errands
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._cli.shared.terminal import interruptible
from bagua_jax.experiments._config import Run, require_ranges
from bagua_jax.experiments._jobs import slurm, supervise
from bagua_jax.experiments._setup import own_fields
from bagua_jax.experiments._store import async_flags, undefined
from bagua_jax.experiments._store.folders import (
    METRICS,
    TIMING,
    find,
    find_or_name,
    locked,
    opened,
    require_writable,
    write_config,
)
from bagua_jax.experiments.config.messages import ConfigError, Diverged, RunError

_SECRET_VARIABLE = "BAGUA_JAX_SECRET"
_PROGRESS_SECONDS = 0.5  # seconds between two checks of a run's progress
# XLA threads per process. The number is fixed because it affects the rounding of sums.
_XLA_THREADS = 2
# Flags that affect the results of a run.
_DECISIVE = ("compressor", "interval", "pace", "seconds", "staleness_bound")
_DECISIVE += ("quorum", "grace")


@dataclass(frozen=True)
class AsyncCommand(base.OnConfig):
    """Train with workers that never wait for each other, each in its own process.

    Each worker takes local steps while a background thread averages models. With
    `rounds`, all workers run the config's algorithm together. With `pairs`, two workers
    average at a time, and a worker may die and return. With `islands`, workers share an
    outer model, which is updated from the deltas (parameter changes) of the workers
    that are present.

    This command starts and supervises the processes on this host. With pairs and
    islands, a process that dies or hangs is restarted alone. With rounds, all processes
    are restarted from their saved states. For several hosts, start each worker with
    `--worker`.
    """

    exchange: Literal["rounds", "pairs", "islands"] = "rounds"
    """How workers communicate. `rounds` runs the config's algorithm, which must
    exchange models, over jax.distributed. `pairs` averages two workers at a time.
    `islands` runs diloco, streaming_diloco, local_sgd or sparse_loco. Pairs and islands
    do not use jax.distributed."""
    quorum: int | None = None
    """Number of deltas (workers' parameter changes) that islands need for the next
    outer model. By default they wait for all workers."""
    grace: float = 0.0
    """Seconds that islands wait for more deltas after the quorum is reached."""
    store: Annotated[str, tyro.conf.arg(metavar="FOLDER|HOST:PORT")] = ""
    """Storage that islands share: a folder, the address of a `bagua-jax hub`, or a
    bucket such as s3://BUCKET/PREFIX or gs://BUCKET/PREFIX. By default it is in the
    run's folder."""
    compressor: str = ""
    """Compressor for pairs, such as minmax_uint8. By default full precision is used."""
    interval: float = 0.0
    """Seconds that a worker waits between exchanges."""
    timeout: float = 5.0
    """Seconds to wait for a peer; it must exceed the transfer time of a model. An
    island that takes no step for twice as long counts as dead."""
    pace: tuple[float, ...] = ()
    """Minimum seconds per step for each worker, to imitate slow workers."""
    seconds: float | None = None
    """Stop every worker after this many seconds, however many steps it has taken."""
    staleness_bound: int | None = None
    """Maximum number of steps (at least 1) that a worker takes between sending its
    parameters and applying the result. At the bound it waits; the waiting time is
    shown."""
    replay: bool = False
    """After training, replay the run in one process from its log, and compare."""
    overwrite: bool = False
    """Start again, and move the earlier run to the folder `replaced` next to it."""
    reuse: bool = False
    """Keep existing runs although their code, data or version have changed."""
    worker: int | None = None
    """Run only the worker with this index, on this host. Rounds and pairs need
    `--addresses`, and islands need `--store`. Pairs also need the same secret on all
    workers, in the environment variable BAGUA_JAX_SECRET."""
    resume: bool = False
    """With `--worker`, continue from this worker's saved state. Without `--worker`,
    and in a requeued job of SLURM, an interrupted run continues automatically."""
    addresses: Annotated[tuple[str, ...], tyro.conf.arg(metavar="HOST:PORT")] = ()
    """Loopback or private address on which each worker listens. With rounds, the
    first address is the coordinator's."""
    policy: Annotated[supervise.Policy, tyro.conf.arg(name="")] = supervise.Policy(
        restarts=3
    )

    def __post_init__(self):
        names = "interval", "timeout", "pace", "seconds", "grace"
        seconds = dict.fromkeys(names, (0, 10**9))
        counts = dict.fromkeys(("staleness_bound", "quorum"), (1, 10**9))
        require_ranges(self, seconds | counts)


def main(command: AsyncCommand) -> int:
    """Train the runs of a config one after the other, or run a single worker."""
    from bagua_jax.experiments._step import devices

    devices.fix_threads(_XLA_THREADS)
    config = command.experiment
    if command.worker is not None:
        return _run_worker(command)
    windows.refuse("async", ConfigError)
    devices.stay_on_cpus()

    from bagua_jax.experiments._setup import catalog, own_optimizers
    from bagua_jax.experiments._train.asynchronous.setting import require_suitable

    chosen = catalog.resolve(own_fields.shared(config, "async"))
    for algorithm in config.algorithms:
        own_optimizers.require_equal(algorithm, config)
    if command.addresses:
        raise ConfigError(
            "--addresses: needs --worker; without it, free ports are chosen."
        )
    if command.resume:
        raise ConfigError(
            "--resume: needs --worker; without it, an interrupted run resumes "
            "automatically."
        )
    if command.exchange == "pairs":  # one run, because pairs ignore the algorithm
        chosen = chosen[:1]
    for run in chosen:
        require_suitable(run, _make_setting(command))
    errands.run(_check_runs, command, chosen)
    console = base.console()
    failed = False
    for run in chosen:
        folder = _run_folder(run, command)
        require_writable(folder)
        try:
            with locked(folder):
                run, state = errands.run(_open_run, command, run, folder)
                if state == "reported":
                    continue
                if state != "finished":
                    _run_workers(command, run, folder, console, state == "interrupted")
                errands.run(_save_report, command, run, folder)
        except (RunError, OSError) as error:
            failed = True
            base.complain(f"{folder.name}: {error}", base.FAILED)
    return base.FAILED if failed else 0


def _check_runs(command: AsyncCommand, chosen: Sequence[Run]) -> None:
    """Try the task out, and refuse stored runs that need a decision of the user."""
    from bagua_jax.experiments._reuse import questions
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._train import checks

    task = inputs.task_of(command.experiment)
    data = inputs.data_of(command.experiment)
    checks.try_out(chosen, task, data, base.console().print)
    for run in chosen:
        checks.require_no_facts(run, task, "async")
    questions.require_answers(
        [find(run, _run_folder(run, command)) for run in chosen],
        overwrite=command.overwrite,
        reuse=command.reuse,
        takes_duplicate=False,
    )


_State = Literal["new", "interrupted", "finished", "reported"]
"""State of a run: "finished" when all workers are done, "reported" after its report."""


def _open_run(command: AsyncCommand, run: Run, folder: Path) -> tuple[Run, _State]:
    """Create or open the folder of a run; return the run and its state."""
    from bagua_jax.experiments._reuse import decisions

    console = base.console()

    def say(message: str) -> None:
        console.print(f"{folder.name}: {message}", soft_wrap=True)

    overwrite = command.overwrite and not slurm.has_opened(folder)
    again = overwrite or decisions.must_start_again(
        find(run, folder), say, reuse=command.reuse, takes_duplicate=False
    )
    run = opened(run, overwrite=again, folder=folder, say=say)
    slurm.note_opened(folder)
    fault = _report_fault(run, folder)
    flags = _chosen(command, _DECISIVE)
    if fault is None:
        then = async_flags.of_result(folder, flags)
        decisions.check_finished(run)
        console.print(f"finished before, in {folder} (--overwrite repeats it)")
        if then.keys() - flags.keys():
            say(f"this result is of {' '.join(async_flags.words(then))}.")
        return run, "reported"
    if fault:
        say(f"{fault}; it is created again.")
    state = _recover_state(command, run, folder)
    decisions.record(run)
    if state != "finished":
        warning = async_flags.record(folder, flags, continues=state == "interrupted")
        if warning:
            say(f"warning: {warning} --overwrite repeats it.")
    return run, state


def _report_fault(run: Run, folder: Path) -> str | None:
    """Return what is wrong with a run's report.

    The result is ``None`` if the report is intact, and "" if there is no report.
    """
    from bagua_jax.experiments._store import integrity

    try:
        summary = integrity.read_document(folder / "summary.json", run.key)
    except RunError as error:
        return str(error)
    if summary is None:
        return ""
    if TIMING not in summary.marks:
        return f"the report was written without {TIMING}"
    metrics = integrity.read(folder / METRICS, run.key)
    mark = summary.marks[METRICS]
    return metrics.differ_from(mark) or metrics.fault or metrics.mended or None


def _recover_state(command: AsyncCommand, run: Run, folder: Path) -> _State:
    """Infer the state of a run from the files of its workers.

    If the run must start from the beginning, the old files are moved away.
    """
    import jax

    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._store import checkpoint
    from bagua_jax.experiments._train.asynchronous import records

    del command  # every errand gets it
    console = base.console()

    def say(message: str) -> None:
        console.print(f"{folder.name}: {message}", soft_wrap=True)

    model = jax.eval_shape(inputs.task_of(run).params_and_state, jax.random.key(0))
    size = sum(math.prod(x.shape) for x in jax.tree.leaves(model))
    left, steps = [], []
    for worker in range(run.workers):
        left.append(records.left(folder, worker, size, run.key))
        saved = checkpoint.load_worker(folder, worker, run.key)
        steps += [] if saved is None else [str(saved.steps)]
        if damage := records.require_whole(left[-1], worker, saved):
            say(f"{damage}; it is repaired.")
    if all(map(records.has_finished, left)):
        say("every worker had finished.")
        return "finished"
    if len(steps) == run.workers:
        say(f"the workers continue from steps {', '.join(steps)}.")
        return "interrupted"
    if any(own.steps.records or own.steps.fault for own in left):
        say(
            "the run was interrupted before every worker had saved its model, so it "
            "starts from the beginning."
        )
        opened(run, overwrite=True, folder=folder, say=say)
    return "new"


def _make_setting(command: AsyncCommand, addresses: tuple[str, ...] = ()):
    from bagua_jax.experiments._train.asynchronous.setting import Setting

    return Setting(
        command.exchange,
        addresses,
        command.compressor,
        command.interval,
        command.timeout,
        command.pace,
        math.inf if command.seconds is None else command.seconds,
        command.staleness_bound,
        command.store,
        command.quorum,
        command.grace,
    )


def _chosen(command: AsyncCommand, names: Sequence[str]) -> dict[str, Any]:
    """Return ``--exchange``, and those of the named flags that are not the default."""
    defaults = {f.name: f.default for f in dataclasses.fields(command)}
    chosen = {name: getattr(command, name) for name in ("exchange", *names)}
    return {k: v for k, v in chosen.items() if k == "exchange" or v != defaults[k]}


def _label(run: Run, command: AsyncCommand) -> str:
    if command.exchange == "pairs":
        return "async-pairs" + f"-{command.compressor}" * bool(command.compressor)
    if command.exchange == "islands":
        return f"async-islands-{run.label}"
    return f"async-{run.label}"


def _run_folder(run: Run, command: AsyncCommand) -> Path:
    return find_or_name(run, _label(run, command))


# --- one worker ---


def _run_worker(command: AsyncCommand) -> int:
    from bagua_jax.experiments._step import devices

    n, worker = command.experiment.workers, command.worker
    if worker is None or not 0 <= worker < n:
        raise ConfigError(f"--worker: must be from 0 to {n - 1}; got {worker}.")
    if command.exchange == "islands":
        if command.addresses:
            raise ConfigError(
                "--addresses: islands communicate through a store: use --store."
            )
        if not (command.store or supervise.is_launched()):
            raise ConfigError(
                "--store: --worker needs the folder or the hub where all islands meet."
            )
    elif len(command.addresses) != n:
        raise ConfigError(
            f"--addresses: --worker needs the addresses of all {n} workers."
        )
    try:
        _check_and_join_peers(command, worker)
    except (ValueError, ImportError) as error:  # bad address or secret, no pyzmq
        raise ConfigError(str(error)) from None
    except ConnectionError as error:
        raise devices.NotJoined(str(error)) from error

    from bagua_jax.experiments._setup import catalog
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._store import sealing
    from bagua_jax.experiments._train.asynchronous.setting import require_suitable
    from bagua_jax.experiments._train.asynchronous.worker import work

    run, *_ = catalog.resolve(own_fields.shared(command.experiment, "async"))
    setting = _make_setting(command, command.addresses)
    require_suitable(run, setting)
    folder = _run_folder(run, command)
    require_writable(folder)
    run = find(run, folder)
    sealing.seal_worker(run, folder, worker)
    task, data = inputs.task_of(run), inputs.data_of(run)
    if slurm.job():
        import jax

        base.complain(f"worker {worker} uses {jax.local_devices()[0].device_kind}.", 0)
        devices.warn_of_unused_gpus()
    is_requeued = slurm.requeues() > 0 and not supervise.is_launched()
    have_saved = len([*folder.glob("saved-*.npz")]) == n
    interruptible()
    try:
        found = work(
            run,
            task,
            data,
            setting,
            worker,
            folder,
            _read_secret(),
            resume=command.resume or (is_requeued and have_saved),
            returns=supervise.is_launched(),
        )
    except OSError as error:
        if getattr(error.__cause__, "errno", None) == errno.EADDRINUSE:
            raise devices.NotJoined(str(error)) from error  # its port was taken
        raise
    if not supervise.is_launched():
        base.complain(
            "when all workers have finished, the same command without --worker, "
            "--addresses and --resume writes the summary.",
            0,
        )
    print(found, flush=True)
    return 0


def _read_secret() -> bytes:
    return bytes.fromhex(os.environ.get(_SECRET_VARIABLE, ""))


def _check_and_join_peers(command: AsyncCommand, worker: int) -> None:
    """Reject invalid addresses, secrets and stores; with rounds, join the others."""
    from bagua_jax import processes
    from bagua_jax.experiments._step import devices
    from bagua_jax.processes import addresses
    from bagua_jax.processes._sockets import endpoint, require_secret

    for address in command.addresses:
        endpoint(address)  # rejects a public address
    if command.exchange == "pairs":
        require_secret(_read_secret())
    if command.exchange == "islands" and command.store:
        from bagua_jax.asynchrony import open_store, stores

        store = open_store(command.store)
        stores.patiently(lambda: store.names(""), threading.Event())
    if command.exchange != "rounds":
        return
    import jax

    jax.config.update("jax_num_cpu_devices", 1)
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    jax.config.update("jax_enable_preemption_service", False)  # it swallows SIGTERM
    first = command.addresses[0]
    addresses.listening(1, first)  # rejects a public address for gloo
    processes.initialize(
        facts=devices.facts_of(command.experiment),
        coordinator_address=first,
        num_processes=command.experiment.workers,
        process_id=worker,
        coordinator_bind_address=first,
    )


# --- all workers ---


def _worker_flags(command: AsyncCommand) -> list[str]:
    """Return the flags that the supervisor passes on to its workers."""
    names = *_DECISIVE, "timeout", "store"
    return async_flags.words(_chosen(command, names))


def _run_workers(
    command: AsyncCommand, run: Run, folder: Path, console, resume: bool
) -> None:
    """Start the workers and supervise them.

    Raises:
        RunError: if a worker failed permanently, and the config does not allow dropping
            it.
    """
    from bagua_jax.experiments._step import devices
    from bagua_jax.experiments._train.progress import progress

    n, rounds = run.workers, command.exchange == "rounds"
    seats = devices.divide("async", n, are_joined=rounds)
    # Workers read this file. Write it again, because the folder may have been moved.
    write_config(folder, run)
    words = [sys.executable, "-m", "bagua_jax.experiments", "async"]
    words += [str(folder / "config.yaml"), *_worker_flags(command)]
    # Delete the compilation cache of earlier commands: damage in it would go unnoticed.
    shutil.rmtree(folder / "compiled", ignore_errors=True)
    # Make a new secret, except with --store: a hub already has a secret, which the
    # workers inherit from the environment.
    secret = {} if command.store else {_SECRET_VARIABLE: secrets.token_hex(32)}

    def program(worker: int, addresses: Sequence[str], resumes: bool):
        own = ["--worker", str(worker)]
        own += [] if command.exchange == "islands" else ["--addresses", *addresses]
        own += ["--resume"] * resumes
        return supervise.Program([*words, *own], secret | seats[worker])

    def all_programs(attempt: int) -> list[supervise.Program]:
        addresses = free_addresses(n)
        resumes = resume
        if attempt:
            resumes = errands.run(_recover_state, command, run, folder) != "new"
        return [program(worker, addresses, resumes) for worker in range(n)]

    def programs_of(worker: int):
        return lambda attempt: [program(worker, reserved, resume and not attempt)]

    reserved = free_addresses(n)
    with progress(console, folder.name, 0, run.steps) as show:
        last_update = 0.0

        def update_progress() -> None:
            nonlocal last_update
            if time.monotonic() > last_update + _PROGRESS_SECONDS:
                last_update = time.monotonic()
                _show_latest_step(folder, run, show)

        statuses = supervise.supervise(
            [all_programs] if rounds else [programs_of(worker) for worker in range(n)],
            n,
            folder,
            name="async",
            labels=[folder.name],
            workers=n,
            policy=command.policy,
            log="log-{}.txt",
            shown=False,
            fatal=() if run.on_nan == "drop" else (Diverged.status,),
            look=update_progress,
        )
        _show_latest_step(folder, run, show)
    dropped = Diverged.status if run.on_nan == "drop" else 0
    failed = [k for k, status in enumerate(statuses) if status not in (0, dropped)]
    if failed or all(statuses):
        some = not rounds and 0 in statuses
        whose = f"worker {', '.join(map(str, failed))}" if some else "the workers"
        hint = " With on_nan: drop, other workers in pairs or islands would continue."
        raise RunError(
            f"{whose} failed. The same command resumes all workers from their "
            f"checkpoints.{hint * (Diverged.status in statuses and not dropped)}"
        )


def _show_latest_step(folder: Path, run: Run, show) -> None:
    from bagua_jax.experiments._store import integrity

    lines = integrity.peek(folder / "steps-0.jsonl")
    start = max((k for k, line in enumerate(lines) if "starts" in line), default=0)
    steps = [line for line in lines[start:] if line.get("train/loss") is not None]
    if steps and steps[-1]["step"] <= run.steps:
        taken = steps[-1]["step"] - lines[start]["starts"]
        rate = taken / max(steps[-1]["seconds"] - lines[start]["seconds"], 1e-9)
        show(steps[-1]["step"], steps[-1]["train/loss"], rate, "worker 0")


def _save_report(command: AsyncCommand, run: Run, folder: Path) -> None:
    """Evaluate the workers' models, write the summary, and print it."""
    from bagua_jax.experiments._reports.quality import stalled
    from bagua_jax.experiments._reports.terminal import Table
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._step import statistics
    from bagua_jax.experiments._store import integrity
    from bagua_jax.experiments._store.folders import MEDIAN_STATE
    from bagua_jax.experiments._train.asynchronous import results
    from bagua_jax.experiments._train.asynchronous.replay import (
        replay,
        why_not_replayed,
    )
    from bagua_jax.experiments._train.summary import of_classes
    from bagua_jax.experiments.runs import finished

    task = inputs.task_of(run)
    data = inputs.data_of(run)
    console = base.console()
    metrics = list(results.averaged(run, task, data, folder))
    staleness = results.staleness(run, folder)
    last = metrics[-1]
    summary = {
        "label": _label(run, command),
        "algorithm": run.algorithm.name,
        "steps": last["step"],
        **of_classes(last, data.train),
        **({MEDIAN_STATE: True} if statistics.takes_median(run, task) else {}),
        "diverged": False,
        **{k: v for k, v in last.items() if k != "step"},
        "wire": None,  # traffic depends on which workers meet, and when
        "time/steps_per_s": last["step"] / last["seconds"],
        "async": async_flags.of_result(folder, _chosen(command, _DECISIVE)),
    }
    summary["staleness"] = [{str(k): v for k, v in own.items()} for own in staleness]
    summary["waited_s"] = results.waited(run, folder)
    why_not = why_not_replayed(run, folder)
    if command.replay and not why_not:
        difference = replay(run, task, data, _make_setting(command), folder)
        summary["replay/largest_difference"] = difference
    timing = [
        {
            "step": after["step"],
            "steps": after["step"] - before["step"],
            "seconds": after["seconds"] - before["seconds"],
        }
        for before, after in itertools.pairwise(metrics)
    ]
    durable.sync_all(folder)  # the workers' last records, which the summary stands for
    marks = {}
    for name, records in ((METRICS, metrics), (TIMING, timing)):
        with integrity.Journal(folder / name, run.key, records) as journal:
            marks[name] = journal.mark
    integrity.write_document(folder / "summary.json", summary, run.key, marks)

    rows = []
    waited = summary["waited_s"]
    for worker, own in enumerate(staleness):
        each = sorted(k for k, count in own.items() for _ in range(count))
        middle = str(each[len(each) // 2]) if each else "-"
        most = str(each[-1]) if each else "-"
        cells = [str(worker), str(len(each)), middle, most]
        rows.append([*cells, f"{waited[worker]:.3g}"])
    headers = ("worker", "exchanges", "median steps late", "most", "s waited for it")
    title = f"{folder.name}: exchanges and their staleness"
    console.print(Table(headers, rows, title=title))
    final = {k: v for k, v in metrics[-1].items() if k.startswith(("eval/", "cons"))}
    words = [f"{name} {undefined.text(value)}" for name, value in final.items()]
    console.print(f"averaged model: {', '.join(words)}")
    if command.replay and why_not:
        console.print(f"not replayed: {why_not}", soft_wrap=True)
    elif command.replay:
        difference = summary["replay/largest_difference"]
        console.print(
            f"replayed in one process: largest difference {difference:.3g}"
            + (", bit for bit" if difference == 0 else ""),
        )
    console.print(f"in {folder}", soft_wrap=True)
    settings = finished.flat(run.identity)
    ended = finished.Finished(folder, settings, summary, metrics, timing, run)
    if fault := stalled.describe(ended):
        base.complain(f"{ended.label} {fault}.", 0)
