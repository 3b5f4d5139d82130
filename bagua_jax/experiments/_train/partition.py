"""Keep each client's state with its samples when a run continues another one.

``partition.json`` has the seed of a run's partition, and digests of what it was.
"""

from typing import NamedTuple

import jax
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers
from bagua_jax._internal.jaxprs import digests
from bagua_jax.experiments._config import ConfigError, Run
from bagua_jax.experiments._setup import building, personal, server
from bagua_jax.experiments._setup.data import split_seed
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step import federated
from bagua_jax.experiments._step.own_models import Holders
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.step import functions
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments.tasks import Data, Task

_ALIKE = "iid", "balanced"  # shardings that give all workers the same kind of samples


class Shares(NamedTuple):
    """Digests of a partition; both are empty if its workers are interchangeable.

    Attributes:
        samples: of each worker's indices.
        clients: of the names of its clients, if it consists of the task's clients.
    """

    samples: str = ""
    clients: str = ""


def of(feed: Feed, data: Data) -> Shares:
    """Digest the partition of a run."""
    run = feed.run
    assert isinstance(run, Run)
    is_alike = run.sharding in _ALIKE and not personal.has_own_models(run)
    if is_alike or run.workers == 1:
        return Shares()
    # The first samples tell a range, which may have millions.
    members = [x[:2] if isinstance(x, range) else x for x in feed.members]
    arrays = np.concatenate(members), feed.sizes
    samples = digests.of_values([digests.of_array(x.astype("<i8")) for x in arrays])
    holders = Holders.of(feed, data)
    if not holders.has_clients:
        return Shares(samples)
    trained = [(name, at) for name, at in holders.by_name().items() if at >= 0]
    return Shares(samples, digests.of_values(trained))


def record(run: Run, shares: Shares) -> None:
    """Store a run's partition, unless its config says all about it."""
    if run.resume_from or any(shares):
        value = {"seed": split_seed.of_partition(run), **shares._asdict()}
        integrity.write_document(run.folder / split_seed.PARTITION, value, run.key)


def require_same(ancestor: Run, run: Run, task: Task, shares: Shares) -> None:
    """Refuse a ``resume_from`` that would give a worker's state to other samples.

    For another number of workers, the algorithm converts its state.
    """
    if ancestor.workers != run.workers or run.workers == 1:
        return
    stored = integrity.glance(ancestor.folder / split_seed.PARTITION)
    then = Shares(stored.get("samples", ""), stored.get("clients", ""))
    if ancestor.sharding != run.sharding:
        is_same = {ancestor.sharding, run.sharding} <= {*_ALIKE}
        cure = f"Write sharding: {ancestor.sharding}."
    else:
        is_same = not then.samples  # it is not known
        cure = "Restore its data, and the order of its clients; give a split a seed."
    if is_same or any(
        old and old == new for old, new in zip(then, shares, strict=True)
    ):
        return
    has_own_models = personal.has_own_models(run)
    if has_own_models or _has_state_of_workers(run, task):
        if not has_own_models:
            cure += " To take only the parameters, use --start-from."
        what = "model" if has_own_models else f"state of {run.algorithm.name}"
        raise ConfigError(
            f"resume_from: each worker continues with its own {what}, but would get "
            f"other samples than in {ancestor.folder}. {cure}"
        )


def _has_state_of_workers(run: Run, task: Task) -> bool:
    """Return whether the state of a run's algorithm differs between its workers."""
    run = building.endless(run)
    workers = Workers.simulate(server.of_cohort(run).shape)
    init, _ = functions(RunParts(run, task), workers.axis_name)
    specs = workers.specs(init, jax.eval_shape(task.init, jax.random.key(0)))
    _, of_algorithm = federated.split(run, task, specs)
    return any(spec != P() for spec in jax.tree.leaves(of_algorithm))
