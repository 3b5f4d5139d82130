"""Check runs against their task and data, before any loop trains them."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from optax.contrib import ScheduleFreeState

from bagua_jax._internal import warning
from bagua_jax.experiments import tasks
from bagua_jax.experiments._data.feed import Feed, feed
from bagua_jax.experiments.config import Run, _sharding, catalog, names
from bagua_jax.experiments.config.messages import (
    ConfigError,
)
from bagua_jax.experiments.runs._federated import roles, store, trials
from bagua_jax.experiments.runs._training import batched, float64, gradients
from bagua_jax.experiments.runs._training.step import takes_local_steps
from bagua_jax.experiments.tasks import Data, Shards, Task
from bagua_jax.experiments.tasks._owners import owners_of


def try_out(
    runs: Sequence[Run], task: Task, data: Data, say: Callable[[str], None]
) -> list[str]:
    """Check the partition, the task and the clients of runs that share their data.

    Args:
        runs: the runs.
        task: their task.
        data: its data.
        say: prints how the runs treat their clients.

    Returns:
        The names of the task's metrics.

    Raises:
        ConfigError: if the data cannot be split so, an algorithm does not fit
            ``local_epochs``, or the clients' state does not fit into memory.
        RunError: if a function of the task fails.
    """
    own = feed(runs[0], data)
    first = own.indices(0, [0])
    shards = Shards(data.train, first, own.batch_size, lambda epoch: first)
    metrics = tasks.try_out(task, shards, data.test)
    if own.draw is None and not own.is_equal:
        gradients.require_paddable(task)
    for run in runs:
        if run._has_server:
            # A resumed run's schedule also spans its ancestor's steps.
            whole = dataclasses.replace(run, steps=2**30) if run.resume_from else run
            store.require_room(roles.find(whole, task)._replace(run=run))
        if run.local_epochs:
            trials.require_fit(run)
            if unfit := _unfit_optimizer(run, task) or trials.unequal_models(run):
                raise ConfigError(unfit)
        if task.weight and takes_local_steps(run):
            say(
                f"{run.label}: the task's weight counts within each worker's batch, "
                "and not in the mean of the models."
            )
    if not own.is_equal or runs[0].local_epochs:
        say(_describe(own))
    if owners_of(data) is not None and _sharding.read(runs[0].sharding)[0] not in (
        "natural",
        "own",
    ):
        say("The task's own clients are not used; sharding: natural uses them.")
    return metrics


def try_out_settings(
    runs: Sequence[Run], task: Task, say: Callable[[str], None], *, strict: bool = False
) -> None:
    """Call :func:`try_out` for the first run, and for each setting with clients.

    Raises:
        ConfigError: if no setting is possible, or with ``strict`` if one is not.
            Otherwise an impossible setting fails when its runs begin.
    """
    say, settings = functools.cache(say), {}
    for run in [*runs[:1], *filter(_has_clients, runs)]:
        settings.setdefault(batched.kind(run), run)
    refusals = []
    for run in settings.values():
        with float64.if_asked(run):
            data = tasks.data_of(task, run.seed, run.workers)
            if not _has_clients(run) and run.samples != "full":
                # A batch that is too large fails only its own run of a sweep.
                size = min(int(run.batch_size), len(data.labels))
                alone = {"workers": 1, "per_node": 1, "placement": "", "accumulate": 1}
                run = dataclasses.replace(run, batch_size=size, sharding="iid", **alone)
            try:
                try_out([run], task, data, say)
            except ConfigError as error:
                refusals.append(error)
    if refusals and (strict or len(refusals) == len({*map(batched.kind, runs)})):
        raise refusals[0]


def without_training(runs: Sequence[Run], say: Callable[[str], None]) -> None:
    """Do the work of `--check`. A custom task is loaded only to check its clients."""
    name, chosen = runs[0].task, [*filter(_has_clients, runs)]
    if names.is_own(name) and not chosen:
        return
    try:
        task = tasks.load(name)
    except ConfigError as error:
        if not names.is_own(name):
            raise
        # This may be the login node of a cluster, without the data.
        warning.warn(f"the clients are not checked: {error}")
    else:
        try_out_settings(chosen, task, say, strict=True)


def _has_clients(run: Run) -> bool:
    return run._has_server or _sharding.read(run.sharding)[0] not in _sharding.EQUAL


def _describe(data: Feed) -> str:
    def span(numbers):
        return " to ".join(f"{x:,}" for x in sorted({numbers.min(), numbers.max()}))

    run = data.run
    text = f"{run.workers:,} clients with {span(data.sizes)} samples"
    if not run.local_epochs:
        return (
            f"{text}: each cycles through its own, and all have equal weight. So the "
            "run minimizes the mean of the clients' losses, not that of all samples."
        )
    return (
        f"{text} take {span(data.local_steps(slice(None)))} steps in a round "
        f"(weighting: {run.weighting or 'size'}, "
        f"client_optimizer: {run.client_optimizer or 'reset'})."
    )


def doubts(run: Run, task: Task, data: Feed) -> list[str]:
    """Return a warning for each way in which a run is not what its config suggests."""
    found, count = [], len(jax.tree.leaves(data.train)[0])
    is_full = run.samples == "full"
    if unused := is_full and count - len(np.unique(np.concatenate(data.members))):
        found.append(
            f"batch_size: full leaves out {unused:,} of the {count:,} samples, which "
            f"sharding: {run.sharding} gives to none of the {run.workers:,} workers. "
            "Use a number of workers that divides them, or a split that has every row "
            "of data.train."
        )
    if run.is_sampled and not run.local_epochs:  # released versions accepted these
        found += filter(None, (_unfit_optimizer(run, task), trials.unequal_models(run)))
    return found


def _unfit_optimizer(run: Run, task: Task) -> str:
    """Say why an optimizer is not defined on a server's clients, if so."""
    if catalog.entry(run.algorithm.name).placement != "weight":
        return ""
    optimizer = catalog.optimizer(dataclasses.replace(run, steps=2**30), task.stacks())
    state = jax.eval_shape(
        lambda key: optimizer.init(task.init(key)), jax.random.key(0)
    )

    def has(test: Callable[[Any], bool]) -> bool:
        return any(map(test, jax.tree.leaves(state, is_leaf=test)))

    where = f"optimizer: {run.optimizer.name}"
    if has(lambda x: isinstance(x, ScheduleFreeState)):
        return (
            f"{where} keeps a second model on each client, which the server neither "
            "averages nor tests. Use sgd or adam."
        )
    rate = catalog._evaluate(run)[0].optimizer.learning_rate
    if isinstance(rate, str | dict) and not has(roles.is_schedule):
        return (
            f"{where} has no separate counter for its schedule, which would follow a "
            "client's own steps. Use a constant rate, or sgd or adam."
        )
    return ""
