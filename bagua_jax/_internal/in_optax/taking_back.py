"""Find out whether a step undoes an exchange of models, by reading its program.

An exchange moves the parameters, and not a copy of them in the optimizer's state. The
step takes that move back if it

- *rebuilds* a parameter from other leaves, and forgets its old value; or
- *pulls* it to a point that it computes from a *snapshot*: a leaf that stays as it is,
  unless it is set to the parameter.

A schedule-free optimizer pulls to a model that it trains, which loses little. A penalty
on the distance from a snapshot reads only their difference, and computes no point.
A snapshot that only bounds the parameter, as in clipping to a box or a ball around the
first weights, takes nothing back: the mean of models in a convex set is in that set.
"""

import contextlib
import functools
import math
import operator
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.in_optax import effects
from bagua_jax._internal.jaxprs import collectives, forms
from bagua_jax._internal.jaxprs.sums import (
    Step,
    Sum,
    Sums,
    add,
    by_predicates,
    members,
    outcomes,
    unknowns,
)

# The updates that keep a move of any parameter. A loop without jit asks in every step.
_HARMLESS: weakref.WeakSet[Callable[..., Any]] = weakref.WeakSet()


def by_optimizer(tx: optax.GradientTransformation, params: Any) -> bool:
    """Return whether an optimizer undoes a move of parameters with these shapes.

    Example:
        >>> optimizers = optax.contrib.cocob(), optax.lamb(0.1)
        >>> [by_optimizer(tx, jnp.ones(2)) for tx in optimizers]
        [True, False]
    """

    def step(params, state, grads):
        extra = extra_args(lambda _: grads)
        updates, state = accepting(tx).update(grads, state, params, **extra)
        return optax.apply_updates(params, updates), state

    state = jax.eval_shape(tx.init, params)
    traced = jax.make_jaxpr(step)(params, state, params)
    types = jax.tree.leaves((params, state))
    indices = range(len(jax.tree.leaves(params)))
    return bool(in_step(Step.of(traced, types), indices, indices))


def in_chain(stretch: effects.Stretch, axes: Sequence[str]) -> bool:
    """Return whether a transform undoes a move, and does not exchange its own state."""
    return any(
        _in_transform(stretch, update, state, axes)
        for update, state in stretch.parts
        if jax.tree.leaves(state) and not any(update is x for x in _HARMLESS)
    )


def _in_transform(
    stretch: effects.Stretch, update: Any, state: Any, axes: Sequence[str]
) -> bool:
    def step(params, state, grads):
        updates, state = update(grads, state, params, **stretch.extra_args)
        return optax.apply_updates(params, updates), state

    try:
        traced = jax.make_jaxpr(step)(stretch.params, state, stretch.updates)
    except Exception:  # as in `effects.trace`
        return False
    types = traced.in_avals[: len(jax.tree.leaves((stretch.params, state)))]
    indices = range(len(jax.tree.leaves(stretch.params)))
    lost = in_step(Step.of(traced, types), indices, indices)
    if not lost:
        with contextlib.suppress(TypeError):  # it has no weak references, or no hash
            _HARMLESS.add(update)
    sends_arrays = any(
        collectives.is_collective(eqn, axes) and any(v.aval.shape for v in eqn.invars)
        for eqn in forms.all_equations(traced.jaxpr)
    )
    asked = effects.in_question(stretch, stretch.params)
    return not sends_arrays and not lost.keys().isdisjoint(asked)


def in_step(
    step: Step, exchanged: Sequence[int], asked: Sequence[int]
) -> dict[int, list[int]]:
    """Return the parameters whose exchange is undone, with the leaves that they read.

    Snapshots come first among these leaves.

    Args:
        step: a step of one worker.
        exchanged: the indices of the leaves that an exchange moves.
        asked: those among them to examine.
    """
    sums, types, old, new = step
    floats = [k for k, t in enumerate(types) if jnp.issubdtype(t.dtype, jnp.inexact)]
    others = {*floats} - {*exchanged}
    constants = {k for k in exchanged if new[k] == old[k]}
    trained = sum(1 << k for k in exchanged)
    lost = {}
    for p in asked:
        reads = sums.reads(new[p])
        read = [k for k in members(reads) if k in others]
        sources = [k for k in read if types[k].size >= types[p].size]
        anchors = [k for k in read if types[k].shape == types[p].shape]
        near = functools.reduce(operator.or_, _read_by_predicates(step, p), reads)
        anchors += [k for k in members(near) if k in constants and k != p]
        if not sources or any(_is_compared(step, p, k) for k in anchors):
            continue
        added = _added(step, sources)
        # A statistic that reads the parameter, as COCOB's reward does, is no bound.
        stored = added | unknowns(*(x for k in sources for x in _updated(step, k)))
        pulling = [
            k for k in anchors if reads >> k & 1 and _is_pulled(step, p, k, stored)
        ]
        if pulling:
            lost[p] = sorted(sources, key=lambda k: k not in pulling)
        elif _is_rebuilt(step, p, anchors) or not _is_read(step, p, trained, added):
            lost[p] = sources
    return lost


