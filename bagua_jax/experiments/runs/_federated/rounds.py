"""Rounds in which all clients of a cohort take equally many steps.

A step runs the unchanged algorithm on an axis of m workers. So every mean is over the
cohort, and absent clients compute and send nothing.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, branches
from bagua_jax.experiments.config import catalog
from bagua_jax.experiments.runs._federated.roles import Role, Roles, RoundState


class Turn(NamedTuple):
    """The input of a step with sampled clients.

    Attributes:
        batch: leaves [m, batch size, ...].
        who: [m] int32, the cohort.
        is_last: [] bool, whether the step ends its round.
    """

    batch: Any
    who: Any
    is_last: Any


def spmd(roles: Roles, workers: Workers, step: Callable[..., Any], *more: P) -> Any:
    """Map a worker's step over a cohort.

    Args:
        roles: the leaves of the state.
        workers: m simulated workers.
        step: ``(train state, batch, *more) -> train state, report`` of one worker.
        *more: partition specs of further arguments.

    Returns:
        ``(RoundState, Turn, *more) -> RoundState, reports [m, 3]``, jitted.
    """
    tree = roles.structure.unflatten
    specs = tree(workers.spec if leaf.rows else P() for leaf in roles.leaves)
    mapped = workers.spmd(step, in_specs=(specs, workers.spec, *more))
    tables = () if roles.is_hosted else roles.having(Role.CLIENT)

    def end_round(state):
        leaves = jax.tree.leaves(state.cohort)

        def renewed(i, x):
            leaf = roles.leaves[i]
            if roles.means.get(i) in tables:
                return leaves[roles.means[i]].mean(0).astype(x.dtype)
            if leaf.role is Role.AVERAGED:
                return average(x)
            return x[0] if leaf.role is Role.SERVER and leaf.rows else x

        return roles.between_rounds(
            [jnp.broadcast_to(renewed(i, x), x.shape) for i, x in enumerate(leaves)]
        )

    def sampled_step(state, turn, *more):
        old = jax.tree.leaves(state.cohort)
        few = tree(x[turn.who] if i in tables else x for i, x in enumerate(old))
        few, reports = mapped(few, turn.batch, *more)
        new = tree(
            old[i].at[turn.who].set(x)
            if i in tables
            else jnp.broadcast_to(x, old[i].shape)
            for i, x in enumerate(jax.tree.leaves(few))
        )
        state, steps = RoundState(new, state.server), catalog._period(roles.run)
        return branches.update_every(turn.is_last, steps, end_round, state), reports

    return jax.jit(sampled_step)


def average(rows: jax.Array, weights: jax.Array | None = None) -> jax.Array:
    """Average a leaf [m, ...] of the model's state; what is equal stays exact."""
    if not jnp.issubdtype(rows.dtype, jnp.number):
        return rows[0]
    mean = jnp.average(rows, 0, weights)
    mean = jnp.round(mean) if jnp.issubdtype(rows.dtype, jnp.integer) else mean
    return jnp.where((rows == rows[:1]).all(0), rows[0], mean.astype(rows.dtype))
