"""Branches that record how often they run, so that their communication is counted."""

import functools
import math
import zlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs.once import differentiable
from bagua_jax._internal.local_steps import UnequalSteps
from bagua_jax._internal.workarounds import mapped_branches

__all__ = ["increment", "switch", "update_every", "update_if", "update_one_of"]
__dir__ = __all__.copy  # tab completion shows public names only


def switch(
    index: ArrayLike,
    branches: Sequence[Callable[..., Any]],
    *operands: Any,
    shares: Sequence[float],
) -> Any:
    """Run one of the branches, and record in the program how often each runs.

    This is ``lax.switch`` inside the name scope ``branch_shares(...)``, which the
    compiled program keeps as metadata of the conditional. :mod:`bagua_jax.wire` reads
    the shares from there: the traffic of a branch that runs every fourth step is
    weighted by 1/4.

    Args:
        index: [] int, equal on all workers. If workers ran different branches around a
            collective, they would deadlock.
        branches: functions of ``operands`` with results of equal shapes and dtypes.
        *operands: arguments of the branch.
        shares: for each branch, the long-run share of steps that run it; 0 for a
            warm-up. They add up to 1.

    Returns:
        The result of the branch.

    Raises:
        ValueError: if the shares do not fit the branches or do not add up to 1.

    Example:
        >>> float(switch(1, [lambda x: x, lambda x: 2 * x], 3.0, shares=(0.75, 0.25)))
        6.0
    """
    _require_shares("switch", shares, len(branches))
    if len(branches) == 1:
        return branches[0](*operands)
    if mapped_branches.may_be_mapped(index):
        return _switch_by_updates(index, branches, operands, shares)
    index, scope = _annotated(index, shares)
    with scope:
        try:
            return lax.switch(index, branches, *operands)
        except TypeError:
            types = [jax.eval_shape(branch, *operands) for branch in branches]
            if not _only_vary_differently(*types):
                raise
        # A state that was created outside of shard_map is invariant, but some branches
        # return varying values. Cast the results of all branches to varying.
        typed = [functools.partial(_run_typed, branch, types) for branch in branches]
        return lax.switch(index, typed, *operands)


def _switch_by_updates(
    index: ArrayLike,
    branches: Sequence[Callable[..., Any]],
    operands: Sequence[Any],
    shares: Sequence[float],
) -> Any:
    """Run only those branches that some member of a ``vmap`` takes."""
    like = jax.eval_shape(branches[0], *operands)
    zeros = jax.tree.map(lambda t: jnp.zeros(t.shape, t.dtype), like)
    acts = [lambda _, branch=branch: branch(*operands) for branch in branches]
    index = jnp.clip(index, 0, len(branches) - 1)  # as in lax.switch
    return update_one_of(index, acts, replication.vary_like(zeros, like), shares=shares)


def _only_vary_differently(*types: Any) -> bool:
    """Return whether trees have one structure, but vary over different axes."""
    axes = {tuple(map(replication.varying_axes, jax.tree.leaves(x))) for x in types}
    return len({*map(jax.tree.structure, types)}) == 1 and len(axes) > 1


def _run_typed(branch: Callable[..., Any], types: Sequence[Any], *operands: Any) -> Any:
    return functools.reduce(replication.vary_like, types, branch(*operands))


def update_if(
    due: jax.Array,
    act: Callable[[Any], Any],
    carry: Any,
    *,
    shares: Sequence[float],
) -> Any:
    """Update a tree if ``due``; otherwise return it without a copy.

    It uses a loop that runs once or not at all, because XLA updates the state of a loop
    in place. A conditional would copy the tree to return it unchanged. ``jax.grad``
    works unless ``act`` has side effects; ``jax.jacfwd`` works then, too.

    Args:
        due: [] bool, equal on all workers.
        act: the update; it returns a tree with the shapes and dtypes of ``carry``.
        carry: the argument of ``act``.
        shares: the shares of steps without and with an update, as for :func:`switch`.
            An optional third share is for a warm-up, which also updates.

    Returns:
        The result of ``act``, or the carry.

    Raises:
        ValueError: if shares are not two or three numbers that add up to 1.

    Example:
        >>> float(update_if(jnp.array(True), jnp.sqrt, 9.0, shares=(0.75, 0.25)))
        3.0
    """
    _require_shares("update_if", shares, 3 if len(shares) == 3 else 2)
    if mapped_branches.may_be_mapped(due):
        act = functools.partial(_where_due, due, act)
        due = mapped_branches.for_any_member(due)
    due, scope = _annotated(due, shares)

    def loop(act, carry):
        def act_once(state):
            return jnp.zeros_like(state[0]), act(state[1])

        return lax.while_loop(lambda state: state[0], act_once, (due, carry))[1]

    def act_typed(carry):
        return replication.vary_like(act(carry), carry)

    def run():
        with scope:
            try:
                return loop(act, carry)
            except TypeError:
                new = jax.eval_shape(act, carry)
                if not _only_vary_differently(carry, new):
                    raise
            # If `act` returns values that vary between workers, the loop needs a carry
            # that is typed as varying, too.
            typed = replication.vary_like(carry, new)
            return loop(act_typed, typed)

    return differentiable(run)


