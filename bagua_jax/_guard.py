"""Keep values that are not finite out of an algorithm's memory.

A trainer that skips a bad step does not restore that memory, and a NaN in a residual or
a momentum would spoil every later step. So the algorithm keeps its old arrays whenever
its result is not finite. The result itself is not changed.

The result is equal on all workers, so they decide alike without a message. Nothing
branches, so the collectives can still overlap with compute. The verdict comes last, so
the old and the new state are in memory together.
"""

import functools
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import facts, replication
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax._internal.workarounds.tracing import traced_once
from bagua_jax.compressors.numerics import all_finite, is_finite

_Update = Callable[..., Any]

_IS_OFF = jax.make_user_context(False)


def off() -> AbstractContextManager:
    """Trace algorithms without their guards, such as inside another guard."""
    return _IS_OFF(True)


def unguarded[Transform: optax.GradientTransformation](tx: Transform) -> Transform:
    """Return a transform that runs without any guard, and is otherwise the same."""
    known = facts.of(tx)._replace(is_guarded=True)
    new = tx._replace(update=_wrapped(_unguarded_update, tx.update, known))
    getattr(new, "__dict__", {}).update(getattr(tx, "__dict__", {}))
    return new


def guarded(update: _Update, axis_name: AxisName) -> _Update:
    """Guard an ``update`` whose result is equal on all workers.

    Counters and keys advance in a bad step too. If they depended on the gradients, a
    ``vmap`` over seeds would run both sides of every branch.
    """
    return _wrapped(_guarded_update, update, axis_name)


def for_placement(update: _Update, placement: str, axis_name: AxisName) -> _Update:
    """Give the guard of its place to an ``update`` that no builder has guarded."""
    if placement == "local optimizer":
        return _wrapped(_local_update, update)
    return update if placement == "weight" else guarded(update, axis_name)


@traced_once
def kept(is_good: jax.Array, new: jax.Array, old: jax.Array) -> jax.Array:
    """Return the new array of a state after a good step, and else the old one.

    An algorithm with a delay shows a NaN that it has stored in an earlier step. Such an
    element is not restored: it takes its new value, or 0 if that is not finite either.
    """
    old = old.astype(new.dtype)
    if jnp.issubdtype(new.dtype, jnp.inexact):
        old = jnp.where(is_finite(old), old, jnp.where(is_finite(new), new, 0))
    return jnp.where(is_good, new, old)


def _wrapped(wrapper: _Update, update: _Update, *options: Any) -> _Update:
    bound = functools.partial(wrapper, update, *options)
    return functools.update_wrapper(bound, update)


def _unguarded_update(update: _Update, _: facts.Facts, /, *args, **kwargs) -> Any:
    with off():
        return update(*args, **kwargs)


def _guarded_update(
    update: _Update,
    axis_name: AxisName,
    /,
    updates: Any,
    state: Any,
    *args,
    **kwargs,
) -> tuple[Any, Any]:
    with off():
        result, new = update(updates, state, *args, **kwargs)
    if not _IS_OFF.value and jax.tree.structure(new) == jax.tree.structure(state):
        new = _kept_state(result, new, state, axis_name)
    return result, new


def _kept_state(result: Any, new: Any, old: Any, axis_name: AxisName) -> Any:
    """Restore the memory in a state if the result is not finite."""
    if not any(map(_is_memory, jax.tree.leaves(new), jax.tree.leaves(old))):
        return new
    arrays, structure = jax.tree.flatten(result)
    flags = [all_finite(x) if _is_inexact(x) else jnp.array(True) for x in arrays]
    if not replication.has_untyped_axes(axis_name):
        return _kept_by(flags, new, old)

    # Each leaf may be sharded or replicated over a further axis. Its copies only stay
    # equal if its memory depends on no other leaf.
    def is_like_result(node):
        try:
            structure.flatten_up_to(node)
        except (TypeError, ValueError):
            return False
        return True

    def by_leaf(new, old):
        if not is_like_result(new):
            return _kept_by(flags, new, old)
        rows = zip(flags, *map(structure.flatten_up_to, (new, old)), strict=True)
        return structure.unflatten([_kept_by([flag], *pair) for flag, *pair in rows])

    return jax.tree.map(by_leaf, new, old, is_leaf=is_like_result)


def _kept_by(flags: Sequence[jax.Array], new: Any, old: Any) -> Any:
    """Select each array by those flags that vary over no more axes than it does."""

    @functools.cache
    def verdict(axes):
        own = (flag for flag in flags if replication.varying_axes(flag) <= axes)
        # Otherwise each kernel that reads the verdict would combine all flags again.
        return stored(functools.reduce(jnp.logical_and, own, jnp.array(True)), on="all")

    def select(new, old):
        if not _is_memory(new, old):
            return new
        return kept(verdict(replication.varying_axes(new)), new, jnp.asarray(old))

    return jax.tree.map(select, new, old)


def _is_memory(new: Any, old: Any) -> bool:
    """Return whether a step has changed an array that is no counter and no key."""
    if new is old or not isinstance(new, jax.Array) or new.shape != jnp.shape(old):
        return False
    is_table = new.ndim > 0 and not jnp.issubdtype(new.dtype, jax.dtypes.prng_key)
    return new.size > 0 and (_is_inexact(new) or is_table)


def _is_inexact(x: Any) -> bool:
    return jnp.issubdtype(jax.typeof(x).dtype, jnp.inexact)


def _local_update(
    update: _Update, /, updates: Any, state: Any, params: Any = None, **kwargs
) -> tuple[Any, Any]:
    """Guard an optimizer whose workers have different results.

    They cannot agree on a verdict without a message, and a worker that went back alone
    would break what it shares with its peers. So the algorithm gets 0 for a bad element
    of the gradient, and only this worker's result has the NaN. Once that has reached
    the worker's model, the step was not skipped, and the NaN spreads to all workers.
    """

    def form(tree):
        leaves, structure = jax.tree.flatten(tree)
        return structure, [_is_inexact(x) and jnp.shape(x) for x in leaves]

    found = form(updates)
    if _IS_OFF.value or found != form(params) or False in found[1]:
        return update(updates, state, params, **kwargs)  # it reports a misuse itself
    is_bad = jax.tree.map(lambda g, x: ~is_finite(g) & is_finite(x), updates, params)

    def replaced(tree, value):
        return jax.tree.map(lambda bad, x: jnp.where(bad, value, x), is_bad, tree)

    result, state = update(replaced(updates, 0), state, params, **kwargs)
    return replaced(result, jnp.nan), state
