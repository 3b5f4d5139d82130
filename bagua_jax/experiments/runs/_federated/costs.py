"""The bytes and the epochs of a server's clients."""

import dataclasses
import math
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._data import cohorts
from bagua_jax.experiments._data.feed import Feed
from bagua_jax.experiments.config import Run, _building, _rounds, _server, catalog
from bagua_jax.experiments.runs import _timetable
from bagua_jax.experiments.runs._federated import fields
from bagua_jax.experiments.runs._federated.parts import (
    is_key,
    size_of,
)
from bagua_jax.experiments.runs._federated.roles import (
    Leaf,
    Role,
    Roles,
    find,
    split,
)
from bagua_jax.experiments.runs._training.links import link_facts, work_facts
from bagua_jax.experiments.runs._training.needs import AXIS, model_shapes
from bagua_jax.experiments.runs._training.step import model_state
from bagua_jax.experiments.tasks import Task
from bagua_jax.wire._links import Parts


def of_population(run: Run, facts: dict[str, Any]) -> dict[str, Any]:
    """Turn the traffic of a client that takes part into the mean over all clients."""
    if table := facts.get(_timetable.KEY):
        share = run.taking / run.workers
        facts = facts | {_timetable.KEY: _timetable.scaled(table, share)}
    return facts | {
        name: x * run.taking / run.workers
        for name, x in facts.items()
        if name.endswith("_per_worker") and x and run.is_sampled
    }


def state_bytes(roles: Roles) -> float:
    """Return the size of the model's state, which takes both links in each round."""
    return size_of(model_state(roles.shapes))


def links(roles: Roles, task: Task, messages: dict[str, Any]) -> dict[str, Any]:
    """Add to an algorithm's messages what the runner moves for it.

    Args:
        roles: the leaves of the run's state.
        task: its task.
        messages: ``link_facts`` of the algorithm, for a client that takes part.
    """
    moved = _moved_fields(roles, task)
    state = state_bytes(roles)

    def of_round(link: str, of_step: Parts) -> Parts:
        parts = {name: size * roles.period for name, size in of_step.items()}
        parts = parts | moved.up if link == "uplink" else _downlink(roles, parts, moved)
        return {k: x for k, x in (parts | {"the model's state": state}).items() if x}

    def of_step(link: str, size: float) -> float:
        return sum(of_round(link, {"messages": size}).values()) / roles.period

    def of_kind(link: str, size: float) -> float:
        """Give each step of a round an equal part of what the runner moves."""
        mean = size if roles.period == 1 else messages[f"{link}_bytes_per_worker"]
        return size + of_step(link, mean) - mean

    listed: dict[str, Any] = {"per": "round of a client that takes part"}
    facts: dict[str, Any] = messages | {"link_parts": listed}
    for link in "uplink", "downlink":
        for name in f"{link}_bytes_per_worker", f"warmup_{link}_bytes_per_worker":
            if facts[name] is not None:
                facts[name] = of_step(link, facts[name])
        if sizes := facts.get(_timetable.KEY, {}).get(f"{link}_bytes"):
            of_link = {f"{link}_bytes": [of_kind(link, size) for size in sizes]}
            facts[_timetable.KEY] = facts[_timetable.KEY] | of_link
        if link in messages["link_parts"]:
            listed[link] = of_round(link, messages["link_parts"][link])
    return of_population(roles.run, facts)


def before_training(run: Run, task: Task) -> dict[str, Any]:
    """Return the ``link_parts`` that a run's summary will have."""
    run = _building.endless(run)
    facts = link_facts(_server.of_cohort(run), task, model_shapes(run, task))
    if _server.has_server(run):
        facts = links(find(run, task), task, facts)
    return facts["link_parts"]


@dataclasses.dataclass(frozen=True)
class _Moved:
    """The fields that the runner moves in a round.

    Attributes:
        up: those of a client that the server averages.
        down: those of the server that a client reads, besides the model.
        follow_messages: whether a client with all messages can compute the latter.
    """

    up: Parts
    down: Parts
    follow_messages: bool = False


def _downlink(roles: Roles, messages: Parts, moved: _Moved) -> Parts:
    """Return what a returning client gets, given the messages of one round."""
    model = size_of(roles.shapes.params)
    whole = {"the model": model} | (moved.down if moved.follow_messages else {})
    sent = sum(messages.values())
    missed = cohorts.catching_up(roles.run, sent, sum(whole.values()))
    if _is_at_least(missed, sum(whole.values())):
        parts = whole
    else:
        parts = messages | {"catching up on missed rounds": missed - sent}
    parts = parts if moved.follow_messages else parts | moved.down
    return parts if _is_at_least(sum(parts.values()), sent) else messages


def _is_at_least(a: float, b: float) -> bool:
    return a > b or math.isclose(a, b)


def _moved_fields(roles: Roles, task: Task) -> _Moved:
    run = roles.run
    _, state = split(run, task, roles.tree)
    leaves = {leaf.path: leaf for leaf in jax.tree.leaves(state)}
    of_server = [
        leaf
        for leaf in leaves.values()
        if leaf.role is Role.SERVER and not (leaf.is_remainder or is_key(leaf.like))
    ]
    if all(leaf.is_counter for leaf in of_server):
        return _Moved({}, {})
    try:
        flow = fields.follow(roles, task)
    except Exception as error:  # it may refuse a round of one step
        warn(f"{run.label}: the links leave out the fields of its state: {error}")
        return _Moved({}, {})
    # A mean that the step computes is in its messages already.
    up = [
        leaves[x.mean_of]
        for x in of_server
        if x.mean_of and x.path not in flow.averaged
    ]
    read = [x for x in of_server if x.path in flow.sent and x.path in flow.learned]
    # One field that starts as a copy of the model, such as an anchor, is the model.
    candidates = [x.path for x in read if x.path in flow.like_model]
    copies = _copies_of_params(roles, task) if candidates else {}
    anchor = {copies[path]: path for path in candidates if path in copies}.values()
    down = [x for x in read if x.path not in anchor]
    is_derived = flow.is_served or not catalog.entry(run.algorithm.name).own_params
    is_derived &= not any(x.mean_of and x.path not in flow.averaged for x in down)
    return _Moved(_by_field(roles, up), _by_field(roles, down), is_derived)


def _by_field(roles: Roles, leaves: list[Leaf]) -> Parts:
    """Add up leaves under the last name in their paths that is no parameter's."""
    params = [x.path.removeprefix(".params") for x in roles.leaves if x.is_param]
    parts: Parts = {}
    for leaf in leaves:
        path = min(map(leaf.path.removesuffix, params), key=len)
        name = "field " + re.findall(r"\w+", path)[-1]
        parts[name] = parts.get(name, 0) + size_of(leaf.like)
    return parts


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
    for number in range(rounds):
        who = cohorts.of_round(data.run, number, data.first)
        steps = data.local_steps(who)
        batches, wholes = (np.outer(steps - 1, local) + last).T
        samples += data.sizes[who] @ (run.local_epochs * batches / steps + wholes)
    return float(samples / data.sizes.sum())
