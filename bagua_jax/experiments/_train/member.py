"""One run in training: its data, records and checkpoints."""

import contextlib
import functools
import math
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh

from bagua_jax import Workers, processes
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._config.fields import Default
from bagua_jax.experiments._config.timeline import SECONDS
from bagua_jax.experiments._jobs import recovery, slurm
from bagua_jax.experiments._jobs.supervise import beat
from bagua_jax.experiments._reuse import ancestry
from bagua_jax.experiments._step import (
    evaluation,
    outer_model,
    own_models,
    reports,
    statistics,
    stepping,
)
from bagua_jax.experiments._step.federated import Population
from bagua_jax.experiments._step.program import Program
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments._step.step import model_state
from bagua_jax.experiments._store import checkpoint, client_results, encodings
from bagua_jax.experiments._store.folders import METRICS, TIMING, RunFolder
from bagua_jax.experiments._store.integrity import Mark
from bagua_jax.experiments._store.trackers import Log, _may_stop, track
from bagua_jax.experiments._train import partition
from bagua_jax.experiments._train.summary import SKIP_METRIC, summarize
from bagua_jax.experiments.config.messages import (
    ConfigError,
    Diverged,
    RunError,
    describe_exception,
)
from bagua_jax.experiments.tasks import Data, Task
from bagua_jax.experiments.tasks._owners import clients_of
from bagua_jax.experiments.tasks._scores import ByClient

_DIVERGED_RATIO = 1e6
"""A run with ``may_diverge`` ends if its loss exceeds this times max(1, first loss)."""
_RISING_RATIO = 2
"""A loss above this times the first one has risen by more than its batches' noise."""
_MAX_SKIPS = 10
"""Consecutive skipped steps after which the run fails."""


class _InvalidBytes(RunError):
    """A method has recorded bytes that no message can have."""


class Group(NamedTuple):
    """Steps that are recorded together.

    Attributes:
        step: the last of them.
        reports: [steps, workers, runs, numbers].
        agreed: the seconds that they took, and the two votes of ``recovery``. Each is
            the maximum over all processes.
        is_evaluated: whether the model is tested after them.
        is_saved: whether a checkpoint follows.
    """

    step: int
    reports: np.ndarray
    agreed: tuple[float, float, float]
    is_evaluated: bool
    is_saved: bool


