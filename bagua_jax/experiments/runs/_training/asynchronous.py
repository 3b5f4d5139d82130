"""Asynchronous runs: the process of each worker, and the files that workers write.

A run's folder has these files for each worker::

    steps-0.jsonl   its starts, stops and saves; at intervals also step, Unix time,
                    mean loss, and a checksum of the model
    models-0.f32    the parameters at those steps, one flat float32 vector after another
    events-0.jsonl  its exchanges; see bagua_jax.asynchrony
    saved-0.npz     its parameters, optimizer state and steps, from which an
                    interrupted run continues
    log-0.txt       output of the process

With ``--exchange islands``, workers communicate through shared storage, by default the
subfolder ``store``.

The files of steps and events are journals: append-only files with checksums and a
second copy (:mod:`bagua_jax.experiments.runs._files.integrity`).

A mark is a journal's record count and last checksum. Each step record has the mark of
the events before it, and a checkpoint has the marks of both journals. Records up to
these marks must exist. If a power failure loses later records, the run continues
without them.
"""

import contextlib
import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

from bagua_jax import Workers, asynchrony, primitives
from bagua_jax.algorithms import REGISTRY
from bagua_jax.algorithms.sparse_loco import sparse_exchange
from bagua_jax.averaging import choose_plan
from bagua_jax.experiments.config import Run, catalog
from bagua_jax.experiments.config.messages import (
    AGAIN,
    ConfigError,
    Diverged,
    RunError,
)
from bagua_jax.experiments.runs._files import checkpoint, integrity
from bagua_jax.experiments.runs._files.checkpoint import WorkerCheckpoint
from bagua_jax.experiments.runs._files.folders import as_begun
from bagua_jax.experiments.runs._files.integrity import Journal, Mark, Records
from bagua_jax.experiments.runs._processes.supervise import beat
from bagua_jax.experiments.runs._training import gradients
from bagua_jax.experiments.tasks import Task
from bagua_jax.experiments.tasks.data import Data, Shards
from bagua_jax.processes._sockets import require_zmq


class Setting(NamedTuple):
    """How the workers of a run communicate.

    Attributes:
        exchange: ``"rounds"`` (all workers exchange together), ``"islands"`` (workers
            exchange through shared storage) or ``"pairs"`` (two workers average their
            models). Only rounds and islands use the config's algorithm.
        addresses: ``host:port`` of every worker. With rounds, the first is the
            coordinator's.
        compressor: compressor for pairs, as written in a config; empty for full
            precision.
        interval_s: seconds to wait between exchanges.
        timeout_s: how long to wait for an answer.
        pace_s: minimum seconds per step for each worker; empty for no minimum.
        most_s: seconds after which a worker stops, however many steps it has taken.
        staleness: maximum number of steps between sending the parameters and applying
            the result of the exchange. At this bound the worker waits.
        store: storage that islands share; empty for the run's folder.
        quorum: number of workers whose parameter changes islands wait for; ``None`` to
            wait for all workers.
        grace_s: seconds that islands wait for more workers after the quorum is reached.
    """

    exchange: Literal["rounds", "pairs", "islands"]
    addresses: tuple[str, ...]
    compressor: str = ""
    interval_s: float = 0.0
    timeout_s: float = 5.0
    pace_s: tuple[float, ...] = ()
    most_s: float = math.inf
    staleness: int | None = None
    store: str = ""
    quorum: int | None = None
    grace_s: float = 0.0


