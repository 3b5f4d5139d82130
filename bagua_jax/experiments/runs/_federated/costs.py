"""The bytes and the epochs of a server's clients."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._data import cohorts
from bagua_jax.experiments._data.feed import Feed
from bagua_jax.experiments.config import Run, _rounds, catalog
from bagua_jax.experiments.runs._federated import fields
from bagua_jax.experiments.runs._federated.parts import (
    is_key,
    size_of,
)
from bagua_jax.experiments.runs._federated.roles import (
    Role,
    Roles,
    split,
)
from bagua_jax.experiments.runs._training.links import work_facts
from bagua_jax.experiments.runs._training.needs import AXIS, model_shapes
from bagua_jax.experiments.runs._training.step import model_state
from bagua_jax.experiments.tasks import Task


def of_population(run: Run, facts: dict[str, Any]) -> dict[str, Any]:
    """Turn the traffic of a client that takes part into the mean over all clients."""
    return facts | {
        name: x * run.taking / run.workers
        for name, x in facts.items()
        if name.endswith("_per_worker") and x and run.is_sampled
    }


def links(roles: Roles, task: Task, messages: dict[str, Any]) -> dict[str, Any]:
    """Add the model's state to both links, and what a client lacks to the downlink.

    Args:
        roles: the leaves of the run's state.
        task: its task.
        messages: ``link_facts`` of the algorithm, for a client that takes part.
    """
    run = roles.run
    facts = dict(messages)
    model = size_of(roles.shapes.params) / roles.period
    read_bytes, is_served = _read_by_clients(roles, task)
    read = read_bytes / roles.period
    for phase in "", "warmup_":
        up, down = (f"{phase}{x}link_bytes_per_worker" for x in ("up", "down"))
        message = facts[down]
        if message is not None and is_served:  # clients compute the fields from it
            facts[down] = cohorts.catching_up(run, message, model + read)
        elif message is not None:
            for_model = min(cohorts.catching_up(run, message, model), model)
            facts[down] = max(message, for_model + read)
        for name in up, down:
            if facts[name] is not None:
                facts[name] += size_of(model_state(roles.shapes)) / roles.period
    return of_population(run, facts)


def _read_by_clients(roles: Roles, task: Task) -> tuple[int, bool]:
    """Count the server's floats that clients read besides the model, in bytes."""
    run = roles.run
    leaves = jax.tree.leaves(split(run, task, roles.tree)[1])
    candidates = [
        leaf
        for leaf in leaves
        if leaf.role is Role.SERVER
        and jnp.issubdtype(leaf.like.dtype, jnp.inexact)
        and not leaf.is_remainder
    ]
    if not candidates or not catalog.entry(run.algorithm.name).own_params:
        return 0, False
    try:
        flow = fields.follow(roles, task)
    except Exception as error:  # it may refuse a round of one step
        warn(f"{run.label}: the downlink leaves out the server's fields: {error}")
        return 0, False
    read = [
        x
        for x in candidates
        if x.path in flow.sent and (x.mean_of or x.path in flow.averaged)
    ]
    # One field that starts as a copy of the model, such as an anchor, is the model.
    copies = _copies_of_params(roles, task) if read else {}
    anchor = {copies[x.path]: x.like for x in read if x.path in copies}
    return size_of([x.like for x in read]) - size_of(anchor), flow.is_served


def _copies_of_params(roles: Roles, task: Task) -> dict[str, float]:
    """Find the leaves that ``init`` copies; copies of one parameter get one number."""
    shapes, structure = jax.tree.flatten(roles.shapes.params)
    numbers = [-3.0 - i for i in range(len(shapes))]
    tx = fields.algorithm_of(roles.run, task)

    def first_elements() -> list[ArrayLike]:
        params = [
            jnp.full(x.shape, number) for x, number in zip(shapes, numbers, strict=True)
        ]
        state = map(jnp.ravel, jax.tree.leaves(tx.init(structure.unflatten(params))))
        return [0 if is_key(x) else x[:1].real.sum() for x in state]

    values = jax.jit(
        jax.vmap(first_elements, axis_name=AXIS, axis_size=roles.run.taking)
    )()
    # Narrow parameters add remainders at the end.
    pairs = zip(
        jax.tree.leaves(split(roles.run, task, roles.tree)[1]),
        jax.device_get(values),
        strict=False,
    )
    return {leaf.path: float(x[0]) for leaf, x in pairs if x[0] in numbers}


def epochs(run: Run, task: Task, data: Feed, rounds: int) -> float | None:
    """Count the passes over all samples in ``local_epochs`` with second gradients."""
    entry = catalog.entry(run.algorithm.name)
    params = model_shapes(run, task)
    one, two = (
        work_facts(_rounds.with_steps(run, entry, steps), task, params)[:2]
        for steps in (1, 2)
    )
    if None in (*one, *two):
        return None
    last = np.array(one, float)  # batch gradients and full gradients
    local = 2 * np.array(two, float) - last
    samples = 0.0
    for number in range(data.first, data.first + rounds):
        who = cohorts.of_round(data.run, number)
        steps = data.local_steps(who)
        batches, wholes = (np.outer(steps - 1, local) + last).T
        samples += data.sizes[who] @ (run.local_epochs * batches / steps + wholes)
    return float(samples / data.sizes.sum())
