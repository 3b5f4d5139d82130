"""Tune the methods of a config with equal budgets, and train each with all seeds."""

import dataclasses
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.experiments._config import ConfigError, ExperimentConfig, Run
from bagua_jax.experiments._setup import catalog, sweep
from bagua_jax.experiments.runs.finished import Finished, flat
from experiments.trials import Trial, Trials, climb, neighbors

__all__ = ["ALONE", "BUDGET", "Row", "measure"]

BUDGET = 5
"""Largest number of full-length trials with which a method is tuned."""

_MIN_ROUNDS = 100
_MIN_SPARSE_ROUNDS = 2 * 64  # SparseLoCo sends one element in 64 per round

ALONE = "alone"
"""Label of the run in which one worker continues training without the others."""


class Row(NamedTuple):
    """A tuned method.

    Attributes:
        run: the run with the best setting.
        second: name and best value of the hyperparameter that is tuned in addition to
            the learning rate.
        tried: number of trials of the search.
        settled: whether the next lower and higher values of both hyperparameters were
            tried around the best setting.
        seeds: the trial of the best setting for each seed.
        wire: the traffic of the best setting, from :meth:`.Trials.wire`.
    """

    run: Run
    second: tuple[str, Any]
    tried: int
    settled: bool
    seeds: list[Trial]
    wire: dict[str, Any]

    @property
    def losses(self) -> np.ndarray:
        """The final test loss of each seed."""
        return np.array([trial.loss for trial in self.seeds])

    @property
    def sent(self) -> float:
        """Bytes that a worker sends per step."""
        return self.wire["bytes_per_worker"]

    @property
    def rounds(self) -> int | None:
        """The number of outer rounds; ``None`` without local steps."""
        given = self.run.algorithm.arguments
        period = max(given.get("periods") or [given.get("local_steps", 1)])
        steps = max(0, self.run.steps - given.get("warmup_steps", 0))
        return steps // period if period > 1 else None

    @property
    def unranked(self) -> str:
        """Why the method must not be ranked; empty if it may be."""
        is_sparse = self.run.algorithm.name == "sparse_loco"
        needed = _MIN_SPARSE_ROUNDS if is_sparse else _MIN_ROUNDS
        if self.rounds is not None and self.rounds < needed:
            return f"it had {self.rounds} outer rounds, and needs {needed}"
        return "it diverged" if any(trial.diverged for trial in self.seeds) else ""

    def finished(self) -> list[Finished]:
        """Return the curve of each seed as a finished run."""
        run, summary = self.run, {"label": self.run.label, "wire": self.wire}
        curves = (
            [
                {"step": s, "eval/loss": x}
                for s, x in zip(t.steps, t.losses, strict=True)
            ]
            for t in self.seeds
        )
        settings = flat(run.identity)
        return [Finished(run.folder, settings, summary, c, [], run) for c in curves]


def measure(trials: Trials, budget: int = BUDGET) -> dict[str, Row]:
    """Tune each algorithm of a config, and the first one also on a single worker.

    The search varies the learning rate by factors of 2, and one other hyperparameter.
    The config's ``sweep`` lists the values of that hyperparameter, and the seeds. It is
    an argument of the algorithm if the sweep lists one, and otherwise an argument of
    the shared optimizer.

    Returns:
        Rows by label. The first one is the baseline.

    Raises:
        ConfigError: if an algorithm has no second hyperparameter.
        OutOfTime: if trials are left at the time limit.
    """
    config = trials.config
    each = [dataclasses.replace(config, algorithms=(a,)) for a in config.algorithms]
    alone = dataclasses.replace(config.algorithms[0], label=ALONE)
    each.insert(1, dataclasses.replace(config, algorithms=(alone,), workers=1))
    grids = [_second_axis(own) for own in each]  # fail before anything is trained
    return {
        own.algorithms[0].label: _tune(trials, own, budget, *grid)
        for own, grid in zip(each, grids, strict=True)
    }


def _second_axis(config: ExperimentConfig) -> tuple[str, list[Any], int]:
    """Return the second hyperparameter's path, values, and index of the start value."""
    run = catalog.written_out(config.algorithms[0], config)
    prefix, settings = f"algorithms.{run.label}.", flat(run.identity)
    for path in (
        p for x in (prefix, "optimizer.") for p in config.sweep if p.startswith(x)
    ):
        values = list(sweep.values(config.sweep[path], path))
        name = path.removeprefix(prefix)
        value = settings.get(name, settings.get(f"algorithm.{name}"))
        if value in values:
            return path, values, values.index(value)
        break
    raise ConfigError(
        f"sweep: must list values of a second hyperparameter of {run.label}, including "
        f"the one that the config sets, as in `{prefix}NAME: [0.8, 0.9, 0.95]`."
    )


def _tune(
    trials: Trials,
    config: ExperimentConfig,
    budget: int,
    path: str,
    values: list[Any],
    first: int,
) -> Row:
    seeds = sweep.values(config.sweep.get("seed", config.seed), "seed")

    def setting_at(point, seed=seeds[0]):
        own = sweep.expand(config, {path: values[point[1]], "seed": seed})
        return own, 2.0 ** point[0]

    tried = climb(
        lambda point: trials.trial(*setting_at(point)).loss,
        (0, first),
        budget,
        lambda point: 0 <= point[1] < len(values),
    )
    best = min(tried, key=tried.__getitem__)
    chosen, _ = setting_at(best)
    return Row(
        catalog.written_out(chosen.algorithms[0], chosen),
        (path.rpartition(".")[2], values[best[1]]),
        len(tried),
        all(point in tried for point in neighbors(best)),
        [trials.trial(*setting_at(best, seed)) for seed in seeds],
        trials.wire(chosen),
    )
