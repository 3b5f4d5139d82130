"""Functions of earlier versions whose replacements have other signatures.

Only programs written for those versions use them, through
:data:`bagua_jax._internal.renamed.NAMES`. Those versions described a run by an
experiment config with one algorithm; this version uses a ``Run``. These functions
accept both.
"""

import json
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
from rich.console import Console

from bagua_jax import Workers
from bagua_jax._internal.renamed import replaced_by
from bagua_jax.experiments import config as configs
from bagua_jax.experiments import tasks
from bagua_jax.experiments._estimates import plan
from bagua_jax.experiments._estimates.lowering import Place
from bagua_jax.experiments._reports import report
from bagua_jax.experiments._reports.quality.curves import cumulative
from bagua_jax.experiments._reports.settings.comparison import Comparison, Result
from bagua_jax.experiments.config import ExperimentConfig, Run, catalog, claims
from bagua_jax.experiments.config.messages import RunError, describe_exception
from bagua_jax.experiments.runs import finished
from bagua_jax.experiments.runs._files import checkpoint, folders, integrity
from bagua_jax.experiments.runs._processes import supervise as supervision
from bagua_jax.experiments.runs._training import asynchronous, program
from bagua_jax.experiments.runs._training import train as training
from bagua_jax.experiments.tasks import Data, Task
from bagua_jax.network import Network
from bagua_jax.planning import Cluster

OneRun = ExperimentConfig | Run
_CONFIG = "bagua_jax.experiments.config"


def _as_run(config: OneRun) -> Run:
    """Return the run that a config of one algorithm describes."""
    if isinstance(config, Run):
        return config
    (algorithm,) = config.algorithms
    return catalog.written_out(algorithm, config)


# --- configs ---


@replaced_by(f"{_CONFIG}.catalog.transform")
def transform(config: OneRun, axis_name: Any) -> Any:
    """Build the algorithm of one run, chained with its optimizer."""
    return catalog.transform(_as_run(config), axis_name)


@replaced_by(f"{_CONFIG}.catalog.relaxation")
def relaxation(config: OneRun, axis_name: Any) -> Any:
    """Build the algorithm of one run, without its optimizer."""
    return catalog.relaxation(_as_run(config), axis_name)


@replaced_by(f"{_CONFIG}.catalog.optimizer")
def optimizer(config: OneRun) -> Any:
    """Build the optimizer that the algorithm of one run is chained with."""
    return catalog.optimizer(_as_run(config))


@replaced_by(f"{_CONFIG}.Run.identity")
def identity(config: OneRun) -> dict[str, Any]:
    """Collect the settings that determine the results of a run."""
    return _as_run(config).identity


@replaced_by(f"{_CONFIG}.Run.folder")
def run_name(config: OneRun) -> str:
    """Return the name of a run's folder."""
    return _as_run(config).folder.name


@replaced_by(f"{_CONFIG}.Run.folder")
def path_of(config: OneRun) -> Path:
    """Return the folder of a run."""
    return _as_run(config).folder


# --- files ---


@replaced_by("bagua_jax.experiments.runs._files.folders.open_run")
def open_run(config: OneRun, *, overwrite: bool, folder: Path | None = None) -> Path:
    """Create the folder of a run, or check that an existing one belongs to it."""
    return folders.open_run(_as_run(config), overwrite=overwrite, folder=folder)


