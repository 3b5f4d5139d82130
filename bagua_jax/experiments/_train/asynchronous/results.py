"""Evaluate an asynchronous run from the files of its workers."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from bagua_jax import asynchrony
from bagua_jax._internal.jaxprs import seeded
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup.data import objective
from bagua_jax.experiments._setup.data.feed import feed
from bagua_jax.experiments._step import evaluation, statistics
from bagua_jax.experiments._store import client_results, integrity
from bagua_jax.experiments._train.asynchronous.records import (
    ModelRecord,
    journal_names,
    model_records,
    read_all_worker_files,
    read_events,
)
from bagua_jax.experiments.tasks import Task
from bagua_jax.experiments.tasks._owners import clients_of
from bagua_jax.experiments.tasks._scores import ByClient
from bagua_jax.experiments.tasks.data import Data


def averaged(
    run: Run, task: Task, data: Data, folder: Path
) -> Iterator[dict[str, float]]:
    """Evaluate the average of the workers' models over time.

    The average is evaluated at each record of the worker with the most records, and at
    the end. It uses the last model that each worker recorded up to the time of that
    record, or the initial model if the worker had no record yet. The last results by
    client are stored.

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
    initial = seeded.call(task.params_and_state, jax.random.key(run.seed))
    vector, unravel = ravel_pytree(initial)
    batches = feed(run, data)
    judge = evaluation.judge_of(run, task, batches.batch_size)
    test = objective.test_data(task, batches, data)
    by_client = ByClient(clients_of(data))
    n = run.workers
    found = read_all_worker_files(run, folder, vector.size)
    begun = min(line["seconds"] for own in found for line in own.steps.records[:1])
    first = ModelRecord(0, begun, None, np.asarray(vector, np.float32))
    workers = [[first, *model_records(own)] for own in found]
    times = [record.seconds for record in max(workers, key=len)]
    end = max(own[-1].seconds for own in workers)
    for now in times + [end] * (times[-1] < end):
        newest = [[r for r in own if r.seconds <= now][-1] for own in workers]
        models = (unravel(jnp.asarray(record.model, vector.dtype)) for record in newest)
        params, state = jax.tree.map(lambda *x: np.stack(x), *models)
        losses = [record.loss for record in newest if record.loss is not None]
        yield {
            "step": round(sum(record.steps for record in newest) / n),
            "seconds": now - begun,
            "steps/max": max(record.steps for record in newest),
            **({"train/loss": sum(losses) / len(losses)} if losses else {}),
            **evaluation.measure(
                judge,
                params,
                test,
                state,
                stacked=True,
                each_worker=False,
                by_client=by_client,
                is_robust=statistics.takes_median(run, task),
            ),
        }
    client_results.record(run.stored_in(folder, run.key), by_client)


def last_models(run: Run, task: Task, folder: Path) -> tuple[Any, Any]:
    """Return the parameters and model states that :func:`averaged` evaluates last."""
    initial = seeded.call(task.params_and_state, jax.random.key(run.seed))
    vector, unravel = ravel_pytree(initial)
    models = [
        unravel(jnp.asarray([vector, *worker.models][-1], vector.dtype))
        for worker in read_all_worker_files(run, folder, vector.size)
    ]
    return jax.tree.map(lambda *x: np.stack(x), *models)


def staleness(run: Run, folder: Path) -> list[dict[int, int]]:
    """Count each worker's exchanges by their staleness, in steps.

    Raises:
        RunError: if the record of an exchange is damaged.
    """
    return [asynchrony.staleness(own) for own in read_events(run, folder)]


def waited(run: Run, folder: Path) -> list[float]:
    """Return the seconds that each worker waited because of the staleness bound."""
    found = []
    for worker in range(run.workers):
        lines = integrity.read(folder / journal_names(worker)[0], run.key).records
        found.append(sum(line.get("waited_s", 0.0) for line in lines))
    return found
