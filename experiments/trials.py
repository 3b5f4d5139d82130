"""Train many variants of a config from one synchronous start, and keep their losses.

A trial gives the same losses as ``bagua-jax run --start-from``. It is cheaper, because
the learning rate is an input of its program and it writes no checkpoints. All results
are in one small file, which is all that a study needs to continue on another machine.
"""

import dataclasses
import functools
import json
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import PartitionSpec as P
from rich.console import Console

from bagua_jax import Workers
from bagua_jax._internal.jaxprs import seeded
from bagua_jax._internal.system import machine
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import AlgorithmConfig, ExperimentConfig, Run
from bagua_jax.experiments._config.participation import require_everyone
from bagua_jax.experiments._reuse import ancestry, questions
from bagua_jax.experiments._setup import catalog, optimizers
from bagua_jax.experiments._step import evaluation, outer_model, program, stepping
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.step import StatefulTrainState, model_state
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments._train import batched, checks, train

__all__ = ["OutOfTime", "Trial", "Trials", "climb", "neighbors", "peak_rate"]

Point = tuple[int, ...]


class OutOfTime(Exception):
    """The next trial would not end within the time limit."""


class Trial(NamedTuple):
    """The result of one training run.

    Attributes:
        rate: peak learning rate.
        steps: [k] steps after the common start at which it was evaluated, from 0.
        losses: [k] test loss of the outer model, or else of the workers' mean.
        diverged: whether it ended early, because the loss was not finite.
        seconds: how long it took, with compilation.
        machine: the machine on which it ran.
    """

    rate: float
    steps: list[int]
    losses: list[float]
    diverged: bool
    seconds: float
    machine: str

    @property
    def loss(self) -> float:
        """The final test loss; infinite if the run diverged."""
        return math.inf if self.diverged else self.losses[-1]


class Trials:
    """The trials of a study: read from a file, or trained and added to it.

    Args:
        config: its optimizer trains the common start with exact gradients, at its peak
            learning rate after a warm-up.
        start_steps: length of the common start.
        file: JSON with the results.
        minutes: time limit. A trial starts only if the remaining time exceeds the
            duration of the longest trial so far. With 0 nothing is trained.
    """

    def __init__(
        self, config: ExperimentConfig, start_steps: int, file: Path, minutes: float
    ):
        self.config, self.start_steps, self.file = config, start_steps, file
        self._results = json.loads(file.read_text("utf-8")) if file.exists() else {}
        self._deadline, self._longest_seconds = time.monotonic() + 60 * minutes, 0.0
        self._common_start = functools.cache(self._common_start)
        self._last_compiled: tuple[str, Any] = "", None

    def trial(self, config: ExperimentConfig, factor: float = 1.0) -> Trial:
        """Train a config's only algorithm, at a multiple of its learning rate.

        Raises:
            OutOfTime: if the result is not stored, and too little time is left.
        """
        own = functools.partial(self._train, factor=factor)
        return Trial(**self._load_or_compute(config, f"rate x {factor:g}", own))

    def wire(self, config: ExperimentConfig) -> dict[str, Any]:
        """Return a step's ``wire_facts``, and the numbers of parameters and tokens."""
        return self._load_or_compute(config, "wire", self._count_traffic)

    def _load_or_compute(
        self, config: ExperimentConfig, what: str, make: Callable[[Run], Any]
    ) -> Any:
        (algorithm,) = config.algorithms
        # Name the result after the arguments in the config, without defaults. The name
        # then stays the same if a later version of the algorithm has more arguments.
        written = config.run(algorithm, config._optimizer_of(algorithm))
        start = self._start_config(config.seed)
        origin = start.run(start.algorithms[0], start.optimizer).key
        name = f"{written.folder.name} from {origin}: {what}"
        if name not in self._results:
            begun = time.monotonic()
            if begun + self._longest_seconds >= self._deadline:
                raise OutOfTime(
                    f"Stopped at the time limit, with {len(self._results)} results in "
                    f"{self.file}. The same command continues."
                )
            self._results[name] = make(catalog.written_out(algorithm, config))
            self._longest_seconds = max(self._longest_seconds, time.monotonic() - begun)
            lines = (f'"{k}": {json.dumps(v)}' for k, v in self._results.items())
            self.file.parent.mkdir(parents=True, exist_ok=True)
            integrity.write_whole(self.file, "{\n" + ",\n".join(lines) + "\n}\n")
        return self._results[name]

    @functools.cached_property
    def _task(self) -> tasks.Task:
        return tasks.load(self.config.task)

    @functools.cached_property
    def _peak_rate(self) -> float:
        config = self.config
        return peak_rate(config.run(AlgorithmConfig("start"), config.optimizer))

    def _start_config(self, seed: int) -> ExperimentConfig:
        peak, steps = self._peak_rate, self.start_steps
        rate = f"linear({peak}, warmup_steps={steps // 10}, end={peak})"
        return dataclasses.replace(
            self.config,
            algorithms=(AlgorithmConfig("gradient_allreduce", "start"),),
            optimizer=dataclasses.replace(self.config.optimizer, learning_rate=rate),
            steps=steps,
            epochs=None,
            rounds=None,
            seed=seed,
        )

    def _common_start(self, seed: int) -> tuple[ancestry.Ancestor, tasks.Data]:
        (run,) = catalog.resolve(self._start_config(seed))
        data = tasks.data_of(self._task, seed, run.workers)
        run = questions.settled(run)
        train.execute(run, self._task, data, Console())
        return ancestry.find(dataclasses.replace(run, start_from=str(run.folder))), data

    def _shards(self, run: Run) -> stepping.Source:
        require_everyone(run, "Trials")
        _, data = self._common_start(run.seed)
        checks.try_out([run], self._task, data, print)
        return stepping.source_of(run, self._task, data, skipped=self.start_steps)

    def _outer_field(self, run: Run) -> str:
        axis_name = Workers.simulate(run.shape).axis_name
        return outer_model.field_of(RunParts(run, self._task), axis_name)

    def _compile(self, run: Run) -> tuple[Any, Callable[..., Any], stepping.Source]:
        """Return the initial state, ``step(state, batch, factor)``, and the batches."""
        workers, task = Workers.simulate(run.shape), self._task
        shards, (part, schedule) = self._shards(run), _rate_schedule(run)

        def scaled(factor):
            rate = {(part, "learning_rate"): lambda count: factor * schedule(count)}
            return batched.with_inputs(run, rate)

        def functions(factor):
            plain = program.functions(RunParts(scaled(factor), task), workers.axis_name)
            return outer_model.keeping_statistics(*plain, self._outer_field(run))

        def step(state, batch, factor):
            _, train_step = functions(factor)
            return train_step(state, batch)[0]

        state = ancestry.started(self._common_start(run.seed)[0], scaled(1.0), task)
        init, _ = functions(1.0)
        specs = workers.specs(init, jax.eval_shape(task.init, jax.random.key(0)))
        if isinstance(state, StatefulTrainState) and specs.at_exchange is not None:
            state = outer_model.with_current_statistics(state)
        mapped = workers.spmd(step, in_specs=(specs, workers.spec, P()))
        lowered = mapped.lower(state, shards.batch(0), np.float32(1))
        return state, program.compile_once(lowered), shards

    def _train(self, run: Run, factor: float) -> dict[str, Any]:
        _, data = self._common_start(run.seed)
        begun = time.monotonic()
        if self._last_compiled[0] != run.key:
            self._last_compiled = run.key, self._compile(run)
        state, step, shards = self._last_compiled[1]
        judge = evaluation.judge_of(run, self._task, shards.feed.batch_size)
        stacked = catalog.entry(run.algorithm.name).own_params
        field = self._outer_field(run)
        steps, losses, loss = [], [], math.nan
        for end in [*range(0, run.steps, run._in_steps(run.eval_every)), run.steps]:
            for count in range(steps[-1] if steps else 0, end):
                state = step(state, shards.batch(count), np.float32(factor))
            params, own = evaluation.judged_params(state), model_state(state)
            outer = outer_model.of_state(state, field)
            loss = evaluation.measure(
                judge,
                params,
                data.test,
                own,
                stacked=stacked,
                outer=outer and (outer.params, outer_model.statistics(state)),
                each_worker=False,
            )["eval/loss"]
            if not math.isfinite(loss):
                break
            steps.append(end)
            losses.append(round(loss, 5))
        rate, seconds = factor * peak_rate(run), round(time.monotonic() - begun, 1)
        print(
            f"{run.folder.name}, rate {rate:g}: loss {loss:.4f} in {seconds:.0f} s",
            flush=True,
        )
        device = jax.devices()[0]
        where = machine.processor() if device.platform == "cpu" else device.device_kind
        diverged = not math.isfinite(loss)
        return Trial(rate, steps, losses, diverged, seconds, where)._asdict()

    def _count_traffic(self, run: Run) -> dict[str, Any]:
        params = jax.device_get(seeded.call(self._task.init, jax.random.key(0)))
        batch = self._shards(run).batch(0)
        text = program.host_text(RunParts(run, self._task, params))
        facts = program.wire_facts(text, run.algorithm.arguments, params)
        assert facts is not None
        return facts | {
            "parameters": sum(x.size for x in jax.tree.leaves(params)),
            "tokens": batch["text"][..., 1:].size,
        }


