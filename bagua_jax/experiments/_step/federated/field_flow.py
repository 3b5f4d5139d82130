"""Follow the fields of an algorithm's state through its traced step."""

import dataclasses
import warnings
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import JaxprEqn

from bagua_jax._internal import jaxprs
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax._internal.local_steps import Briefing, ClientFacts
from bagua_jax._internal.workarounds import fusion
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._setup import catalog, round_length
from bagua_jax.experiments._step.federated.parts import Tree
from bagua_jax.experiments._step.federated.roles import Role, Roles, split
from bagua_jax.experiments._step.needs import AXIS
from bagua_jax.experiments.tasks import Task
from bagua_jax.wire._flow import notes_of

# Other marks are the paths of leaves, and a name for each message.
_MEAN = frozenset({"a mean"})
_MODEL = frozenset({"the model"})


class Flow(NamedTuple):
    """Where the fields go. Leaves are named by their paths.

    Attributes:
        sent: the leaves that a client needs to compute its messages.
        averaged: the leaves whose new values depend on other clients.
        learned: those that depend on other clients or the model, in any later round.
        like_model: those that may hold the model itself when a round begins.
        is_served: whether the algorithm states its downlink, by ``from_server``.
    """

    sent: set[str]
    averaged: set[str]
    learned: set[str]
    like_model: set[str]
    is_served: bool


def algorithm_of(
    run: Run, task: Task, steps: int = 1
) -> optax.GradientTransformationExtraArgs:
    """Build a run's algorithm with rounds of so many steps."""
    run = round_length.with_steps(run, catalog.entry(run.algorithm.name), steps)
    with warnings.catch_warnings(action="ignore"):  # the run has shown them
        return accepting(catalog.relaxation(run, AXIS, None, task.stacks()))


def follow(roles: Roles, task: Task) -> Flow:
    """Trace the algorithm, and follow each leaf of its state."""
    run = roles.run
    tx = algorithm_of(run, task)
    leaves = jax.tree.leaves(split(run, task, roles.tree)[1])
    _, state = split(run, task, roles.shapes)

    def step(state: Tree, params: Tree) -> Tree:
        updates, state = tx.update(params, state, params, **extra_args(lambda x: x))
        return state, updates

    trace = jax.make_jaxpr(step, axis_env=[(AXIS, min(run.peers, run.taking))])
    with fusion.unordered_buckets(), warnings.catch_warnings(action="ignore"):
        jaxpr = trace(state, roles.exchanged_params)
    messages: dict[str, frozenset[str]] = {}  # what each is computed from
    notes: set[str] = set()

    def through(eqn: JaxprEqn, marks: list[frozenset[str]]) -> frozenset[str]:
        return _MEAN | {str(id(eqn))} | _join(marks).intersection(messages)

    def rule(eqn: JaxprEqn, marks: list[frozenset[str]]) -> list[frozenset[str]]:
        notes.update(notes_of(eqn))
        if is_collective(eqn, [AXIS]):
            messages[str(id(eqn))] = _join(marks)
            return [through(eqn, marks)] * len(eqn.outvars)
        if "server" in notes_of(eqn) and not _is_barrier(eqn):
            return [through(eqn, marks)] * len(eqn.outvars)
        return _sources(eqn, marks)

    marks = [frozenset({leaf.path}) for leaf in leaves]
    marks += [_MODEL] * len(jax.tree.leaves(roles.exchanged_params))
    outputs = jaxprs.propagate(jaxpr, marks, _join, rule)
    sources = {leaf.path: mark for leaf, mark in zip(leaves, outputs, strict=False)}
    averaged = {path for path, mark in sources.items() if mark >= _MEAN}
    # A message that reaches no output is only recorded.
    sent = {*_join([messages[x] for x in _join(outputs).intersection(messages)])}
    sent |= {leaf.mean_of for leaf in leaves if leaf.mean_of}
    own = {leaf.path for leaf in leaves if leaf.role is Role.CLIENT} - averaged
    while further := _join([sources[path] for path in own & sent]) - sent:
        sent |= further
    learned = {*_MEAN, *_MODEL, *(leaf.path for leaf in leaves if leaf.mean_of)}
    while further := {path for path in sources if sources[path] & learned} - learned:
        learned |= further
    # An anchor is computed with the new model, or taken from it in the first step.
    of_model = _join(outputs[len(leaves) :])
    like_model = {
        path
        for path, mark in sources.items()
        if (mark <= of_model if path in averaged else mark >= _MODEL | {path})
    }
    return Flow(sent, averaged, learned, like_model, "server" in notes)


def with_unread(roles: Roles, task: Task) -> Roles:
    """Find the leaves of the algorithm's state that can change no result.

    They reach the model in no later step, like a norm that a method only notes.
    """
    run = roles.run
    if not names.is_own(run.algorithm.name):  # ours have none, which saves a trace
        return roles
    # With two steps, the program has both a local step and an exchange.
    tx = algorithm_of(run, task, 2 if run._is_by_rounds else roles.period)
    leaves = jax.tree.leaves(split(run, task, roles.tree)[1])
    _, state = split(run, task, roles.shapes)
    briefing = Briefing(population=run.workers)

    def step(state: Tree, params: Tree) -> Tree:
        one = jnp.ones([], int)
        briefing.facts = ClientFacts(one, one, None, {})
        extra = extra_args(lambda x: x)
        updates, state = tx.update(params, state, params, briefing=briefing, **extra)
        return state, updates

    trace = jax.make_jaxpr(step, axis_env=[(AXIS, min(run.peers, run.taking))])
    with fusion.unordered_buckets(), warnings.catch_warnings(action="ignore"):
        jaxpr = trace(state, roles.exchanged_params)
    if briefing.numbers:  # they are results too, but no outputs of this trace
        return roles
    marks = [frozenset({leaf.path}) for leaf in leaves]
    marks += [frozenset()] * len(jax.tree.leaves(roles.exchanged_params))
    outputs = jaxprs.propagate(jaxpr, marks, _join, _sources)
    sources = {
        leaf.path: mark | {leaf.mean_of or leaf.path}
        for leaf, mark in zip(leaves, outputs, strict=False)
    }
    read = _join(outputs[len(leaves) :])
    while further := _join([sources[path] for path in read]) - read:
        read |= further
    return dataclasses.replace(roles, unread=frozenset(sources) - read)


def _join(marks: Sequence[frozenset[str]]) -> frozenset[str]:
    return frozenset().union(*marks)


def _is_barrier(eqn: JaxprEqn) -> bool:
    return eqn.primitive.name == "optimization_barrier"


def _sources(eqn: JaxprEqn, marks: list[frozenset[str]]) -> list[frozenset[str]]:
    """Give each output the marks of the inputs that it is computed from."""
    return marks if _is_barrier(eqn) else [_join(marks)] * len(eqn.outvars)
