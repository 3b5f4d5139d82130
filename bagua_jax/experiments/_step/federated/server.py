"""The server of a run, as the training loop sees it."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax

from bagua_jax.experiments._setup import server
from bagua_jax.experiments._step import stepping
from bagua_jax.experiments._step.federated import agreement, checks, field_flow
from bagua_jax.experiments._step.federated.epochs import Epochs
from bagua_jax.experiments._step.federated.lockstep import Lockstep
from bagua_jax.experiments._step.federated.parts import Part, Tree, placed
from bagua_jax.experiments._step.federated.population import Population
from bagua_jax.experiments._step.federated.roles import Roles, RoundState, find
from bagua_jax.experiments._step.program import Program
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.tasks import Task

Take = Callable[[Tree, int, int], tuple[Tree, Sequence[Any]]]
"""``(state, step, most) -> state, reports``: takes one to ``most`` recorded steps."""


def server_of(
    parts: RunParts, sources: Sequence[stepping.Source], grid: Grid | None = None
) -> "Server | None":
    """Return the server of runs that share a program, if they have one.

    Raises:
        ConfigError: if the algorithm does not fit its clients, or they the memory.
        RunError: if the runs cannot share a program.
    """
    run = parts.run
    task = parts.task
    checks.require_resettable(run, task)
    if not server.has_server(run):
        checks.require_no_server_needed(run, task)
        return None
    grid = grid or Grid()
    roles = grid.once("roles", lambda: field_flow.with_unread(find(parts), task))
    return Server(dataclasses.replace(roles, run=run), task, sources, grid)


class Server:
    """Takes the rounds of one run, or of several that share a program.

    Attributes:
        cohorts: builds the program.
        populations: the clients of each run.
    """

    def __init__(
        self, roles: Roles, task: Task, sources: Sequence[stepping.Source], grid: Grid
    ):
        if roles.is_hosted and len(sources) > 1:
            raise RunError("the state of their clients is on the host")
        self._roles = roles
        self._grid = grid
        self._round = checks.checked_round(roles, task, sources[0], grid)
        self.cohorts = Lockstep(roles)
        self.populations = [Population(roles, source) for source in sources]

    def compile(self, program: Program) -> Take:
        """Compile all that a round needs, so that no measured time includes that."""
        if self._round:
            (population,) = self.populations
            take = Epochs(self._round, population, program.state, self._grid).take
        else:
            sources = [x.source for x in self.populations]
            take = stepping.choose(program, sources, self._grid).take
            if self._roles.is_hosted:
                take = functools.partial(self._with_store, take)

        def take_and_check(state: Tree, step: int, most: int):
            state, numbers = take(state, step, most)
            agreement.require_equal(self._roles, state.unequal)
            return state, numbers

        return take_and_check

    def _with_store(
        self, take: Take, state: RoundState, step: int, most: int
    ) -> tuple[RoundState, Sequence[Any]]:
        """Take steps within a round, whose cohort is loaded and stored."""
        (population,) = self.populations
        assert population.store is not None
        who, position = population.source.cohort(step)
        left = self._roles.period - position
        if not position:
            state = _replaced(state, population.store.get(who))
        state, numbers = take(state, step, min(most, left))
        if len(numbers) == left:
            state = _replaced(state, population.store.put(who, state.cohort))
        return state, numbers


def _replaced(state: RoundState, part: Part) -> RoundState:
    cohort = jax.tree.map(
        lambda old, new: old if new is None else placed(new, old), state.cohort, part
    )
    return state._replace(cohort=cohort)
