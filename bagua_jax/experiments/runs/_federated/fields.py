"""Follow the fields of an algorithm's state through a round of one step."""

import warnings
from collections.abc import Sequence
from typing import NamedTuple

import jax
import optax
from jax.extend.core import JaxprEqn

from bagua_jax._internal import fusion, jaxprs
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax.experiments.config import Run, _rounds, catalog
from bagua_jax.experiments.runs._federated.parts import (
    Tree,
)
from bagua_jax.experiments.runs._federated.roles import (
    Roles,
    split,
)
from bagua_jax.experiments.runs._training.needs import AXIS
from bagua_jax.experiments.tasks import Task
from bagua_jax.wire._flow import notes_of

_MEAN = frozenset({"a mean"})  # other marks are the paths of leaves


class Flow(NamedTuple):
    """Where the fields go. Leaves are named by their paths.

    Attributes:
        sent: the leaves that a client needs to compute its messages.
        averaged: the leaves whose new values depend on other clients.
        is_served: whether the algorithm states its downlink, by ``from_server``.
    """

    sent: set[str]
    averaged: set[str]
    is_served: bool


def algorithm_of(run: Run, task: Task) -> optax.GradientTransformationExtraArgs:
    """Build a run's algorithm so that each step ends a round."""
    run = _rounds.with_steps(run, catalog.entry(run.algorithm.name), 1)
    with warnings.catch_warnings(action="ignore"):  # the run has shown them
        return accepting(catalog.relaxation(run, AXIS, None, task.stacks()))


def follow(roles: Roles, task: Task) -> Flow:
    """Trace the algorithm, and follow each leaf of its state."""
    run = roles.run
    tx = algorithm_of(run, task)
    leaves = jax.tree.leaves(split(run, task, roles.tree)[1])
    _, state = split(run, task, roles.shapes)

    def step(state: Tree, params: Tree) -> Tree:
        return tx.update(params, state, params, **extra_args(lambda x: x))[1]

    trace = jax.make_jaxpr(step, axis_env=[(AXIS, min(run.peers, run.taking))])
    with fusion.unordered_buckets(), warnings.catch_warnings(action="ignore"):
        jaxpr = trace(state, roles.shapes.params)
    sent: set[str] = set()
    notes: set[str] = set()

    def join(marks: Sequence[frozenset[str]]) -> frozenset[str]:
        return frozenset().union(*marks)

    def rule(eqn: JaxprEqn, marks: list[frozenset[str]]) -> list[frozenset[str]]:
        notes.update(notes_of(eqn))
        if eqn.primitive.name == "optimization_barrier":
            return marks
        if is_collective(eqn, [AXIS]):
            sent.update(*marks)
            return [_MEAN] * len(eqn.outvars)
        return [_MEAN if "server" in notes_of(eqn) else join(marks)] * len(eqn.outvars)

    marks = [frozenset({leaf.path}) for leaf in leaves]
    marks += [frozenset()] * len(jax.tree.leaves(roles.shapes.params))
    new = zip(leaves, jaxprs.propagate(jaxpr, marks, join, rule), strict=True)
    averaged = {leaf.path for leaf, mark in new if mark >= _MEAN}
    return Flow(sent, averaged, "server" in notes)
