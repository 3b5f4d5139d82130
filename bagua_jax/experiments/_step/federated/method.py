"""An algorithm on clients that take different numbers of steps.

Each client takes all steps but its last one alone. The cohort takes the last steps
together, and only there the algorithm may communicate.
"""

import copy
import functools
import operator
import warnings
from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
import numpy as np
import optax
from jax.extend.core import (
    ClosedJaxpr,  # pyright: ignore[reportPrivateImportUsage]
    JaxprEqn,
)

from bagua_jax import _guard
from bagua_jax._internal import jaxprs
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax._internal.local_steps import Briefing, ClientFacts, Place, UnequalSteps
from bagua_jax._internal.workarounds import differences
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._setup import catalog, personal, round_length
from bagua_jax.experiments._step.federated.parts import Mask, Tree
from bagua_jax.experiments._step.federated.roles import Roles, split
from bagua_jax.experiments._step.needs import AXIS
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Task


class Call(NamedTuple):
    """The arguments of an algorithm in one step of one client."""

    updates: optax.Updates
    state: optax.OptState
    params: optax.Params
    facts: ClientFacts
    round: jax.Array
    position: jax.Array
    steps: jax.Array


class Result(NamedTuple):
    """The new parameters and state, and the numbers that the algorithm records."""

    params: optax.Params
    state: optax.OptState
    numbers: dict[str, jax.Array]


GradientFns = Mapping[str, Callable[[optax.Params], optax.Updates]]
STAND_INS: GradientFns = extra_args(lambda params: params)


class Method:
    """An algorithm whose step asks for ``client``. It runs as it is written.

    Attributes:
        changes: the leaves of its state that a step before the last one changes.

    Raises:
        ConfigError: if it cannot take unequal steps.
    """

    def __init__(self, roles: Roles, task: Task):
        self._run = run = roles.run
        self._layers = task.stacks()
        params = roles.shapes.params
        _, state = split(run, task, roles.shapes)
        one: Tree = np.ones((), int)
        weight = np.ones(()) if run._is_by_size else None
        facts = ClientFacts(one, one, weight, {})
        self._example = Call(params, state, params, facts, one, one, one)
        self.changes: Mask = None
        self._check(self._trace(is_last=False), self._trace(is_last=True))

    def of_run(self, run: Run) -> "Method":
        """Return the method of a run that differs only in its numbers."""
        other = copy.copy(self)
        other._run = run
        return other

    def alone(self, call: Call, fns: GradientFns) -> Result:
        """Take a step before the last one, outside of any axis."""
        # Nothing is mapped, so the axis costs nothing. It tells the cohort's size.
        step = functools.partial(self._apply, call, fns, is_last=False)
        return jax.vmap(
            step, axis_name=AXIS, axis_size=self._run.taking, out_axes=None
        )()

    def together(self, call: Call, fns: GradientFns) -> Result:
        """Take the last step, on the axis of the cohort."""
        return self._apply(call, fns, is_last=True)

    def _local_steps(self, place: Place, call: Call) -> UnequalSteps:
        return UnequalSteps(place)

    def _apply(self, call: Call, fns: GradientFns, *, is_last: bool) -> Result:
        run = self._run
        entry = catalog.entry(run.algorithm.name)
        place = Place(call.position, call.steps, is_last)
        options = catalog.relaxation(run, AXIS, None, self._layers, factory=dict)
        options[round_length.argument(entry)] = self._local_steps(place, call)
        with warnings.catch_warnings(action="ignore"):  # the config has shown them
            tx = accepting(_guard.unguarded(entry.factory(**options)))
        tx = personal.hidden_from(tx, run)
        briefing = Briefing(
            facts=call.facts,
            population=run.workers,
            cohort=None if is_last else run.taking,
            seed=run.seed,
            place=place,
        )
        with differences.simplified():  # so that all clients get the very same mean
            updates, state = tx.update(
                call.updates, call.state, call.params, briefing=briefing, **fns
            )
            params = differences.add(call.params, updates)
        return Result(
            optax.tree.cast_like(params, call.params), state, briefing.numbers
        )

    def _trace(self, *, is_last: bool) -> ClosedJaxpr:
        def step(call: Call) -> Result:
            if is_last:
                return self.together(call, STAND_INS)
            result = self._apply(call, STAND_INS, is_last=False)
            self.changes = jax.tree.map(operator.is_not, call.state, result.state)
            return result

        try:
            return jax.make_jaxpr(step, axis_env=[(AXIS, self._run.taking)])(
                self._example
            )
        except Exception as error:
            raise self._refusal(error) from error

    def _refusal(self, error: Exception) -> ConfigError:
        name = self._run.algorithm.name
        return names.refusal(f"local_epochs: {name} cannot take them", error)

    def _check(self, local: ClosedJaxpr, last: ClosedJaxpr) -> None:
        """Refuse a step before the last one that needs the other clients."""
        if depends_on(local, lambda eqn: is_collective(eqn, [AXIS])):
            problem = (
                "clients meet only in the last step of a round, and it communicates in "
                "others. Put the exchange into client.at_end."
            )
        elif depends_on(local, lambda eqn: eqn.primitive.name == "axis_index"):
            problem = (
                "its local steps read the worker's index, and clients take them alone. "
                "Use client.id or client.key."
            )
        else:
            return
        raise self._refusal(ValueError(problem))


def depends_on(jaxpr: ClosedJaxpr, is_source: Callable[[JaxprEqn], bool]) -> bool:
    """Return whether an output of a jaxpr depends on some kind of operation."""

    def rule(eqn: JaxprEqn, marks: list[bool]) -> list[bool]:
        return [any(marks) or is_source(eqn)] * len(eqn.outvars)

    return any(jaxprs.propagate(jaxpr, [False] * len(jaxpr.in_avals), any, rule))