@replaced_by("json.loads")
def read_json(path: Path) -> Any:
    """Read JSON; return None if the file is missing or contains something else."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None


@replaced_by("bagua_jax.experiments.runs._files.integrity.read")
def read_lines(path: Path) -> list[dict[str, Any]]:
    """Read a JSON Lines file up to the first incomplete line."""
    return integrity.peek(path)


def _to_json_lines(records: Iterable[Mapping[str, Any]]) -> str:
    return "".join(json.dumps(record, allow_nan=False) + "\n" for record in records)


@replaced_by("bagua_jax.experiments.runs._files.integrity.Journal")
def write_lines(path: Path, records: Iterable[Mapping[str, Any]]) -> None:
    """Write a JSON Lines file atomically."""
    integrity.write_whole(path, _to_json_lines(records))


@replaced_by("bagua_jax.experiments.runs._files.integrity.Journal.append")
def append_lines(path: Path, records: Iterable[Mapping[str, Any]]) -> None:
    """Append to a JSON Lines file; the data is on disk when this returns."""
    with open(path, "a", encoding="utf-8") as file:
        file.write(_to_json_lines(records))
        file.flush()
        os.fsync(file.fileno())


@replaced_by("bagua_jax.experiments.runs._files.integrity.Journal")
def mend_lines(path: Path) -> None:
    """Remove an incomplete last line, so that more lines can be appended."""
    if path.exists():
        os.truncate(path, path.read_bytes().rfind(b"\n") + 1)


@replaced_by("bagua_jax.experiments.runs._files.checkpoint.restore")
def restore(
    folder: Path,
    like: Any,
    identity: dict[str, Any],
    *,
    at_most: int,
    say: Callable[[str], None],
) -> tuple[int, Any]:
    """Read the newest intact checkpoint up to a step, and delete later ones."""
    for place in folder.glob("*"):
        if place.name.isdecimal() and int(place.name) > at_most:
            say(f"checkpoint {place.name} is newer than the metrics")
            shutil.rmtree(place)
    return checkpoint.restore(folder, like, identity, say=say)[:2]


@replaced_by("bagua_jax.experiments.runs._files.checkpoint.save_worker")
def save_worker(folder: Path, worker: int, state: Any, steps: int) -> None:
    """Save the state of an asynchronous worker, and replace its previous one."""
    try:
        checkpoint.save_worker(folder, worker, steps, state)
    except OSError as error:
        raise RunError(str(error)) from None


def _load_saved_worker(folder: Path, worker: int) -> checkpoint.WorkerCheckpoint:
    if (saved := checkpoint.load_worker(folder, worker)) is None:
        raise RunError(f"worker {worker} has saved nothing in {folder} to resume from.")
    return saved


@replaced_by("bagua_jax.experiments.runs._files.checkpoint.load_worker")
def load_worker(folder: Path, worker: int, like: Any) -> tuple[Any, int]:
    """Read the state that an asynchronous worker saved, and its steps."""
    saved = _load_saved_worker(folder, worker)
    return saved.state(like), saved.steps


@replaced_by("bagua_jax.experiments.runs._files.checkpoint.load_worker")
def steps_of(folder: Path, workers: int) -> list[int] | None:
    """Return the steps that each worker had saved; None if one has saved nothing."""
    saved = [checkpoint.load_worker(folder, worker) for worker in range(workers)]
    return None if None in saved else [each.steps for each in saved if each]


# --- runs ---


@replaced_by("bagua_jax.experiments.runs._training.train.execute")
def run(
    config: OneRun,
    task: Task,
    data: Data,
    console: Console,
    *,
    overwrite: bool = False,
) -> dict[str, Any]:
    """Train a run in its folder, or read its result if it has finished."""
    return training.execute(_as_run(config), task, data, console, overwrite=overwrite)


@replaced_by("bagua_jax.experiments.runs._training.program.functions")
def functions(
    config: OneRun, task: Task, axis_name: Any
) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Make the functions of a worker; the step returns the state and the loss."""
    init, step = program.functions(_as_run(config), task, axis_name)

    def step_with_loss(state, batch):
        state, report = step(state, batch)
        return state, report[0]

    return init, step_with_loss


@replaced_by("bagua_jax.experiments.runs._training.program.build")
def build(config: OneRun, task: Task, workers: Workers, batch: Any) -> program.Program:
    """Compile a run; its step returns the losses of the workers, [n]."""
    built = program.build(_as_run(config), task, workers, batch)

    def step(state, batch):
        state, reports = built.step(state, batch)
        return state, reports.reshape(-1, 3)[:, 0]

    return built._replace(step=step)


