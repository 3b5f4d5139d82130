"""The old models from which late clients have started.

A late client is run as if it had started from the newest model, but its loss and its
optimizer see ``params + lag``, where lag = its true start - the newest model. So it
makes its true move, and an unchanged algorithm adds that move to the newest model.
Personal leaves are never late, so they have no old models and no lag.
"""

import jax
import jax.numpy as jnp

from bagua_jax._internal.local_steps import ClientFacts
from bagua_jax.experiments._config import Run, participation
from bagua_jax.experiments._step.federated.parts import Tree


def slots(run: Run) -> int:
    """Return the most models that jobs can need at a time, whatever the seed."""
    if not (run._buffer and run._has_late_clients):
        return 0
    running = participation.read(run.participation, run.workers).taking
    return min(running, (run._buffer.max_staleness or running) + 1)


def empty(run: Run, params: Tree) -> Tree:
    """Make room for the models, [slots, ...]; ``None`` if no client can be late."""
    if not (count := slots(run)):
        return None
    return jax.tree.map(lambda x: jnp.zeros((count, *x.shape), x.dtype), params)


def with_newest(kept: Tree, newest: Tree, slot: jax.Array) -> Tree:
    """Keep the newest model, unless its slot is -1. A repeat changes nothing."""

    def put(rows: jax.Array, x: jax.Array) -> jax.Array:
        return rows.at[jnp.where(slot < 0, len(rows), slot)].set(x, mode="drop")

    return jax.tree.map(put, kept, _like(kept, newest))


def with_lag(kept: Tree, newest: Tree, facts: ClientFacts) -> ClientFacts:
    """Tell a client its lag, or a cohort theirs."""
    if (job := facts.job) is None or kept is None:
        return facts
    starts = jax.tree.map(lambda rows: rows[job.source], kept)
    newest = _like(kept, newest)
    lag = jax.tree.map(lambda y, x: y - jnp.broadcast_to(x, y.shape), starts, newest)
    return facts._replace(job=job._replace(lag=lag))


def _like(kept: Tree, model: Tree) -> Tree:
    """Drop the leaves of a model that have no old versions."""
    return jax.tree.map(lambda x, rows: None if rows is None else x, model, kept)