class Member:
    """One of the runs that a program trains, with the files that it writes.

    Args:
        run: the run.
        task: its task.
        data: data of the task.
        folder: folder of the run.
        grid: the runs of a sweep with which it shares its program.

    Attributes:
        parts: what is built from the run and its task.
        end: ``None`` during training; afterwards the run's summary with its
            :attr:`marks`, or the error that ended the run. Only the first process has
            the summary.
        population: the clients, if the run has a server.
        saved_step: the step of the newest checkpoint.
        seconds: the time of steps, evaluation and saving in this process.
    """

    def __init__(
        self, run: Run, task: Task, data: Data, folder: RunFolder, grid: Grid | None
    ):
        self.grid = grid or Grid()
        self.run, self.folder, self.data = run, folder, data
        self.population: Population | None = None
        self.saved_step = 0
        self.seconds = {"steps": 0.0, "evaluation": 0.0, "saving": 0.0}
        self._ancestor, self.before = ancestry.begin(run)
        self.parts = RunParts(self.before.whole(run), task)
        self.end: tuple[dict[str, Any], dict[str, Mark]] | RunError | None = None
        self._marks: dict[str, Mark] = {}
        self._outer_path = ""  # of the model that was scored last
        self._undefined: set[str] = set()
        self._by_client = ByClient(clients_of(data))
        self._scorer = own_models.scorer_of(run, task, self.source.feed, data)
        self._tracker_error: Exception | None = None
        shares = partition.of(self.source.feed, data)
        if self._ancestor and run.resume_from:
            partition.require_same(self._ancestor.run, run, task, shares)
        if processes.is_first():
            partition.record(run, shares)
            encodings.record(run, data)
            if self._scorer:
                client_results.record_holders(run, self._scorer.holders.by_name())

    @property
    def _checkpoint_folder(self) -> Path:
        return self.folder.path / "checkpoints"

    @functools.cached_property
    def source(self) -> stepping.Source:
        """The batches of the run, after those of its ancestors."""
        return stepping.source_of(self.run, self.parts.task, self.data, *self.before)

    def join(
        self,
        program: Program,
        judge: evaluation.Judge,
        population: Population | None,
    ) -> None:
        """Take the program that trains the run, its evaluation, and its clients."""
        self._program = program._replace(state=None)  # a step overwrites the state
        self._judge = judge
        self.population = population
        self._outer_field = outer_model.field_of(self.parts, program.workers.axis_name)

    @functools.cached_property
    def evaluates_sparingly(self) -> bool:
        """Whether the default evaluations would take longer than the steps.

        A short run then gets no further ones, and only the last tests each worker.
        """
        if not isinstance(self.run.eval_every, Default) or self._scorer:
            return False
        task = self.parts.task
        state = task.init_state and jax.eval_shape(task.init_state, jax.random.key(0))
        return self._judge.takes_long(self.parts.shapes, self.data.test, state)

    @property
    def eval_interval(self) -> float:
        """The interval of its evaluations, in the unit of ``eval_every``."""
        run = self.run
        return run.eval_every if self.evaluates_sparingly else run._eval_interval

    def restore(self, state: Any) -> tuple[int, Any]:
        """Return the step and state of the newest checkpoint or in-memory copy."""
        clients = self.population
        if clients:
            clients.begin(state)
        elif self._scorer:
            self._scorer.begin(self._model(state))
        start, state, self._marks = checkpoint.restore(
            self._checkpoint_folder,
            state,
            self.run.identity,
            trouble=self.folder.differ_from,
            say=self.folder.say,
            run=self.run.key,
            convert=clients and self._with_clients,
            migration=self._migration,
        )
        self.saved_step = start
        if copies := recovery.current():
            found = copies.restore(self.folder, start, state, self._marks)
            start, state, self._marks = found
        if (ancestor := self._ancestor) and not start:
            like = outer_model.without_statistics(state)
            keeps_statistics = getattr(state, "at_exchange", None) is not None
            state = ancestry.convert(
                ancestor, self.run, self.parts.task, like, self.before, clients
            )
            if keeps_statistics:
                state = outer_model.with_current_statistics(state)
            self.folder.say(
                f"starts from step {ancestor.step} of {ancestor.folder}, which was "
                f"trained on {ancestor.run.workers} workers"
            )
            samples = len(self.data.labels)
            ancestry.tell_of_repeats(self.run, ancestor.run, self.before, samples)
        self._ancestor = None  # frees its arrays
        return start, state

    def _with_clients(self, arrays: checkpoint.Arrays, step: int, like: Any) -> Any:
        assert self.population is not None
        place = self._checkpoint_folder / str(step)
        return self.population.from_checkpoint(arrays, step, like, place)

    def _migration(self, step: int) -> Callable[..., checkpoint.Arrays] | None:
        return ancestry.to_todays_units(self.run, step, self.before.steps)

    def open(self, files: contextlib.ExitStack, start: int, state: Any) -> None:
        """Open the records to append after ``start``; evaluate a new run's model."""
        self._journals = files.enter_context(self.folder.journals(self._marks))
        before = self._journals[METRICS].reread() if processes.is_first() else []
        self._log_to_trackers = files.enter_context(self._tracking(before))
        losses = (line["train/loss"] for line in before if "train/loss" in line)
        self._first_loss = processes.from_first(lambda: next(losses, None))
        if start:
            self._outer(state)  # the summary needs it, even if no step is left
            self.folder.say(f"continues after {self.run._unit} {start}")
        else:
            self.write([{"step": 0} | self._evaluate(state)])

    @contextlib.contextmanager
    def _tracking(self, before: list[dict[str, Any]]) -> Iterator[Log]:
        """Open the trackers, and show them the error in ``end`` as an exception."""
        try:
            with track(self.run, before) as log:
                yield log
                if isinstance(self.end, RunError):
                    raise self.end
        except RunError as error:
            if error is not self.end:
                raise

    def write(
        self, records: list[dict[str, Any]], stretch: Mapping[str, Any] | None = None
    ) -> None:
        """Write the metrics of a group of steps, and how long the steps took."""
        if timeline := self.run._timeline:
            for record in records:
                record[SECONDS] = float(timeline.seconds[record["step"]])
        if processes.is_first():
            self._journals[METRICS].append(records)
            if stretch:
                self._journals[TIMING].append([stretch])
            try:
                self._log_to_trackers(records)
            except (ConfigError, ModuleNotFoundError):
                raise
            except Exception as error:  # the loop saves first
                self._tracker_error = error

    def _end_if_a_tracker_asks(self) -> None:
        """End the run in all processes, if a tracker has raised an error to stop it."""
        if not _may_stop(self.run):
            return
        error = self._tracker_error
        if cause := processes.from_first(lambda: error and describe_exception(error)):
            self.end = RunError(
                f"{cause}. The tracker has stopped the run, and its last step is "
                "saved. An OSError would have let it continue."
            )
            self.end.__cause__ = error

    def _model(self, state: Any) -> tuple[Any, Any]:
        """Return the parameters and the workers' model states to evaluate."""
        if self.population is None:
            return evaluation.judged_params(state), model_state(state)
        params, model = self.population.model(state)  # the server is the only worker
        if not self._program.stacked:
            params = evaluation.judged_params(state.cohort)
        return params, model

    def _measure(self, state: Any) -> Callable[..., dict[str, Any]]:
        """Bind the evaluation to the one model of a state, or to its clients' own."""
        test = self.data.test
        if scorer := self._scorer:
            if self.population:
                models = self.population.own_models(state)
            else:
                models = scorer.of_workers(self._model(state))
            return functools.partial(scorer.measure, self._judge, models, test)
        params, model = self._model(state)
        arguments = self._judge, params, test, model
        return functools.partial(
            evaluation.measure,
            *arguments,
            stacked=self._program.stacked,
            outer=self._outer(state),
            is_robust=statistics.takes_median(self.run, self.parts.task),
        )

    def _outer(self, state: Any) -> tuple[Any, Any] | None:
        """Return the outer model with its model states, and remember where it is."""
        outer = self._outer_field and outer_model.of_state(state, self._outer_field)
        self._outer_path = outer.path if outer else ""
        return (outer.params, outer_model.statistics(state)) if outer else None

    def _evaluate(
        self, state: Any, step: int = 0, loss: float = 0.0
    ) -> dict[str, float | None]:
        """Test the model of a state; raise ``Diverged`` if it is not finite.

        ``loss`` is the latest training loss.
        """
        each_worker = self.run.eval_workers and self.population is None
        if each_worker and 0 < step < self.run.steps:  # at first the workers are equal
            each_worker = not self.evaluates_sparingly
        with self._timed("evaluation"):
            found = self._measure(state)(
                each_worker=each_worker,
                is_rising=loss > _RISING_RATIO * abs(self._first_loss or 0),
                loss=loss,
                by_client=self._by_client,
            )
        try:
            evaluation.require_finite(found)
        except Diverged as error:
            advice = f" {_divergence_advice(self.run)}" if loss else ""
            raise Diverged(f"{error}{advice}") from None
        self._undefined |= {name for name, value in found.items() if value is None}
        return found

    @contextlib.contextmanager
    def _timed(self, phase: str) -> Iterator[None]:
        begun = time.perf_counter()
        yield
        self.seconds[phase] += time.perf_counter() - begun

    def record(self, group: Group, row: int, state: Any) -> dict[str, Any]:
        """Record a group of steps, and evaluate and save as it says.

        The run ends if it has diverged, or if a tracker stops it.

        Args:
            group: the steps.
            row: the place of the run in their reports.
            state: the state after them.

        Returns:
            The last record, or an empty dict if the run has ended.
        """
        newest = self._write_steps(group, row, state)
        if self.end:
            return {}
        self._end_if_a_tracker_asks()
        if self.end or group.is_saved:
            self.save(group.step, state)
        return {} if self.end else newest

    def _write_steps(self, group: Group, row: int, state: Any) -> dict[str, Any]:
        step = group.step
        table = group.reports[:, :, row]
        workers = self._program.workers
        # Divide the measured time equally among the runs that share the program.
        seconds = group.agreed[0] / group.reports.shape[2]
        records, end = [], None
        numbers = reports.unpack(table, self.source.needs.records)
        losses = numbers[reports.LOSS]
        links = [name for name in reports.LINKS if name in numbers]
        self.seconds["steps"] += seconds
        try:
            # Rows are contiguous, so that a mean does not depend on the group's length.
            with np.errstate(invalid="ignore", over="ignore"):
                means = np.ascontiguousarray(losses, np.float64).mean(1).tolist()
            further = reports.further_means(numbers)
            are_skipped = numbers[reports.SKIPS][:, 0].tolist()
            for i, taken in enumerate(range(step + 1 - len(table), step + 1)):
                if are_skipped[i]:
                    of_step = {name: x[i] for name, x in numbers.items()}
                    records.append(self._skipped(workers, taken, of_step))
                    records[-1] |= reports.bytes_of_skipped(of_step)
                else:
                    self._require_bounded(workers, taken, losses[i], means[i])
                    for name in links:
                        sizes = numbers[name][i]
                        self._require_bytes(workers, taken, name, sizes)
                    records.append({"step": taken, "train/loss": means[i]})
                    records[-1] |= further[i]
                if self._first_loss is None:
                    self._first_loss = records[-1].get("train/loss")
            if group.is_evaluated:
                beat("evaluating", self.run.label, step)
                records[-1] |= self._evaluate(state, step, means[-1])
                if step == self.run.steps and processes.is_first():
                    client_results.record(self.run, self._by_client)
        except (Diverged, _InvalidBytes) as error:
            end = error
        self.write(records, {"step": step, "steps": len(table), "seconds": seconds})
        if end is None:
            return records[-1]
        self.end = end
        if self.run.algorithm.may_diverge and isinstance(end, Diverged):
            self.folder.say(f"diverged: {end}")
            self.finish(diverged=True)
        return {}

    def _skipped(
        self, workers: Workers, step: int, numbers: Mapping[str, np.ndarray]
    ) -> dict:
        """Report a skipped step, and return its metrics; it may have no loss."""
        losses = numbers[reports.LOSS]
        is_ok = numbers[reports.IS_FINITE]
        skips = numbers[reports.SKIPS]
        cause = "the update is not finite, though every gradient is"
        if not is_ok.all():
            cause = f"not finite on {self._name(workers, step, is_ok == 0)}"
        self.folder.say(f"step {step} is skipped: {cause}")
        if skips[0] > _MAX_SKIPS:
            raise Diverged(f"{int(skips[0])} steps in a row were skipped.")
        record: dict[str, Any] = {"step": step, SKIP_METRIC: int((is_ok == 0).sum())}
        if (finite := np.isfinite(losses)).any():
            record["train/loss"] = float(np.mean(losses[finite], dtype=np.float64))
        return record

    def _require_bounded(
        self, workers: Workers, step: int, losses: np.ndarray, loss: float
    ) -> None:
        """Raise ``Diverged`` if the mean loss of a step is too large or not finite."""
        limit = math.inf
        if self.run.algorithm.may_diverge and self._first_loss is not None:
            limit = _DIVERGED_RATIO * max(1, self._first_loss)
        if math.isfinite(loss) and loss <= limit:
            return
        bad = ~np.isfinite(losses)
        first = f", first on {self._name(workers, step, bad)}" if bad.any() else ""
        raise Diverged(
            f"the training loss is {loss:.6g} on step {step}{first}. "
            f"{_divergence_advice(self.run)}"
        )

    def _require_bytes(
        self, workers: Workers, step: int, name: str, sizes: np.ndarray
    ) -> None:
        """Refuse the sizes [workers] that ``client.record`` has marked as infinite."""
        if np.isinf(sizes).any():
            first = np.arange(len(sizes)) == np.isinf(sizes).argmax()
            raise _InvalidBytes(
                f"client.record: {name.removeprefix(reports.OF_METHOD)} must be finite "
                f"and at least 0, but it is negative, infinite or NaN in "
                f"{self.run._unit} {step} on {self._name(workers, step, first)}. "
                "Record 0 for a message that is not sent. To see the value, record it "
                "under another name."
            )

    def _name(self, workers: Workers, step: int, which: np.ndarray) -> str:
        """Name some of the workers that took a step."""
        who = self.source.turn(step - 1).who
        if who is not None:
            return ", ".join(f"worker {i}" for i in who[which])
        return name_workers(workers, which)

    @property
    def marks(self) -> dict[str, Mark]:
        """The number of records so far and their last checksum, by file name."""
        return {name: journal.mark for name, journal in self._journals.items()}

    def save(self, step: int, state: Any) -> None:
        """Write a checkpoint."""
        beat("saving", self.run.label, step)
        with self._timed("saving"):
            for journal in self._journals.values():  # a checkpoint names their records
                journal.save()
            checkpoint.save(
                self._checkpoint_folder,
                step,
                self.population.to_checkpoint(state, step)
                if self.population
                else state,
                self.run.identity,
                self.marks,
                keep=self.run.keep_checkpoints,
                run=self.run.key,
            )
        self.saved_step = step
        if processes.is_first():
            slurm.note_progress()

    def stop(self, step: int, state: Any) -> None:
        """Save the step at which a signal ends the run."""
        if self.saved_step < step:
            self.save(step, state)
        self.folder.say(f"stopped after {self.run._unit} {step}, which is saved")

    def finish(self, *, diverged: bool) -> None:
        """End the run, and store its summary in ``end``."""
        # Only now is it certain that such a value was no overflow.
        for name in () if diverged else sorted(self._undefined):
            warn(
                f"{self.run.label}: {name} is undefined in an evaluation, as 0/0 is. "
                "The model is finite, so the run went on without that value."
            )
        for journal in self._journals.values():
            journal.save()
        self.folder.note(", ".join(f"{k} {x:,.1f} s" for k, x in self.seconds.items()))
        self.end = summarize(
            self.run,
            self.before,
            self.parts,
            self._program,
            self.source,
            self.population,
            self._journals,
            self.grid,
            self._scorer and self._scorer.holders,
            diverged=diverged,
            outer_path=self._outer_path,
        )


def _divergence_advice(run: Run) -> str:
    """Suggest a fix for a loss that is not finite."""
    general = "Lower the learning rate, or compress less."
    if names.is_own(run.algorithm.name):
        return (
            "To see the line that first computes a NaN, set JAX's option "
            f"jax_debug_nans (JAX_DEBUG_NANS=1). If the numbers only grow: {general}"
        )
    return general


def name_workers(workers: Workers, which: np.ndarray) -> str:
    """Name workers, with process and host if there are several processes."""
    numbers = np.arange(workers.num_workers)[which]
    if processes.count() == 1 or not isinstance(workers.mesh, Mesh):
        return ", ".join(f"worker {i}" for i in numbers)
    hosts, devices = processes.hosts(), workers.mesh.devices.flat
    at = [devices[int(i) // workers.per_device].process_index for i in numbers]
    return ", ".join(
        f"worker {i} (process {p}, host {hosts[p]})"
        for i, p in zip(numbers, at, strict=True)
    )