@replaced_by("bagua_jax.experiments.runs._training.program.metric_names")
def metric_names(config: OneRun, task: Task, data: Data) -> dict[bool, list[str]]:
    """List the metrics that a run will have."""
    try:
        params = jax.eval_shape(task.init, jax.random.key(config.seed))
        judged = jax.eval_shape(task.evaluate, params, data.test)
    except Exception as error:
        raise RunError(
            f"the task's evaluate failed: {describe_exception(error)}."
        ) from error
    return program.metric_names(_as_run(config), list(judged))


@replaced_by("bagua_jax.experiments.runs._training.program.wire_facts")
def wire_facts(text: str | None, arguments: Mapping[str, Any]) -> dict[str, Any] | None:
    """Count the traffic of a worker per step, during and after the warm-up."""
    return program.wire_facts(text, arguments, ())


@replaced_by("bagua_jax.experiments.runs._training.train.execute")
def train(
    config: OneRun, task: Task, data: Data, console: Console, folder: Path
) -> dict[str, Any]:
    """Train from the newest checkpoint in a folder to the end; return the summary."""
    records = folders.RunFolder(_as_run(config), console)
    records.path = folder
    member = training.Member(_as_run(config), data, records)
    training.train([member], task, console)
    if isinstance(member.end, RunError):
        raise member.end
    assert member.end is not None
    return member.end[0]


@replaced_by("bagua_jax.experiments.runs._processes.supervise.supervise")
def supervise(
    command: Sequence[str],
    count: int,
    folder: Path,
    *,
    labels: Sequence[str],
    workers: int,
    policy: supervision.Policy,
) -> int:
    """Run a command in several processes until all have finished."""

    def programs(attempt: int) -> list[supervision.Program]:
        (address,) = supervision.free_addresses(1)
        env = {"JAX_COORDINATOR_ADDRESS": address}
        return [supervision.Program(command, env)] * count

    (status,) = supervision.supervise(
        [programs],
        count,
        folder,
        name="launch",
        labels=labels,
        workers=workers,
        policy=policy,
    )
    return status


class Shards(tasks.Shards):
    """The training data of all workers, in an order that depends on a seed."""

    replaced_by = "bagua_jax.experiments.tasks.data.Shards"

    def __new__(cls, train: Any, members: np.ndarray, batch_size: int, seed: Any):
        """Accept as ``seed`` an integer, or a function that returns the data order.

        The function is accepted because ``deal`` passes one.
        """
        order: Any = seed
        if not callable(seed):
            order = tasks.Shards.seeded(train, members, batch_size, seed).order
        return super().__new__(cls, train, members, batch_size, order)

    @property
    def seed(self) -> int:
        """The seed of the data order."""
        order: Any = self.order
        return order.__wrapped__.args[0]


# --- asynchronous runs ---


class Trainer(asynchronous.Trainer):
    """The compiled local step of one worker, with its optimizer and data."""

    replaced_by = "bagua_jax.experiments.runs._training.asynchronous.Trainer"

    def __init__(
        self, config: OneRun, task: Task, shards: Shards, worker: int, start: int = 0
    ):
        super().__init__(_as_run(config), task, shards, worker, start)


@replaced_by("bagua_jax.experiments.runs._training.asynchronous.require_suitable")
def require_suitable(config: OneRun, setting: asynchronous.Setting) -> None:
    """Reject a run that cannot be trained asynchronously."""
    asynchronous.require_suitable(_as_run(config), setting)


