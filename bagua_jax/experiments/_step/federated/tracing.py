"""What a server adds to the program of a run, for tracing it without any training."""

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._step.federated.parts import Tree, merge, pick
from bagua_jax.experiments._step.federated.roles import Role, Roles
from bagua_jax.experiments._step.federated.round import Round
from bagua_jax.experiments._step.step import Inputs
from bagua_jax.experiments.tasks import Task


def treatment(roles: Roles) -> list[object]:
    """List what happens to the state between rounds, as plain values."""
    return [roles.period, *((leaf.role.name, leaf.mean_of) for leaf in roles.leaves)]


def one_round(roles: Roles, run: Run, task: Task) -> Callable[[Tree, Inputs], Tree]:
    """Chain the functions of a round of ``local_epochs``, for copies of one client."""
    functions = Round(dataclasses.replace(roles, run=run), task)

    def of_cohort(tree: Tree) -> Tree:
        return jax.tree.map(lambda x: jnp.broadcast_to(x, (run.taking, *x.shape)), tree)

    def take(state: Tree, inputs: Inputs) -> Tree:
        place = jnp.ones(3, int)  # traced, so its value chooses no branch
        start = merge(state, functions.begin(state))
        changed = pick(functions.changing, start)
        progress = functions.local_step(start, changed, inputs, place)
        samples = inputs if functions.needs_samples else None
        handover = functions.hand_over(start, changed, progress, samples)
        handovers = of_cohort(jax.tree.map(lambda x: x[0], handover))
        server = merge(state, of_cohort(roles.having(Role.PARTS, state)))
        facts, steps = of_cohort((inputs.facts, place[2]))
        return progress, functions.end(server, handovers, facts, place[0], steps)

    return take
