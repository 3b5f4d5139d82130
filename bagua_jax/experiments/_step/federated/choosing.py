"""Decide how an algorithm takes ``local_epochs``, from what its traced step does."""

import contextlib
import dataclasses
import warnings

import jax

from bagua_jax._internal.jaxprs.weighting import needs_weights
from bagua_jax._internal.local_steps import Briefing
from bagua_jax.experiments._step.federated.adapter import Adapter, with_client
from bagua_jax.experiments._step.federated.field_flow import algorithm_of
from bagua_jax.experiments._step.federated.method import STAND_INS, Method
from bagua_jax.experiments._step.federated.parts import Tree
from bagua_jax.experiments._step.federated.roles import Roles, split
from bagua_jax.experiments._step.needs import AXIS
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Task


@dataclasses.dataclass(frozen=True, kw_only=True)
class Shape:
    """Where the steps with ``client`` are in an algorithm.

    Attributes:
        uses_client: whether all of its exchanges, counters and keys are in such steps.
        is_bare: whether it is one such step, and nothing else.
        sees_updates: whether it needs more than the sum of updates and parameters.
    """

    uses_client: bool
    is_bare: bool
    sees_updates: bool


def shape_of(roles: Roles, task: Task) -> Shape:
    """Trace a run's algorithm, with any chains and wrappers that it has."""
    tx = algorithm_of(roles.run, task)
    briefing = Briefing(population=roles.run.workers)
    seen = []

    def step(updates: Tree, state: Tree, params: Tree) -> None:
        moves, _ = tx.update(updates, state, params, briefing=briefing, **STAND_INS)
        seen.extend([updates, params, state, moves])

    _, state = split(roles.run, task, roles.shapes)
    trace = jax.make_jaxpr(step, axis_env=[(AXIS, roles.run.taking)])
    with warnings.catch_warnings(action="ignore"):  # the run shows them
        traced = trace(roles.exchanged_params, state, roles.exchanged_params)
    readers = briefing.readers
    has_others = _counters(state) > _counters([reader.state for reader in readers])
    has_others |= needs_weights(traced.jaxpr, AXIS)
    of_readers = [x for r in readers for x in (*r.arguments, r.state, r.result)]
    is_bare = [*map(id, seen)] == [*map(id, of_readers)]
    return Shape(
        uses_client=bool(readers) and not has_others,
        is_bare=is_bare,
        sees_updates=not is_bare or readers[0].sees_updates,
    )


def method_of(roles: Roles, task: Task, shape: Shape) -> Method:
    """Return the algorithm as it is written, or else adapted.

    Raises:
        ConfigError: if it cannot take unequal steps.
    """
    if not shape.uses_client:
        return Adapter(roles, task)
    try:
        return with_client(roles, task)
    except ConfigError:
        if not shape.is_bare:  # its wrapper may be what fails
            with contextlib.suppress(ConfigError):
                return Adapter(roles, task)
        raise


def _counters(state: Tree) -> int:
    """Count the leaves of a state that are integers or keys."""
    dtypes = (x.dtype for x in jax.tree.leaves(state))
    return sum(not jax.numpy.issubdtype(x, jax.numpy.inexact) for x in dtypes)