def require_suitable(run: Run, setting: Setting) -> None:
    """Reject a run that cannot be trained asynchronously.

    Raises:
        ConfigError: if the algorithm does not exchange models, or the setting does not
            fit the workers.
    """
    algorithm = run.algorithm
    placement = catalog.entry(algorithm.name).placement
    if setting.exchange == "rounds" and placement != "weight":
        names = [k for k, entry in REGISTRY.items() if entry.placement == "weight"]
        raise ConfigError(
            f"algorithms.{algorithm.label}: rounds exchange models, and "
            f"{algorithm.name} exchanges the gradients of each step, so all workers "
            "would have to wait for them. These algorithms exchange models: "
            f"{', '.join(names)}."
        )
    if run.clip_after is not None:
        raise ConfigError(
            "clip_after: asynchronous workers exchange models, not gradients. "
            "Use clip_before."
        )
    if run.on_nan == "skip":
        raise ConfigError(
            "on_nan: skip is for steps that all workers take together. For "
            "asynchronous workers use stop, or drop with --exchange pairs."
        )
    if setting.exchange == "islands":
        _island_options(run)
        if setting.staleness is not None:
            raise ConfigError(
                "--staleness-bound: on islands the algorithm sets the staleness. Use "
                "the staleness argument of streaming_diloco."
            )
    elif setting.store or setting.quorum or setting.grace_s:
        raise ConfigError(
            "--store, --quorum, --grace: work only with --exchange islands."
        )
    if run.on_nan == "drop" and setting.exchange == "rounds":
        raise ConfigError(
            "on_nan: drop needs --exchange pairs or islands, because rounds end when a "
            "worker leaves."
        )
    if setting.exchange != "pairs" and setting.compressor:
        raise ConfigError(
            "--compressor: is for pairs; otherwise set it in the algorithm, as in "
            "{name: diloco, local_steps: 1, outer_learning_rate: 1.0, "
            "outer_momentum: 0.0, compressor: minmax_uint8}."
        )
    if setting.compressor:
        catalog.compressor(setting.compressor, "--compressor")
    if setting.exchange == "pairs":
        try:
            require_zmq()
        except ImportError as error:
            raise ConfigError(f"--exchange: {error}") from None
    for name, found in (("addresses", setting.addresses), ("pace", setting.pace_s)):
        if found and len(found) != run.workers:
            raise ConfigError(
                f"--{name}: needs one value for each of the {run.workers} workers; got "
                f"{len(found)}."
            )


class Trainer:
    """The compiled local step of one worker, with its optimizer and data.

    Args:
        run: the run.
        task: the task to train.
        shards: training data of all workers.
        worker: index of this worker.
        start: number of steps already taken.
    """

    def __init__(
        self,
        run: Run,
        task: Task,
        shards: Shards,
        worker: int,
        start: int = 0,
    ):
        tx = catalog.clipped(catalog.optimizer(run, task.stacks()), run.clip_before)
        compute = gradients.stateful_gradient(run, task, jax.value_and_grad)
        self._is_stateful = is_stateful = gradients.is_stateful(task)

        @jax.jit
        def step(params, state, batch):
            state, own = state if is_stateful else (state, None)
            loss, grads, own = compute(params, batch, own, worker)
            updates, state = tx.update(grads, state, params)
            state = (state, own) if is_stateful else state
            return optax.apply_updates(params, updates), state, loss

        self.params = jax.jit(task.init)(jax.random.key(run.seed))
        self.state: Any = tx.init(self.params)
        if is_stateful:
            self.state = self.state, gradients.initial_state(task, run.seed)
        self.steps, self._shards, self._worker = start, shards, worker
        args = self.params, self.state, self._current_batch()
        self._step = step.lower(*args).compile()

    @property
    def model_state(self) -> Any:
        """This worker's model state, such as batch statistics; or ``None``."""
        return self.state[1].model if self._is_stateful else None

    def _current_batch(self) -> Any:
        chosen = self._shards.indices(self.steps)[self._worker]
        return jax.tree.map(lambda x: jnp.asarray(x[chosen]), self._shards.train)

    def __call__(self, params: Any) -> tuple[Any, jax.Array]:
        """Take a step: ``params -> new params, loss``."""
        params, self.state, loss = self._step(params, self.state, self._current_batch())
        self.steps += 1
        return params, loss


class Left(NamedTuple):
    """The contents of a worker's files, up to the first damaged record.

    Attributes:
        steps: its step records.
        events: its exchanges.
        models: [records, parameters], one flat model for each record of a step.
    """

    steps: Records
    events: Records
    models: np.ndarray


