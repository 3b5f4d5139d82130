"""The final numbers of a run."""

from collections.abc import Mapping
from typing import Any

import jax

from bagua_jax import processes
from bagua_jax.experiments._data import cohorts
from bagua_jax.experiments._data.feed import Feed
from bagua_jax.experiments.config import Run, catalog
from bagua_jax.experiments.runs._federated import roles
from bagua_jax.experiments.runs._files.folders import (
    METRICS,
    TIMING,
)
from bagua_jax.experiments.runs._files.integrity import Journal, Mark
from bagua_jax.experiments.runs._processes import machine
from bagua_jax.experiments.runs._training import ancestry, float64
from bagua_jax.experiments.runs._training.counting import host_text, wire_facts
from bagua_jax.experiments.runs._training.links import link_facts, work_facts
from bagua_jax.experiments.runs._training.program import Program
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
    journals: Mapping[str, Journal],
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
    evaluated = [line for line in lines if any(k.startswith("eval/") for k in line)]
    of_step = ("step", "train/loss", SKIP_METRIC)
    final = {k: v for k, v in evaluated[-1].items() if k not in of_step}
    params, state = jax.eval_shape(
        lambda key: float64.cast(run, task.params_and_state(key)), jax.random.key(0)
    )
    text = program.text
    if run.where == "simulate" and program.own is None:  # it began without waiting
        text = host_text(before.whole(run), task, params)
    sent = wire_facts(text, run.algorithm.arguments, params)
    if sent:  # a resumed run has only the rest of the warm-up
        sent["warmup_steps"] = max(0, sent["warmup_steps"] - before.steps)
    cohort, steps = roles.of_cohort(before.whole(run)), lines[-1]["step"]
    links = link_facts(cohort, task, params)
    links = _with_server(run, links, params, state) if run._has_server else links
    counts = range(before.steps, before.steps + steps)
    batches, wholes, rounds = work_facts(cohort, task, params, counts)
    epochs = None
    if batches is not None and wholes is not None:
        epochs = (
            batches * data.epochs(steps) + wholes * steps * run.taking / run.workers
        )
    _, formulas = catalog._evaluate(run)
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
        "wire": sent and _of_population(run, sent),
        **_of_population(run, links),
        "time/steps_per_s": sum(t["steps"] for t in timing) / seconds,
        "processor": machine.processor(),
        "devices": jax.devices()[0].device_kind,
    }
    return summary, {name: journal.mark for name, journal in journals.items()}


def _of_population(run: Run, facts: dict[str, Any]) -> dict[str, Any]:
    """Turn the traffic of a client that takes part into the mean over all clients."""
    return facts | {
        name: x * run.taking / run.workers
        for name, x in facts.items()
        if name.endswith("_per_worker") and x and run.is_sampled
    }


def _with_server(
    run: Run, links: dict[str, Any], params: Any, state: Any
) -> dict[str, Any]:
    """Add the model's state to both links, and what a client missed to the downlink."""
    links, steps = dict(links), catalog._period(run)
    for phase in "", "warmup_":
        up, down = (f"{phase}{x}link_bytes_per_worker" for x in ("up", "down"))
        if links[down] is not None:
            model = roles.size_of(params) / steps
            links[down] = cohorts.catching_up(run, links[down], model)
        for name in up, down:
            if links[name] is not None:
                links[name] += roles.size_of(state) / steps
    return links