def _where_due(due: jax.Array, act: Callable[[Any], Any], carry: Any) -> Any:
    return jax.tree.map(functools.partial(jnp.where, due), act(carry), carry)


def update_every(
    due: jax.Array,
    period: int,
    act: Callable[[Any], Any],
    carry: Any,
    *,
    has_warmup: bool = False,
) -> Any:
    """Update a tree on one step of every ``period``; see :func:`update_if`.

    Args:
        due: [] bool, equal on all workers; true once every ``period`` steps.
        period: at least 1; with 1 the program has no loop.
        act: the update; it returns a tree with the shapes and dtypes of ``carry``.
        carry: the argument of ``act``.
        has_warmup: whether ``due`` is true on every step at first. The warm-up is not
            counted in the long-run traffic.

    Returns:
        The result of ``act``, or the carry.
    """
    if isinstance(period, UnequalSteps):  # the runner knows which step is the last
        return act(carry) if period.place.is_last else carry
    if period == 1:
        return act(carry)
    shares = (1 - 1 / period, 1 / period, *(0,) * has_warmup)
    return update_if(due, act, carry, shares=shares)


def update_one_of(
    index: jax.Array,
    acts: Sequence[Callable[[Any], Any]],
    carry: Any,
    *,
    shares: Sequence[float],
) -> Any:
    """Update a tree by one of several functions, or by none; see :func:`update_if`.

    Args:
        index: [] int, equal on all workers; if it is not an index of ``acts``, nothing
            changes.
        acts: the updates; each returns a tree with the shapes and dtypes of ``carry``.
        carry: the argument of the selected update.
        shares: for each function, the share of steps that run it; the remaining share
            is for steps without an update.

    Returns:
        The result of the function, or the carry.

    Raises:
        ValueError: if the shares do not fit the functions, or add up to more than 1.

    Example:
        >>> halve, double = lambda x: x / 2, lambda x: 2 * x
        >>> run = lambda i: update_one_of(i, [halve, double], 6.0, shares=(0.25, 0.5))
        >>> [float(run(jnp.array(i))) for i in (0, 1, -1)]
        [3.0, 12.0, 6.0]
    """
    idle = max(0.0, 1 - math.fsum(shares))
    _require_shares("update_one_of", (*shares, idle), len(acts) + 1)
    for k, (act, share) in enumerate(zip(acts, shares, strict=True)):
        carry = update_if(index == k, act, carry, shares=(1 - share, share))
    return carry


def _require_shares(caller: str, shares: Sequence[float], count: int) -> None:
    fits = len(shares) == count and abs(math.fsum(shares) - 1) < 1e-6
    if not fits or min(shares) < 0:
        raise ValueError(
            f"{caller}: shares must be {count} numbers >= 0 that add up to 1, one for "
            f"each branch; got {tuple(shares)}."
        )


def _annotated(
    choice: ArrayLike, shares: Sequence[float]
) -> tuple[jax.Array, AbstractContextManager]:
    """Return a branch's predicate or index, and a scope that records the shares.

    JAX's compilation cache ignores scopes, so it would mix up programs that differ only
    in their shares. The predicate therefore reads a checksum of them, which XLA drops.
    """
    written = ",".join(repr(float(share)) for share in shares)
    checksum = np.int32(zlib.crc32(written.encode()) >> 1)
    choice = jnp.where(lax.eq(checksum, checksum), choice, choice)
    return choice, jax.named_scope(f"branch_shares({written})")


def increment(count: jax.Array) -> jax.Array:
    """Add one to a step counter; it saturates at the largest int32, as in optax."""
    return jnp.asarray(optax.safe_increment(count))