def _is_compared(step: Step, p: int, k: int) -> bool:
    """Return whether a constant bounds a parameter as in ``where(p > k, k, p)``."""
    both = 1 << p | 1 << k
    return step.new[k] == step.old[k] and any(
        leaves & both == both for leaves in _read_by_predicates(step, p)
    )


def _read_by_predicates(step: Step, p: int) -> list[int]:
    """Return the leaves that each predicate in a parameter's new value reads."""
    predicates = {~u for term in step.new[p] for u in term if u < 0}
    return [step.sums.reads({frozenset([u]): 1}) for u in predicates]


def _is_rebuilt(step: Step, p: int, anchors: Sequence[int]) -> bool:
    """An optimizer may subtract the old weights, and add those of its own state."""
    terms = [frozenset([k]) for k in anchors]
    return any(
        not step.sums.carries(x) >> p & 1 and 1 in map(x.get, terms)
        for x in outcomes(step.new[p])
    )


def _updated(step: Step, k: int) -> list[Sum]:
    """Return the new values of a leaf, unless the step is skipped."""
    return [x for x in outcomes(step.new[k]) if x != step.old[k]]


def _added(step: Step, sources: Sequence[int]) -> set[int]:
    """Return the unknowns that some leaves add to their own old values.

    An L2 term brings the old weights into such a gradient. That does not keep them.
    """
    sums = step.sums
    return {u for k in sources for x in _updated(step, k) for u in sums.added(x, k)}


def _is_read(step: Step, p: int, trained: int, added: set[int]) -> bool:
    """Return whether any old parameter reaches a new one."""
    new = _updated(step, p) or [step.old[p]]
    return any(step.sums.reaches(trained, x, added) for x in new)


def _is_pulled(step: Step, p: int, k: int, stored: set[int]) -> bool:
    """Return whether the move of a parameter has a term ``point - parameter``."""
    sums, types, old, new = step
    # A scalar that stays as it is may be a learning rate.
    if not (types[p].shape and _is_snapshot(step, p, k)):
        return False
    parameter = frozenset([p])
    snapshot = frozenset([k])

    def follows(x: Sum) -> bool:
        return sums.reaches(1 << p, x, stored)

    def is_bounded(x: Sum) -> bool:  # such as `start + clip(parameter - start)`
        return new[k] == old[k] and follows(x)

    def is_point(x: Sum) -> bool:
        return x != old[k] and any(
            part.get(snapshot, 0) not in (0, -part.get(parameter, 0))
            and not is_bounded(part)
            for part in _parts(sums, x, k, follows)
        )

    return any(
        part.get(parameter) == -1 and is_point(add(part, old[p]))
        for part in _parts(sums, add(new[p], old[p], -1), k, follows)
    )


def _is_snapshot(step: Step, p: int, k: int) -> bool:
    """Return whether a leaf is set only to the parameter, and not in all its steps."""
    _, types, old, new = step
    if types[k].shape != types[p].shape or unknowns(new[k]) - unknowns(new[p]) - {p, k}:
        return False
    change = add(new[k], old[k], -1)
    move = add(new[p], old[p], -1)
    pairs = zip(outcomes(change), outcomes(move), strict=True)
    if any(moves and not changes for changes, moves in pairs):
        return True

    def conditions(x: Sum) -> float:  # such as a guard, which can skip the whole step
        return min(map(len, by_predicates(x)), default=math.inf)

    return conditions(change) > conditions(move)


def _parts(
    sums: Sums, x: Sum, leaf: int, follows: Callable[[Sum], bool]
) -> Iterator[Sum]:
    """Yield the sums of a value, and those of all operands that bring it a leaf.

    If an operand ``follows`` the parameter, the others are its bounds, and are skipped.
    """
    pending = [*by_predicates(x).values()]
    seen = set()
    while pending:
        yield (part := pending.pop())
        for unknown, operands in sums.carriers(1 << leaf, part).items():
            if unknown not in seen:
                seen.add(unknown)
                for operand in [*filter(follows, operands)] or operands:
                    pending += by_predicates(operand).values()
