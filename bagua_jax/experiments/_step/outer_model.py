"""The outer model of an algorithm with local steps, which a run scores.

Inside a round, the mean of the workers' models is one to which the outer optimizer was
never applied, and for which no exchange was paid.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.tree_util import DictKey, GetAttrKey, keystr
from optax.contrib import ScheduleFreeState

from bagua_jax._internal import facts, state_fields
from bagua_jax.experiments._setup import catalog, personal, server
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.step import StatefulTrainState, model_state
from bagua_jax.primitives import AxisName

_DEFAULT_FIELD = state_fields.DEFAULT_ROLES.model_copy


@dataclasses.dataclass(frozen=True)
class Outer:
    """An outer model in a train state.

    Attributes:
        path: of its tree below the state, as a checkpoint names it.
        params: leaves [n, ...], or without that axis if the state holds them once.
    """

    path: str
    params: optax.Params


def field_of(parts: RunParts, axis_name: AxisName) -> str:
    """Name the field of the algorithm's state that may hold an outer model; or ``""``.

    A server's model, and the models of clients that keep their own, have other rules.
    """
    run = parts.run
    entry = catalog.entry(run.algorithm.name)
    if not (entry.own_params and entry.family == "local steps"):
        return ""
    if not entry._declared.has_outer_model:
        return ""
    if server.has_server(run) or personal.has_own_models(run):
        return ""
    return facts.of(parts.algorithm(axis_name)).model_copy or _DEFAULT_FIELD


def find(params: optax.Params, opt_state: optax.OptState, field: str) -> Outer | None:
    """Return the copy of the parameters [n, ...] that a field holds, if there is one.

    A schedule-free optimizer evaluates a model that is never exchanged, so it has none.
    """
    nodes = jax.tree.leaves(opt_state, is_leaf=_is_free)
    if not field or any(map(_is_free, nodes)):
        return None

    def is_copy(node: Any) -> bool:
        return jax.tree.structure(node) == jax.tree.structure(params) and all(
            jnp.shape(copy) in (x.shape, x.shape[1:])
            for copy, x in zip(*map(jax.tree.leaves, (node, params)), strict=True)
        )

    names = GetAttrKey(field), DictKey(field)
    for path, node in jax.tree.leaves_with_path(opt_state, is_leaf=is_copy):
        if path and path[-1] in names and is_copy(node):
            return Outer(f".opt_state{keystr(path)}", node)
    return None


def of_state(state: Any, field: str) -> Outer | None:
    """Return the outer model that a run scores in a state, with leaves [n, ...].

    Workers may differ in an ``anchor``, whose mean is then scored. Any other copy in
    which they differ, such as what the neighbours know of a model, is no outer model.
    """
    outer = find(state.params, state.opt_state, field)
    if outer is None:
        return None
    rows = jax.tree.map(_with_rows, outer.params, state.params)
    if field != _DEFAULT_FIELD and not _are_equal(rows):
        return None
    return Outer(outer.path, rows)


def statistics(state: Any) -> Any:
    """Return the workers' model states that belong to the outer model; or ``None``."""
    kept = getattr(state, "at_exchange", None)
    return model_state(state) if kept is None else kept


def keeping_statistics(
    init: Callable[..., Any], step: Callable[..., Any], field: str
) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Let a worker remember its model state of the last change of its outer model.

    Later batch statistics are those of other weights. Tasks without a model state, and
    algorithms without an outer model, keep their state and their step.
    """

    def copy_in(state: Any) -> Outer | None:
        has_statistics = bool(jax.tree.leaves(model_state(state)))
        return find(state.params, state.opt_state, field) if has_statistics else None

    def init_keeping(*args: Any) -> Any:
        state = init(*args)
        return with_current_statistics(state) if copy_in(state) else state

    def step_keeping(state: Any, *args: Any) -> Any:
        if (before := copy_in(state)) is None:
            return step(state, *args)
        new, report = step(without_statistics(state), *args)
        after = copy_in(new)
        assert after is not None
        changes = jax.tree.map(lambda x, y: (x != y).any(), before.params, after.params)
        has_changed = jnp.stack(jax.tree.leaves(changes)).any()
        kept = optax.tree.where(has_changed, new.task.model, state.at_exchange)
        return new._replace(at_exchange=kept), report

    return (init_keeping, step_keeping) if field else (init, step)


def with_current_statistics(state: StatefulTrainState) -> StatefulTrainState:
    """Take the workers' present model states for those of the outer model."""
    return state._replace(at_exchange=jax.tree.map(jnp.copy, state.task.model))


def without_statistics(state: Any) -> Any:
    """Undo :func:`with_current_statistics`, for a state of any kind."""
    has_field = isinstance(state, StatefulTrainState)
    return state._replace(at_exchange=None) if has_field else state


def _is_free(node: Any) -> bool:
    return isinstance(node, ScheduleFreeState)


def _with_rows(copy: jax.Array, like: jax.Array) -> jax.Array:
    rows = copy if copy.shape == like.shape else copy[None]
    return rows if rows.dtype == like.dtype else rows.astype(like.dtype)


@jax.jit
def _are_equal(rows: optax.Params) -> jax.Array:
    return jnp.stack([(x == x[:1]).all() for x in jax.tree.leaves(rows)]).all()
