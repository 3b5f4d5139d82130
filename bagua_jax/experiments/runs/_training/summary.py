"""The final numbers of a run."""

import functools
import itertools
from collections.abc import Mapping
from typing import Any

import jax

from bagua_jax import processes
from bagua_jax.experiments._data.feed import Feed
from bagua_jax.experiments.config import Run, _building, _server
from bagua_jax.experiments.runs import _series
from bagua_jax.experiments.runs._accounting import clock as accounts
from bagua_jax.experiments.runs._accounting import executed, recorded
from bagua_jax.experiments.runs._accounting import server as costs
from bagua_jax.experiments.runs._accounting.counting import host_text, wire_facts
from bagua_jax.experiments.runs._accounting.links import link_facts, work_facts
from bagua_jax.experiments.runs._federated import Population
from bagua_jax.experiments.runs._files.folders import (
    METRICS,
    TIMING,
)
from bagua_jax.experiments.runs._files.integrity import Journal, Mark
from bagua_jax.experiments.runs._processes import machine
from bagua_jax.experiments.runs._training import ancestry
from bagua_jax.experiments.runs._training.needs import model_shapes
from bagua_jax.experiments.runs._training.program import Program
from bagua_jax.experiments.runs._training.reports import OF_METHOD
from bagua_jax.experiments.runs._training.sharing import Grid
from bagua_jax.experiments.tasks import Task

SKIP_METRIC = "train/skipped_by"
"""Metric of a skipped step: number of workers whose loss or gradient was not finite. It
is 0 if only the update was not finite."""


def summarize(
    run: Run,
    before: ancestry.Before,
    task: Task,
    program: Program,
    data: Feed,
    population: Population | None,
    journals: Mapping[str, Journal],
    grid: Grid,
    *,
    diverged: bool,
) -> tuple[dict[str, Any], dict[str, Mark]]:
    """Collect the final numbers of a run, or the last finite ones if it diverged.

    All processes except the first return empty dicts.
    """
    if not processes.is_first():
        return {}, {}
    lines, timing = (journals[name].reread() for name in (METRICS, TIMING))
    losses = [line["train/loss"] for line in lines[1:] if "train/loss" in line][-10:]
    seconds = sum(t["seconds"] for t in timing)
    evaluated = _series.evaluations(lines)
    of_step = ("step", "train/loss", SKIP_METRIC)
    final = {k: v for k, v in evaluated[-1].items() if k not in of_step}
    for name in _series.names(lines):
        if name.startswith(OF_METHOD):
            final[name] = next(x[name] for x in reversed(lines) if name in x)
    params = model_shapes(run, task)
    text = program.text
    is_uncounted = run.where == "simulate" or population  # it began without waiting
    if is_uncounted and program.own is None:
        text = grid.once("text", lambda: host_text(before.whole(run), task, params))
    sent = wire_facts(text, run.algorithm.arguments, params)
    if sent:  # a resumed run has only the rest of the warm-up
        sent["warmup_steps"] = max(0, sent["warmup_steps"] - before.steps)
    cohort, steps = _server.of_cohort(before.whole(run)), lines[-1]["step"]
    counts = _counts(before.steps, run.steps, lines)
    of_method = recorded.links_in(lines)
    stated = link_facts(cohort, task, params, of_method) | {"wire": sent}
    links = executed.with_timetable(stated, text, cohort, task, params, counts)
    sent = links.pop("wire")
    if population:
        count = functools.partial(costs.links, population.roles, task, links)
        links = grid.once(("links", repr(links)), count)
        sent = sent and costs.of_population(run, sent)
        moved = costs.state_bytes(population.roles)
        links = recorded.applied(links, of_method, run, population.roles.period, moved)
    else:
        links = recorded.applied(links, of_method, run)
    batches, wholes, rounds = work_facts(cohort, task, params, counts[:steps])
    epochs = None
    if run._is_by_rounds and (batches, wholes) != (1, 0):
        epochs = costs.epochs(cohort, task, data, steps)
    elif batches is not None and wholes is not None:
        epochs = (
            batches * data.epochs(steps) + wholes * steps * run.taking / run.workers
        )
    _, formulas = _building.evaluate(run)
    summary = {
        "label": run.label,
        "algorithm": run.algorithm.name,
        "steps": steps,
        "epochs": epochs,
        "rounds": rounds and round(rounds * steps, 6),
        **({"formulas": formulas} if formulas else {}),
        "diverged": diverged,
        "train/loss_last_10": sum(losses) / len(losses) if losses else None,
        **final,
        "consensus/distance_sq": final.get("consensus/distance_sq", 0.0),
        "wire": sent,
        **links,
        "time/steps_per_s": sum(t["steps"] for t in timing) / seconds,
        "processor": machine.processor(),
        "devices": jax.devices()[0].device_kind,
    }
    summary = accounts.added(run, summary)
    return summary, {name: journal.mark for name, journal in journals.items()}


def _counts(first: int, steps: int, lines: list[dict[str, Any]]) -> list[int]:
    """Return the algorithm's counter before each step; a skipped step leaves it."""
    skipped = {line["step"] for line in lines if SKIP_METRIC in line}
    advances = (step not in skipped for step in range(1, steps))
    return [*itertools.accumulate(advances, initial=first)]
