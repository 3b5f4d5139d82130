"""Repeat an asynchronous run from its log."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from bagua_jax import Workers, asynchrony
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.data.feed import feed
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments._store.folders import as_begun
from bagua_jax.experiments._train.asynchronous.records import (
    journal_names,
    model_records,
    read_all_worker_files,
    read_events,
)
from bagua_jax.experiments._train.asynchronous.setting import Setting, pair_compressor
from bagua_jax.experiments._train.asynchronous.worker import Trainer
from bagua_jax.experiments.tasks import Task
from bagua_jax.experiments.tasks.data import Data


def why_not_replayed(run: Run, folder: Path) -> str:
    """Return why a run cannot be replayed, or an empty string if it can."""
    for worker in range(run.workers):
        lines = integrity.read(folder / journal_names(worker)[0], run.key).records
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
    events = dict(enumerate(read_events(run, folder)))
    shards = feed(run, data)
    task = as_begun(task, folder)
    trainers = [Trainer(run, task, shards, worker) for worker in range(n)]
    replicas = {w: asynchrony.Replica(trainers[w].params) for w in range(n)}
    params = trainers[0].params
    if setting.exchange == "rounds":
        mix = _make_replay_mixer(run, params)
    else:
        arithmetic = asynchrony.PairArithmetic(
            params, pair_compressor(setting), run.seed
        )
        mix = arithmetic.replayed()
    size = ravel_pytree((params, trainers[0].model_state))[0].size
    found = read_all_worker_files(run, folder, size)
    ends = {worker: model_records(own)[-1] for worker, own in enumerate(found)}
    steps = {worker: end.steps for worker, end in ends.items()}
    asynchrony.replay(events, replicas, lambda w, x: trainers[w](x)[0], mix, steps)
    models = [
        (trainers[w].judged(replicas[w].params), trainers[w].model_state)
        for w in range(n)
    ]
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