def _rate_schedule(run: Run) -> tuple[str, Callable[[Any], Any]]:
    """Return where the rate is set ("algorithm" or "optimizer"), and its schedule."""
    own = run.algorithm.arguments.get("learning_rate")
    written = catalog.learning_rate(run)
    rate = optimizers.rate(written, run.steps, "learning_rate")
    schedule = rate if callable(rate) else lambda count: rate
    return "algorithm" if own else "optimizer", schedule


def peak_rate(run: Run) -> float:
    """Return the largest learning rate of a run, to four digits."""
    return float(f"{np.max(_rate_schedule(run)[1](np.arange(run.steps))):.4g}")


def neighbors(point: Point) -> list[Point]:
    """List the grid points that are one step from ``point``, axis by axis."""
    return [
        (*point[:axis], point[axis] + step, *point[axis + 1 :])
        for axis in range(len(point))
        for step in (1, -1)
    ]


def climb(
    loss: Callable[[Point], float],
    first: Point,
    budget: int,
    exists: Callable[[Point], bool] = lambda point: True,
) -> dict[Point, float]:
    """Search a grid along one axis after the other, from the best point so far.

    Args:
        loss: returns the loss of a point.
        first: the point at which the search starts.
        budget: largest number of points to try. The search ends sooner if all neighbors
            of the best point are worse.
        exists: whether a point is on the grid.

    Returns:
        The loss of each point that was tried.

    Example:
        >>> [*climb(lambda p: (p[0] - 1) ** 2 + (p[1] + 1) ** 2, (0, 0), 6)]
        [(0, 0), (1, 0), (2, 0), (1, 1), (1, -1), (1, -2)]
    """
    tried, axis = {first: loss(first)}, 0
    while len(tried) < budget:
        best = min(tried, key=tried.__getitem__)
        left = [p for p in neighbors(best) if p not in tried and exists(p)]
        if not left:
            break
        point = next((p for p in left if p[axis] != best[axis]), left[0])
        axis = next(i for i, x in enumerate(point) if x != best[i])
        tried[point] = loss(point)
    return tried