@replaced_by("bagua_jax.experiments.runs._training.asynchronous.work")
def work(
    config: OneRun,
    task: Task,
    data: Data,
    setting: asynchronous.Setting,
    worker: int,
    folder: Path,
    secret: bytes,
    recorded: Callable[[Any], Any] = lambda params: params,
    resume: bool = False,
) -> dict[str, Any]:
    """Train as one worker of a run, then wait until the others have finished."""
    return asynchronous.work(
        _as_run(config), task, data, setting, worker, folder, secret, recorded, resume
    )


@replaced_by("bagua_jax.experiments.runs._training.asynchronous.averaged")
def averaged(
    config: OneRun, task: Task, data: Data, folder: Path
) -> Iterator[dict[str, float]]:
    """Evaluate the average of the workers' models over time."""
    return asynchronous.averaged(_as_run(config), task, data, folder)


@replaced_by("bagua_jax.experiments.runs._training.asynchronous.replay")
def replay(
    config: OneRun,
    task: Task,
    data: Data,
    setting: asynchronous.Setting,
    folder: Path,
) -> float:
    """Repeat a run deterministically in this process, from its log."""
    return asynchronous.replay(_as_run(config), task, data, setting, folder)


@replaced_by("bagua_jax.experiments.runs._training.asynchronous.staleness")
def staleness(folder: Path, workers: int) -> list[dict[int, int]]:
    """Count each worker's exchanges by their staleness, in steps."""
    run = configs.load_run(folder / "config.yaml")
    return asynchronous.staleness(run, folder)[:workers]


@replaced_by("bagua_jax.experiments.runs._training.asynchronous.why_not_replayed")
def why_not_replayed(folder: Path, workers: int) -> str:
    """Return why a run cannot be replayed, or an empty string if it can."""
    run = configs.load_run(folder / "config.yaml")
    return asynchronous.why_not_replayed(run, folder)


# --- reports ---

Summaries = Sequence[tuple[OneRun, Mapping[str, Any]]]


def _load_results(results: Summaries) -> list[Result]:
    found = []
    for config, summary in results:
        run = _as_run(config)
        if kept := finished.read_as(run, run.folder):
            found.append(Result(summary["label"], run, kept))
    return found


@replaced_by("bagua_jax.experiments._reports.quality.curves.cumulative")
def cumulative_bytes(steps: np.ndarray, wire: Mapping[str, Any]) -> np.ndarray:
    """Count the total bytes of a worker after each step, warm-up included."""
    names = {"warmup": "warmup_bytes_per_worker", "steady": "bytes_per_worker"}
    facts = {key: wire[name] for key, name in names.items()}
    return cumulative(steps, facts | {"warmup_steps": wire["warmup_steps"]})


@replaced_by(f"{_CONFIG}.claims.judge")
def judge(stated: Iterable[claims.Claim], results: Summaries) -> list[claims.Verdict]:
    """Check claims against the finished runs."""
    found = _load_results(results)
    summaries = {result.label: result.found.summary for result in found}
    metrics = {result.label: result.found.metrics for result in found}
    return claims.judge(stated, summaries, metrics)


@replaced_by("bagua_jax.experiments._reports.report.write")
def write_report(
    config: ExperimentConfig,
    title: str,
    results: Summaries,
    failures: Sequence[str],
    verdicts: Sequence[claims.Verdict],
    console: Console,
) -> None:
    """Print the tables, and save them with the figures in the experiment's folder."""
    holds = all(verdict.holds for verdict in verdicts)
    compared = Comparison(_load_results(results), [], list(verdicts), 0, holds)
    report.write(config, title, compared, failures, console)


@replaced_by("bagua_jax.experiments._estimates.plan.make")
def make_plans(
    config: ExperimentConfig,
    cluster: Cluster,
    networks: Sequence[Network],
    *,
    hierarchy: bool,
    say: plan.Say,
) -> tuple[list[plan.Planned], list[str]]:
    """Compile each algorithm's training step for a cluster, and predict its time."""
    return plan.make(config, Place.of(cluster, hierarchy=hierarchy), networks, say)
