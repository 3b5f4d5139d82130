"""The process of one asynchronous worker."""

import contextlib
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from bagua_jax import Workers, asynchrony, primitives
from bagua_jax._internal import warning
from bagua_jax._internal.jaxprs import seeded
from bagua_jax._internal.system import stopping
from bagua_jax.asynchrony._islands.model import possible_variance
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._jobs import slurm
from bagua_jax.experiments._jobs.supervise import beat
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.chain import Chain
from bagua_jax.experiments._setup.data.feed import Feed, feed
from bagua_jax.experiments._step import evaluation, gradients
from bagua_jax.experiments._step.step import TrainState
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments._store.folders import as_begun
from bagua_jax.experiments._store.integrity import Journal, Mark
from bagua_jax.experiments._train import checks
from bagua_jax.experiments._train.asynchronous.records import Recorder
from bagua_jax.experiments._train.asynchronous.setting import (
    Setting,
    island_options,
    pair_compressor,
)
from bagua_jax.experiments.config.messages import (
    ConfigError,
    Diverged,
    RunError,
)
from bagua_jax.experiments.tasks import Task
from bagua_jax.experiments.tasks.data import Data, Shards
from bagua_jax.processes import coordinator

_STOP_KEYS = "bagua_jax/stop/"
_ASK_EVERY_S = 0.5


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
        shards: Feed | Shards,
        worker: int,
        start: int = 0,
    ):
        tx = Chain(run, "weight", catalog.optimizer(run, task.stacks())).alone()
        compute = gradients.stateful_gradient(run, task, jax.value_and_grad)
        self._is_stateful = is_stateful = gradients.is_stateful(task)

        @jax.jit
        def step(params, state, batch):
            state, own = state if is_stateful else (state, None)
            loss, grads, own = compute(params, batch, own, worker)
            updates, state = tx.update(grads, state, params)
            state = (state, own) if is_stateful else state
            return optax.apply_updates(params, updates), state, loss

        self.params = seeded.call(task.init, jax.random.key(run.seed))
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
        batch = self._shards.batch(self.steps, [self._worker])
        return jax.tree.map(lambda x: jnp.asarray(x[0]), batch)

    def judged(self, params: Any) -> Any:
        """Return the point to evaluate; a schedule-free optimizer has its own."""
        return evaluation.judged_params(TrainState(params, self.state))

    def __call__(self, params: Any) -> tuple[Any, jax.Array]:
        """Take a step: ``params -> new params, loss``."""
        params, self.state, loss = self._step(params, self.state, self._current_batch())
        self.steps += 1
        return params, loss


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
    steps, and when it stops, the worker saves its parameters, optimizer state and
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
        SystemExit: after SIGTERM or SIGUSR1, when the last step is saved.
    """
    n = run.workers
    beat("compiling", folder.name)
    shards = feed(run, data)
    for sentence in checks.doubts(run, task, shards):
        warning.warn(sentence)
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

    def write(marks: dict[str, Mark]) -> None:
        state = replica.params, train.state
        checkpoint.save_worker(folder, worker, replica.steps, state, key, marks)

    def save() -> None:
        beat("saving", folder.name, replica.steps)
        recorder.save(write, replica.steps)
        if replica.steps > steps:
            slurm.note_progress()

    def model(params: Any) -> Any:
        return recorded(train.judged(params)), train.model_state

    every, like = run._in_steps(run._eval_interval), model(params)
    with (
        Recorder(folder, worker, every, like, key, saved) as recorder,
        contextlib.ExitStack() as noting,
    ):
        if recorder.mended:
            print(f"{recorder.mended}; it is repaired.", flush=True)
        log = recorder.events
        if is_island:
            mixing = _make_island(run, setting, worker, folder, params, log, secret)
            steps = max(steps, recorder.shared_steps)  # it may have been killed
            replica = _IslandReplica(mixing, steps)
        else:
            replica = asynchrony.Replica(params, steps, setting.staleness)
            mixing = _make_mixer(run, setting, worker, replica, log, secret)
        joined = contextlib.ExitStack()
        if is_island:
            joined.enter_context(_as_errors_of_the_run(worker))
        try:
            joined.enter_context(mixing)
        except ValueError as error:  # running peers have other settings
            raise ConfigError(str(error)) from None
        with joined:
            signals = noting.enter_context(stopping.delayed())
            asked = _signal_of(replica, signals, is_joined=setting.exchange == "rounds")
            if returns and not replica.steps and saved is not None:
                assert isinstance(replica, asynchrony.Replica)
                params, train.state = saved.state((params, train.state))
                replica.adopt(params, saved.steps)
            del saved  # free memory: it holds the model and the optimizer state
            train.steps = replica.steps
            recorder.start(replica.steps)
            until = time.monotonic() + setting.most_s
            number = 0
            is_saved = False
            while replica.steps < run.steps and time.monotonic() < until and not number:
                beat("step", folder.name, replica.steps + 1)
                loss = replica.step(paced(train, pace))
                recorder.step(replica.steps, float(loss), model(replica.params))
                is_saved = replica.steps % run._in_steps(run.checkpoint_every) == 0
                if is_saved:
                    save()
                number = asked()
            if not is_saved:
                save()
            if not number:
                recorder.stop(replica.steps, replica.waited_s)
            elif setting.exchange != "rounds":  # nobody needs this worker
                raise signals.exception(number)
            if setting.exchange == "pairs":  # a signal may end its wait for the others
                noting.close()
            beat("waiting", folder.name, replica.steps)
        if number or (number := signals.pending):  # the last round has ended in all
            raise signals.exception(number, is_agreed=True)
        recorder.now(replica.steps, model(replica.params))
    if isinstance(mixing, asynchrony.Island):
        return {"steps": replica.steps, "late": mixing.lost}
    return {"steps": replica.steps, "refused": dict(getattr(mixing, "refused", {}))}


def _signal_of(
    replica: "asynchrony.Replica | _IslandReplica",
    signals: stopping.Signals,
    *,
    is_joined: bool,
) -> Callable[[], int]:
    """Return a function that gives the signal because of which a worker stops, or 0.

    Joined workers stop together. They tell one another through the coordinator, because
    the collectives belong to the thread of the rounds.
    """
    if isinstance(replica, _IslandReplica):
        return lambda: replica.signal
    if not is_joined:
        return lambda: signals.pending
    store, index = coordinator.store()
    due = 0.0

    def of_any() -> int:
        nonlocal due
        if signals.pending:
            store.key_value_set(f"{_STOP_KEYS}{index}", f"{signals.pending:d}")
            return signals.pending
        if time.monotonic() < due:
            return 0
        due = time.monotonic() + _ASK_EVERY_S
        return max((int(x) for _, x in store.key_value_dir_get(_STOP_KEYS)), default=0)

    return of_any


class _IslandReplica:
    """An island with the interface of a ``Replica``, so that one loop drives both."""

    def __init__(self, island: asynchrony.Island, steps: int):
        self._island, self.params, self.steps = island, island.params, steps
        island._first_step = steps  # and not that of a worker which came back sooner
        self.signal = 0  # that has ended the last step

    @property
    def waited_s(self) -> float:
        return self._island.waited_s

    def step(self, local_step: Callable[[Any], tuple[Any, Any]]) -> Any:
        params, loss = local_step(self.params)
        try:
            self.params = self._island.step(params)
        except (stopping.Stop, KeyboardInterrupt) as stop:
            if stop is not stopping.of_this_thread().raised:  # the step is not whole
                raise
            self.params = self._island.params
            self.signal = getattr(stop, "number", signal.SIGINT)
        self.steps += 1
        return loss


@contextlib.contextmanager
def _as_errors_of_the_run(worker: int) -> Iterator[None]:
    """Translate the errors of an island's steps, and of its last move."""
    try:
        yield
    except Diverged:
        raise
    except FloatingPointError as error:
        raise Diverged(f"worker {worker}: {error}") from None
    except asynchrony.Unreachable as error:
        raise RunError(f"worker {worker} cannot send its last steps: {error}") from None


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
            # A task trains all its parameters, even one with the name of a variance.
            statistics=(lambda _: ()) if possible_variance(params) else None,
            quorum=setting.quorum,
            grace_s=setting.grace_s,
            first_quorum=setting.quorum or run.workers,
            lease_s=2 * setting.timeout_s,
            secret=secret,
            facts={f"config.{k}": v for k, v in run.identity.items()},
            log=log,
            **island_options(run),
        )
    except ValueError as error:  # the store has another run, or denies access
        raise ConfigError(str(error)) from None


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
            compressor=pair_compressor(setting),
            log=log,
            interval_s=setting.interval_s,
            timeout_s=setting.timeout_s,
            facts={f"config.{k}": v for k, v in run.identity.items()},
            seed=run.seed,
        )
    except ValueError as error:
        raise ConfigError(str(error)) from None
