"""The bytes of a server's clients."""

import math
from typing import Any

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._costs import timetable
from bagua_jax.experiments._setup.data import cohorts
from bagua_jax.experiments._step.federated.moved import Moved, moved_fields
from bagua_jax.experiments._step.federated.parts import size_of
from bagua_jax.experiments._step.federated.roles import Role, Roles
from bagua_jax.experiments.tasks import Task
from bagua_jax.wire._links import Parts


def of_population(run: Run, facts: dict[str, Any]) -> dict[str, Any]:
    """Turn the traffic of a client that takes part into the mean over all clients."""
    if table := facts.get(timetable.KEY):
        share = run.taking / run.workers
        facts = facts | {timetable.KEY: timetable.scaled(table, share)}
    return facts | {
        name: x * run.taking / run.workers
        for name, x in facts.items()
        if name.endswith("_per_worker") and x and run.is_sampled
    }


def state_bytes(roles: Roles) -> float:
    """Return the size of the model's averaged state; it takes both links in a round."""
    return size_of(roles.having(Role.AVERAGED, roles.shapes))


def links(roles: Roles, task: Task, messages: dict[str, Any]) -> dict[str, Any]:
    """Add to an algorithm's messages what the runner moves for it.

    Args:
        roles: the leaves of the run's state.
        task: its task.
        messages: ``link_facts`` of the algorithm, for a client that takes part.
    """
    moved = moved_fields(roles, task)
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
        if sizes := facts.get(timetable.KEY, {}).get(f"{link}_bytes"):
            of_link = {f"{link}_bytes": [of_kind(link, size) for size in sizes]}
            facts[timetable.KEY] = facts[timetable.KEY] | of_link
        if link in messages["link_parts"]:
            listed[link] = of_round(link, messages["link_parts"][link])
    return of_population(roles.run, facts)


def _downlink(roles: Roles, messages: Parts, moved: Moved) -> Parts:
    """Return what a returning client gets, given the messages of one round."""
    model = size_of(roles.server_params)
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
