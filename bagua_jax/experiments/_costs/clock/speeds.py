"""How long the workers' batches take, in nanoseconds."""

import functools

import numpy as np

from bagua_jax._internal.arguments import require, require_positive, require_within
from bagua_jax.experiments._config import ConfigError, Run, names, quote
from bagua_jax.experiments._config.durations import duration
from bagua_jax.experiments._config.strict_yaml import read_call_text
from bagua_jax.experiments._costs.counted import Costs
from bagua_jax.experiments._setup import catalog, round_length
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.tasks import Task
from bagua_jax.experiments.tasks.data import generator
from bagua_jax.virtual._waiting import SECOND

_SHORTEST, _LONGEST = 1e-6, 1e9  # mean seconds of a batch


def _lognormal(workers: int, seed: int, sigma: float) -> np.ndarray:
    """Draw factors whose median is 1."""
    require_within("lognormal", "sigma", sigma, 0)
    return generator(seed, "slowdown").lognormal(0, sigma, workers)


def _stragglers(workers: int, seed: int, count: int, factor: float) -> np.ndarray:
    """Slow down ``count`` random workers."""
    rule = f"stragglers: count must be from 0 to the {workers:,} workers"
    require(0 <= count <= workers, rule, count)
    require_positive("stragglers", "factor", factor)
    return np.where(generator(seed, "slowdown").permutation(workers) < count, factor, 1)


_SLOWDOWNS = {"lognormal": _lognormal, "stragglers": _stragglers}


def _slowdown(run: Run) -> np.ndarray:
    """Return each worker's lasting factor, [n]. A worker alone is a baseline."""
    if not run.slowdown or run.workers == 1:
        return np.ones(run.workers)
    if read_call_text(run.slowdown) is None:
        raise ConfigError(
            "slowdown: must be lognormal(1), stragglers(2, 10), or a module:function "
            f"of (workers, seed) that returns the factors; got {quote(run.slowdown)}."
        )
    name, given = names.read_call(run.slowdown, _SLOWDOWNS, "slowdown")
    function = names.find(name, _SLOWDOWNS, "slowdown", "slowdown")
    if not callable(function):
        raise ConfigError(f"slowdown: {name} must be a function of (workers, seed).")
    parameters = dict([*names.signature(function).items()][2:])
    arguments = names.bind(name, parameters, given, "slowdown")
    try:
        factors = np.asarray(function(run.workers, run.seed, **arguments), float)
    except Exception as error:
        raise names.refusal("slowdown", error) from error
    if factors.shape != (run.workers,):
        raise ConfigError(
            f"slowdown: {name} must return a factor for each of the {run.workers:,} "
            f"workers; got the shape {factors.shape}."
        )
    return factors


def gradients_per_step(run: Run, task: Task, data: Feed) -> np.ndarray:
    """Count each worker's gradients in a mean step, in units of one on a batch; [n]."""

    def count(run: Run) -> np.ndarray:
        batches, wholes, _ = Costs(RunParts(run, task)).work()
        if batches is None or wholes is None:
            raise ConfigError(
                f"step_seconds: the time of a step of {run.label} is unknown, because "
                "its data decide how many gradients it takes. State the shares of its "
                "branches, as in branches.update_if(..., shares=(0.9, 0.1))."
            )
        in_whole = data.sizes / data.batch_size if data.draw else np.ones(run.workers)
        return batches + wholes * in_whole

    of_last = count(run)
    if not run._is_by_rounds or (of_last == 1).all():
        return of_last
    two_steps = round_length.with_steps(run, catalog.entry(run.algorithm.name), 2)
    of_others = 2 * count(two_steps) - of_last
    return of_others + (of_last - of_others) / data.local_steps(slice(None))


class Speeds:
    """Draws the times of steps. A worker's k-th batch is equally long in every method.

    Args:
        run: the run.
        gradients: the result of :func:`gradients_per_step`.

    Attributes:
        factors: [n] on the time of a batch.
        means: [n] the mean time of each worker's step.
        shortest: the least time of any step.
    """

    def __init__(self, run: Run, gradients: np.ndarray):
        self._batch = duration(str(run.step_seconds), "step_seconds")
        self._accumulate = run.accumulate
        self._rng_of = functools.cache(functools.partial(generator, run.seed, "clock"))
        self.factors = _slowdown(run) * gradients
        seconds = self._batch.asynchronous * self.factors
        for worker in np.flatnonzero(~((seconds >= _SHORTEST) & (seconds <= _LONGEST))):
            raise ConfigError(
                f"{'slowdown' if run.slowdown else 'step_seconds'}: a batch must take "
                f"from {_SHORTEST:g} to {_LONGEST:g} s; got {seconds[worker]:g} s for "
                f"worker {worker}."
            )
        self.means = SECOND * run.accumulate * seconds
        least = run.accumulate * self._batch.shift
        self.shortest = round(SECOND * self.factors.min() * least)

    def of_job(self, worker: int, steps: int) -> int:
        """Draw the time of a worker's next steps together."""
        return max(1, round(self._draw(worker, steps).sum()))

    def of_all(self, steps: int) -> np.ndarray:
        """Draw the next steps of all workers, [steps, n]."""
        workers = range(len(self.factors))
        return np.stack([self._draw(x, steps) for x in workers], 1).round()

    def _draw(self, worker: int, steps: int) -> np.ndarray:
        extra = self._rng_of(worker).standard_exponential((steps, self._accumulate))
        least = self._accumulate * self._batch.shift
        return (
            SECOND * self.factors[worker] * (least + self._batch.scale * extra.sum(1))
        )