def left(folder: Path, worker: int, size: int, run: str) -> Left:
    """Read the files of a worker.

    Args:
        folder: folder of the run.
        worker: its index.
        size: the number of parameters of a model.
        run: the key of the run.
    """
    names = _journal_names(worker)
    steps, events = (integrity.read(folder / name, run) for name in names)
    path = folder / f"models-{worker}.f32"
    models = np.fromfile(path, np.float32) if path.exists() else np.empty(0, np.float32)
    models = models[: models.size // size * size].reshape(-1, size)
    count = 0
    for index, record in enumerate(steps.records):
        fault = events.differ_from(record["events"])
        if "step" in record and not fault:
            if count == len(models):
                fault = f"{path} ends before the model of step {record['step']}"
            elif integrity.check_of(models[count].tobytes()) != record["model"]:
                fault = (
                    f"{path}, model {count + 1}, of step {record['step']}, was altered"
                )
            count += not fault
        if fault:
            steps = steps.first(index)._replace(fault=fault)
            break
    return Left(steps, events, models[:count])


def _journal_names(worker: int) -> tuple[str, str]:
    return f"steps-{worker}.jsonl", f"events-{worker}.jsonl"


def require_whole(found: Left, worker: int, saved: WorkerCheckpoint | None) -> str:
    """Check that the records of a worker match its checkpoint.

    Args:
        found: the contents of its files.
        worker: its index.
        saved: its checkpoint; ``None`` if it has saved none.

    Returns:
        A description of damage after the checkpoint, and of damage that was repaired.
        It is empty if there is none.

    Raises:
        RunError: if records before the checkpoint are damaged, or the checkpoint is
            lost.
    """
    saves = [x["saves"] for x in found.steps.records if "saves" in x]
    steps, events = found.steps, found.events
    fault = ""
    if saved is not None:
        marks = zip((steps, events), _journal_names(worker), strict=True)
        faults = [records.differ_from(saved.marks[name]) for records, name in marks]
        fault = "; ".join(filter(None, faults))
    elif saves:
        path = steps.path.with_name(f"saved-{worker}.npz")
        fault = f"{path} is lost; worker {worker} saved it on step {saves[-1]}"
    if fault:
        raise RunError(f"{fault}. {AGAIN}")
    damage = (steps.fault, events.fault, steps.mended, events.mended)
    return "; ".join(filter(None, damage))


def has_finished(found: Left) -> bool:
    """Return whether a worker has finished: it stopped, and wrote a last record."""
    *_, stop, last = [{}, {}, *found.steps.records]
    return "stops" in stop and "step" in last and not found.steps.fault


class Recorder:
    """Record the progress of a worker in files that survive the end of its process.

    Args:
        folder: folder of the run.
        worker: its index.
        every: steps between records.
        like: parameters with the structure of those that will be recorded.
        run: the key of the run.
        saved: the worker's checkpoint, if any.

    Attributes:
        events: the journal of its exchanges.
        mended: description of damaged records that were dropped or restored.

    Raises:
        RunError: if the worker's existing files are damaged.
    """

    def __init__(
        self,
        folder: Path,
        worker: int,
        every: int,
        like: Any,
        run: str = "",
        saved: WorkerCheckpoint | None = None,
    ):
        found = left(folder, worker, ravel_pytree(like)[0].size, run)
        self.mended = require_whole(found, worker, saved)
        self._steps, self.events = (
            Journal(folder / name, run, records.records, durable=False)
            for name, records in zip(_journal_names(worker), found[:2], strict=True)
        )
        self._models = open(folder / f"models-{worker}.f32", "ab", buffering=0)  # noqa: SIM115
        self._models.truncate(found.models.nbytes)
        self._record_every, self._losses, self._worker = every, [], worker
        # Keep times in order even if the system clock is set back.
        seconds = [x["seconds"] for x in found.steps.records]
        self._clock_offset = max(time.time(), *seconds[-1:], 0.0) - time.monotonic()

    def __enter__(self) -> "Recorder":
        return self

    def __exit__(self, *error: Any) -> None:
        for file in (self._steps, self.events, self._models):
            file.close()

    def start(self, steps: int) -> None:
        """Record that the worker starts at step ``steps``, its own or a peer's."""
        self._append_record({"starts": steps})

    def stop(self, steps: int, waited_s: float = 0.0) -> None:
        """Record that the worker takes no more steps, but continues to exchange.

        Args:
            steps: number of steps taken.
            waited_s: seconds that it waited because of the staleness bound.
        """
        self._append_record({"stops": steps, "waited_s": waited_s})

    def step(self, steps: int, loss: float, params: Any) -> None:
        """Record a step.

        Raises:
            Diverged: if the loss is not finite.
        """
        if not math.isfinite(loss):
            raise Diverged(
                f"worker {self._worker}: the training loss is {loss} on step {steps}."
            )
        self._losses.append(loss)
        if steps % self._record_every == 0:
            self.now(steps, params)

    def now(self, steps: int, params: Any) -> None:
        """Record the parameters and the mean loss since the last record."""
        model = np.asarray(ravel_pytree(params)[0], np.float32).tobytes()
        self._models.write(model)
        loss = float(np.mean(self._losses)) if self._losses else None
        self._losses.clear()
        check = integrity.check_of(model)
        self._append_record({"step": steps, "train/loss": loss, "model": check})

    def save(self, save: Callable[[dict[str, Mark]], None], steps: int) -> None:
        """Flush the records to disk, then save a checkpoint with their marks.

        Args:
            save: writes the checkpoint. It is called with each journal's mark (record
                count and last checksum), by file name.
            steps: number of steps taken.
        """
        journals = (self._steps, self.events)
        marks = {journal.path.name: journal.mark for journal in journals}
        for journal in journals:
            journal.sync()
        os.fsync(self._models.fileno())
        save(marks)
        self._append_record({"saves": steps})

    def _append_record(self, record: dict[str, Any]) -> None:
        key, *rest = record.items()
        seconds = ("seconds", self._clock_offset + time.monotonic())
        events = ("events", self.events.mark)
        self._steps.append([dict([key, seconds, *rest, events])])


def work(
    run: Run,
    task: Task,
    data: Data,
    setting: Setting,
    worker: int,
    folder: Path,
    secret: bytes,
    recorded: Callable[[Any], Any] = lambda params: params,
    resume: bool = False,
    returns: bool = False,
) -> dict[str, Any]:
    r"""Train as one worker of a run, then wait until the others have finished.

    With rounds, ``jax.distributed`` must be initialized. Every ``checkpoint_every``
    steps the worker saves its parameters, its optimizer's state and its number of
    steps. With pairs, each worker resumes from its own parameters. Rounds need equal
    initial models, so all workers resume from the mean of their saved models. The state
    that an algorithm keeps between rounds, such as an outer momentum, is reset, and so
    are the reference models of compressed pairs.

    Args:
        run: the run.
        task: the task to train.
        data: the task's data.
        setting: how workers communicate.
        worker: index of this worker.
        folder: folder of the run.
        secret: shared secret with which pairs authenticate each other.
        recorded: selects the part of the parameters to record.
        resume: whether to continue from this worker's checkpoint.
        returns: with pairs, whether a checkpoint means that this worker died and is
            returning. It then takes the model of a peer that has taken steps, or uses
            its checkpoint if there is no such peer.

    Returns:
        The number of steps taken, and the number of messages that pairs refused, by
        reason. With islands, the second is replaced by the number of parameter changes
        that arrived too late.

    Raises:
        Diverged: if the loss is not finite.
        RunError: if this worker has no readable checkpoint, or cannot save one.
    """
    n, seed = run.workers, run.seed
    beat("compiling", folder.name)
    shards = Shards.deal(data, n, run.sharding, run.samples, seed)
    train = Trainer(run, as_begun(task, folder), shards, worker)
    params, steps, key = train.params, 0, run.key
    saved = checkpoint.load_worker(folder, worker, key)
    if resume:
        if saved is None:
            raise RunError(f"worker {worker} has saved nothing in {folder}.")
        (params, train.state), steps = saved.state((params, train.state)), saved.steps
        if setting.exchange == "rounds":
            params = _average_over_processes(params, Workers.devices(n))
    is_island = setting.exchange == "islands"
    if is_island and saved is not None:  # islands read the model from their store
        (_, train.state), steps = saved.state((params, train.state)), saved.steps
    pace = setting.pace_s[worker] if setting.pace_s else 0.0

    def save(marks: dict[str, Mark]) -> None:
        state = replica.params, train.state
        checkpoint.save_worker(folder, worker, replica.steps, state, key, marks)

    def model(params: Any) -> Any:
        return recorded(params), train.model_state

    every, like = run.eval_every, model(params)
    with Recorder(folder, worker, every, like, key, saved) as recorder:
        if recorder.mended:
            print(f"{recorder.mended}; it is repaired.", flush=True)
        log = recorder.events
        if is_island:
            mixing = _make_island(run, setting, worker, folder, params, log, secret)
            replica = _IslandReplica(mixing, steps)
        else:
            replica = asynchrony.Replica(params, steps, setting.staleness)
            mixing = _make_mixer(run, setting, worker, replica, log, secret)
        joined = contextlib.ExitStack()
        try:
            joined.enter_context(mixing)
        except ValueError as error:  # running peers have other settings
            raise ConfigError(str(error)) from None
        with joined:
            if returns and not replica.steps and saved is not None:
                assert isinstance(replica, asynchrony.Replica)
                params, train.state = saved.state((params, train.state))
                replica.adopt(params, saved.steps)
            del saved  # free memory: it holds the model and the optimizer state
            train.steps = replica.steps
            recorder.start(replica.steps)
            until = time.monotonic() + setting.most_s
            while replica.steps < run.steps and time.monotonic() < until:
                beat("step", folder.name, replica.steps + 1)
                loss = replica.step(paced(train, pace))
                recorder.step(replica.steps, float(loss), model(replica.params))
                if replica.steps % run.checkpoint_every == 0:
                    beat("saving", folder.name, replica.steps)
                    recorder.save(save, replica.steps)
            recorder.stop(replica.steps, replica.waited_s)
            beat("waiting", folder.name, replica.steps)
        recorder.now(replica.steps, model(replica.params))
    if isinstance(mixing, asynchrony.Island):
        return {"steps": replica.steps, "late": mixing.lost}
    return {"steps": replica.steps, "refused": dict(getattr(mixing, "refused", {}))}


class _IslandReplica:
    """An island with the interface of a ``Replica``, so that one loop drives both."""

    def __init__(self, island: asynchrony.Island, steps: int):
        self._island, self.params, self.steps = island, island.params, steps

    @property
    def waited_s(self) -> float:
        return self._island.waited_s

    def step(self, local_step: Callable[[Any], tuple[Any, Any]]) -> Any:
        params, loss = local_step(self.params)
        try:
            self.params = self._island.step(params)
        except FloatingPointError as error:
            raise Diverged(f"worker {self._island.learner}: {error}") from None
        self.steps += 1
        return loss


def _make_island(
    run: Run,
    setting: Setting,
    worker: int,
    folder: Path,
    params: Any,
    log: Journal,
    secret: bytes,
) -> asynchrony.Island:
    try:
        return asynchrony.Island(
            setting.store or folder / "store",
            params,
            learner=worker,
            quorum=setting.quorum,
            grace_s=setting.grace_s,
            first_quorum=setting.quorum or run.workers,
            lease_s=2 * setting.timeout_s,
            secret=secret,
            facts={f"config.{k}": v for k, v in run.identity.items()},
            log=log,
            **_island_options(run),
        )
    except ValueError as error:  # the store has another run, or denies access
        raise ConfigError(str(error)) from None


def _island_options(run: Run) -> dict[str, Any]:
    """Return the arguments of ``Island`` that match the config's algorithm.

    Raises:
        ConfigError: if islands do not support the algorithm or its arguments.
    """
    name, where = run.algorithm.name, f"algorithms.{run.algorithm.label}"
    known = "diloco", "streaming_diloco", "local_sgd", "sparse_loco"
    if name not in known:
        raise ConfigError(
            f"{where}: islands share an outer model, and {name} has none. These "
            f"algorithms have one: {', '.join(known)}."
        )
    defaults = {k: p.default for k, p in catalog.parameters(name).items()}
    given = catalog.relaxation(run, "learners", factory=lambda **options: options)
    options = defaults | given
    for unfit in ("warmup_steps", "layers"):
        if options.pop(unfit, None):
            raise ConfigError(f"{where}.{unfit}: islands do not support this option.")
    if name == "local_sgd":
        options |= {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
    if name == "sparse_loco":
        parts = ("compressor", "axis_name", "decay", "bucket_bytes", "sparse_vectors")
        exchange = sparse_exchange(**{part: options.pop(part) for part in parts})
        options |= {"exchange": exchange, "weighted": False, "outer_momentum": 0.0}
    codec, plan = options.get("compressor"), options.pop("plan", None)
    if codec is not None and (plan or choose_plan(codec)) != "all_gather":
        raise ConfigError(
            f"{where}.plan: islands send whole messages to one another, so they need "
            f"plan: all_gather. Without it, {codec.facts.name} is averaged in separate "
            "parts."
        )
    options.pop("axis_name", None)
    return options


def _average_over_processes(params: Any, workers: Workers) -> Any:
    """Average the models of all processes; each process passes its own."""
    vector, unravel = ravel_pytree(params)
    mean = workers.spmd(
        lambda x: primitives.c_fp_s(x, axis_name=workers.axis_name),
        in_specs=workers.spec,
    )
    return unravel(mean(workers.stack(vector[None])).addressable_data(0))


def paced(
    step: Callable[[Any], tuple[Any, Any]], seconds: float
) -> Callable[[Any], tuple[Any, Any]]:
    """Make a step last at least a given time, to imitate a slow worker."""

    def paced_step(params):
        until = time.monotonic() + seconds
        result = jax.block_until_ready(step(params))
        time.sleep(max(0.0, until - time.monotonic()))
        return result

    return paced_step


def _make_mixer(run, setting, worker, replica, log: Journal, secret: bytes):
    if setting.exchange == "rounds":
        workers = Workers.devices(run.workers)
        return asynchrony.Rounds(
            replica,
            catalog.relaxation(run, workers.axis_name),
            workers,
            log=log,
            interval_s=setting.interval_s,
            timeout_s=max(60.0, setting.timeout_s),
        )
    try:
        return asynchrony.PairGossip(
            replica,
            worker=worker,
            addresses=setting.addresses,
            secret=secret,
            compressor=_pair_compressor(setting),
            log=log,
            interval_s=setting.interval_s,
            timeout_s=setting.timeout_s,
            facts={f"config.{k}": v for k, v in run.identity.items()},
            seed=run.seed,
        )
    except ValueError as error:
        raise ConfigError(str(error)) from None


def _pair_compressor(setting: Setting):
    return catalog.compressor(setting.compressor) if setting.compressor else None


# --- after training ---


class _ModelRecord(NamedTuple):
    steps: int
    seconds: float
    loss: float | None
    model: np.ndarray  # all parameters as one flat vector


def _read_all_worker_files(run: Run, folder: Path, size: int) -> list[Left]:
    """Read the files of all workers, and check that they are intact."""
    found = [left(folder, worker, size, run.key) for worker in range(run.workers)]
    for own in found:
        if fault := own.steps.fault or own.events.fault:
            raise RunError(f"{fault}. {AGAIN}")
    return found


def _model_records(found: Left) -> list[_ModelRecord]:
    lines = [line for line in found.steps.records if "step" in line]
    return [
        _ModelRecord(line["step"], line["seconds"], line["train/loss"], model)
        for line, model in zip(lines, found.models, strict=True)
    ]


def averaged(
    run: Run, task: Task, data: Data, folder: Path
) -> Iterator[dict[str, float]]:
    """Evaluate the average of the workers' models over time.

    The average is evaluated at each record of the worker with the most records, and at
    the end. It uses the last model that each worker recorded up to the time of that
    record, or the initial model if the worker had no record yet.

    Args:
        run: the run.
        task: the task that was trained.
        data: the task's data.
        folder: folder of the run.

    Yields:
        ``step``, the mean of the workers' steps, and ``steps/max``; ``seconds`` since
        the first start, ``train/loss`` of the newest records, ``eval/...`` of the
        averaged model and ``consensus/distance_sq``.
    """
    initial = jax.jit(task.params_and_state)(jax.random.key(run.seed))
    vector, unravel = ravel_pytree(initial)
    size = ravel_pytree(initial[0])[0].size  # the model state follows the parameters
    evaluate = jax.jit(task.metrics)
    n = run.workers
    found = _read_all_worker_files(run, folder, vector.size)
    begun = min(line["seconds"] for own in found for line in own.steps.records[:1])
    first = _ModelRecord(0, begun, None, np.asarray(vector, np.float32))
    workers = [[first, *_model_records(own)] for own in found]
    times = [record.seconds for record in max(workers, key=len)]
    end = max(own[-1].seconds for own in workers)
    for now in times + [end] * (times[-1] < end):
        newest = [[r for r in own if r.seconds <= now][-1] for own in workers]
        models = np.stack([record.model for record in newest]).astype(np.float64)
        mean = models.mean(0)
        losses = [record.loss for record in newest if record.loss is not None]
        params, state = unravel(jnp.asarray(mean, jnp.float32))
        evaluation = evaluate(params, data.test, state)
        yield {
            "step": round(sum(record.steps for record in newest) / n),
            "seconds": now - begun,
            "steps/max": max(record.steps for record in newest),
            **({"train/loss": sum(losses) / len(losses)} if losses else {}),
            **{f"eval/{name}": float(value) for name, value in evaluation.items()},
            "consensus/distance_sq": float(np.sum((models - mean)[:, :size] ** 2) / n),
        }


def staleness(run: Run, folder: Path) -> list[dict[int, int]]:
    """Count each worker's exchanges by their staleness, in steps.

    Raises:
        RunError: if the record of an exchange is damaged.
    """
    return [asynchrony.staleness(own) for own in _read_events(run, folder)]


def _read_events(run: Run, folder: Path) -> list[list[asynchrony.Event]]:
    events = []
    for worker in range(run.workers):
        found = integrity.read(folder / _journal_names(worker)[1], run.key)
        if found.fault:
            raise RunError(f"{found.fault}. {AGAIN}")
        events.append([asynchrony.event(record) for record in found.records])
    return events


def waited(run: Run, folder: Path) -> list[float]:
    """Return the seconds that each worker waited because of the staleness bound."""
    found = []
    for worker in range(run.workers):
        lines = integrity.read(folder / _journal_names(worker)[0], run.key).records
        found.append(sum(line.get("waited_s", 0.0) for line in lines))
    return found


def why_not_replayed(run: Run, folder: Path) -> str:
    """Return why a run cannot be replayed, or an empty string if it can."""
    for worker in range(run.workers):
        lines = integrity.read(folder / _journal_names(worker)[0], run.key).records
        if [line["starts"] for line in lines if "starts" in line] != [0]:
            return (
                f"worker {worker} did not start once and at step 0. A run that was "
                "interrupted, or in which a worker died, cannot be repeated."
            )
    return ""


def replay(run: Run, task: Task, data: Data, setting: Setting, folder: Path) -> float:
    """Repeat a run deterministically in this process, from its log.

    Args:
        run: the run.
        task: the task that was trained.
        data: the task's data.
        setting: the setting that the run used.
        folder: folder of the run.

    Returns:
        The largest difference between the final parameters of run and replay; 0 if they
        agree bit for bit.

    Raises:
        ValueError: if the run was interrupted, or a worker died in it.
    """
    n = run.workers
    why = why_not_replayed(run, folder)
    if why:
        raise ValueError(f"replay: {why}")
    events = dict(enumerate(_read_events(run, folder)))
    shards = Shards.deal(data, n, run.sharding, run.samples, run.seed)
    task = as_begun(task, folder)
    trainers = [Trainer(run, task, shards, worker) for worker in range(n)]
    replicas = {w: asynchrony.Replica(trainers[w].params) for w in range(n)}
    params = trainers[0].params
    if setting.exchange == "rounds":
        mix = _make_replay_mixer(run, params)
    else:
        arithmetic = asynchrony.PairArithmetic(
            params, _pair_compressor(setting), run.seed
        )
        mix = arithmetic.replayed()
    size = ravel_pytree((params, trainers[0].model_state))[0].size
    found = _read_all_worker_files(run, folder, size)
    ends = {worker: _model_records(own)[-1] for worker, own in enumerate(found)}
    steps = {worker: end.steps for worker, end in ends.items()}
    asynchrony.replay(events, replicas, lambda w, x: trainers[w](x)[0], mix, steps)
    models = [(replicas[w].params, trainers[w].model_state) for w in range(n)]
    return max(
        float(np.max(np.abs(ravel_pytree(models[w])[0] - ends[w].model)))
        for w in range(n)
    )


def _make_replay_mixer(run: Run, params: Any):
    n = run.workers
    workers = Workers.simulate(n)
    tx = catalog.relaxation(run, workers.axis_name)
    exchange = asynchrony.make_exchange(tx, workers, params)

    def stack(models: Sequence[Any]) -> Any:
        return jax.tree.map(lambda *x: jnp.stack(x), *models)

    carry = exchange.init(stack([params] * n))

    def mix(number, everyone, snapshots):
        nonlocal carry
        del number, everyone
        carry, corrections, _ = exchange.step(carry, stack(snapshots), jnp.zeros(n))
        return [jax.tree.map(lambda x, w=w: x[w], corrections) for w in range(n)]

    return mix
