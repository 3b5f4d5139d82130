"""The final numbers of a run."""

import itertools
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from bagua_jax import processes
from bagua_jax._internal.system import machine
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._costs.counted import Costs, stepwise
from bagua_jax.experiments._reuse import ancestry
from bagua_jax.experiments._setup import building, catalog
from bagua_jax.experiments._step import statistics
from bagua_jax.experiments._step.federated import Population
from bagua_jax.experiments._step.own_models import Holders
from bagua_jax.experiments._step.program import Program
from bagua_jax.experiments._step.reports import OF_METHOD
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments._step.stepping import Source
from bagua_jax.experiments._store import series
from bagua_jax.experiments._store.folders import (
    IS_OPTIMIZER,
    MEDIAN_STATE,
    METRICS,
    OUTER_MODEL,
    OWN_MODELS,
    TIMING,
    UNEQUAL_CLASSES,
)
from bagua_jax.experiments._store.integrity import Journal, Mark
from bagua_jax.experiments.tasks import _scores

SKIP_METRIC = "train/skipped_by"
"""Metric of a skipped step: number of workers whose loss or gradient was not finite. It
is 0 if only the update was not finite."""


def summarize(
    run: Run,
    before: ancestry.Before,
    parts: RunParts,
    program: Program,
    source: Source,
    population: Population | None,
    journals: Mapping[str, Journal],
    grid: Grid,
    holders: Holders | None,
    *,
    diverged: bool,
    outer_path: str,
) -> tuple[dict[str, Any], dict[str, Mark]]:
    """Collect the final numbers of a run, or the last finite ones if it diverged.

    ``outer_path`` says where its state has the outer model that was scored, if any.
    All processes except the first return empty dicts.
    """
    if not processes.is_first():
        return {}, {}
    lines, timing = (journals[name].reread() for name in (METRICS, TIMING))
    losses = [line["train/loss"] for line in lines[1:] if "train/loss" in line][-10:]
    seconds = sum(t["seconds"] for t in timing)
    evaluated = series.evaluations(lines)
    of_step = ("step", "train/loss", SKIP_METRIC)
    final = {k: v for k, v in evaluated[-1].items() if k not in of_step}
    for name in series.names(lines):
        if name.startswith(OF_METHOD):
            final[name] = next(x[name] for x in reversed(lines) if name in x)
    task = parts.task
    costs = Costs(parts)
    text = program.text  # simulations and servers begin without waiting for it
    counts = _counts(before.steps, run.steps, lines)
    roles = population.roles if population else None
    lengths, traffic = costs.of_summary(source, lines, counts, text, roles, grid)
    if outer_path or population:
        traffic = stepwise(traffic)
    _, formulas = building.evaluate(run)
    summary = {
        "label": run.label,
        "algorithm": run.algorithm.name,
        **lengths,
        "parameters": sum(x.size for x in jax.tree.leaves(parts.shapes)),
        **({"formulas": formulas} if formulas else {}),
        **({"better": task.better} if task.better else {}),
        **({IS_OPTIMIZER: True} if _is_own_optimizer(run) else {}),
        **of_classes(final, source.feed.train),
        **({OUTER_MODEL: outer_path} if outer_path else {}),
        **({MEDIAN_STATE: True} if statistics.takes_median(run, task) else {}),
        **_of_own_models(holders, population),
        "diverged": diverged,
        "train/loss_last_10": sum(losses) / len(losses) if losses else None,
        **final,
        "consensus/distance_sq": final.get("consensus/distance_sq", 0.0),
        **traffic,
        "time/steps_per_s": sum(t["steps"] for t in timing) / seconds,
        "processor": machine.processor(),
        "devices": jax.devices()[0].device_kind,
    }
    return summary, {name: journal.mark for name, journal in journals.items()}


def of_classes(final: Mapping[str, Any], train: Any) -> dict[str, bool]:
    """Mark a run whose accuracy flatters, if it has recorded a balanced one."""
    labels = train.get("y") if isinstance(train, dict) else None
    if "eval/balanced_accuracy" not in final or not isinstance(labels, np.ndarray):
        return {}
    return {UNEQUAL_CLASSES: True} if _scores.are_unequal(labels) else {}


def _of_own_models(
    holders: Holders | None, population: Population | None
) -> dict[str, Any]:
    """Say how the clients' own models were scored, and which of them are untrained."""
    if holders is None:
        return {}
    store = population and population.store
    return {OWN_MODELS: holders.summary(store.clients if store else holders.workers)}


def _is_own_optimizer(run: Run) -> bool:
    """Return whether a custom algorithm is an optimizer; readers cannot import it."""
    algorithm = run.algorithm
    return names.is_own(algorithm.name) and not catalog.uses_optimizer(algorithm)


def _counts(first: int, steps: int, lines: list[dict[str, Any]]) -> list[int]:
    """Return the algorithm's counter before each step; a skipped step leaves it."""
    skipped = {line["step"] for line in lines if SKIP_METRIC in line}
    advances = (step not in skipped for step in range(1, steps))
    return [*itertools.accumulate(advances, initial=first)]
