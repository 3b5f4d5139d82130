"""Convert a checkpoint in which every leaf has a row for each client, or none.

Version 0.6 wrote sampled runs so. In format 4, ``participation: 1.0`` had no server.
"""

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.experiments.config import Run
from bagua_jax.experiments.runs._federated.agreement import average
from bagua_jax.experiments.runs._federated.parts import (
    is_key,
)
from bagua_jax.experiments.runs._federated.roles import (
    Leaf,
    Role,
    Roles,
)
from bagua_jax.experiments.runs._federated.store import Store
from bagua_jax.experiments.runs._files.migrations import Arrays, Writer
from bagua_jax.experiments.runs._training import stepping


def is_written_by(writer: Writer, run: Run) -> bool:
    """Return whether a run's checkpoint has that layout."""
    return writer.is_before_0_7 or (writer.format <= 4 and not run._needs_server)


def convert(
    arrays: Arrays,
    step: int,
    roles: Roles,
    source: stepping.Source,
    store: Store | None,
) -> Arrays:
    """Return the arrays in today's layout, and put the clients' rows into the store."""
    n = roles.run.workers
    who, _ = source.cohort(step - 1)
    _, position = source.cohort(step)
    absent = np.setdiff1d(np.arange(n), who)
    taken = np.zeros(n, np.int32)  # steps of each client
    for earlier in range(-source.counter, step):
        taken[source.cohort(earlier)[0]] += 1

    def all_rows(leaf: Leaf) -> np.ndarray:
        x = arrays.get(leaf.path)
        if x is None:  # it has no elements
            return np.zeros((n, 1))
        if x.ndim > leaf.like.ndim + is_key(leaf.like):
            return x
        if x.dtype.kind == "i" and not x.ndim:  # Adam's counter was shared
            return x - (source.counter + step) + taken
        return x[None].repeat(n, 0)

    new = dict(arrays)
    for leaf in roles.leaves:
        if leaf.path not in arrays or not leaf.rows:
            continue
        x = all_rows(leaf)
        if leaf.role is Role.CLIENT:
            new[leaf.path] = x[who] if store else x
        else:
            new[leaf.path] = x[: len(who)] if leaf.role is Role.PARTS else x[who]
        if leaf.role is Role.AVERAGED or leaf.is_param:
            model = np.asarray(average(jnp.asarray(x[who])))
            if leaf.is_param and position:  # an absent client has the server's
                path = leaf.path.replace(".params", ".server[0]", 1)
                new[path] = x[absent[0]] if len(absent) else model
            elif position:
                new[leaf.path.replace(".task.model", ".server[1]", 1)] = model
            elif leaf.role is Role.AVERAGED:
                new[leaf.path] = model[None]
    if store:
        leaves = roles.having(Role.CLIENT, roles.tree)
        rows = jax.tree.map(lambda leaf: all_rows(leaf)[taken > 0], leaves)
        store.put(np.flatnonzero(taken), rows)
    return new
