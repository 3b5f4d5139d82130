"""Wrap the ``update`` of an algorithm, for both builders, once and in one order.

From the outside in, an update passes the recovery from a restart, the check of later
transforms, the guard against NaN, and the supply of ``client``. The guard is inside the
recovery, so that a bad step goes back to the recovered state.
"""

from collections.abc import Callable
from typing import Any

import optax

from bagua_jax import _guard
from bagua_jax._internal.facts import Facts, stated
from bagua_jax._internal.in_optax import place
from bagua_jax.algorithms import _client, _one_copy
from bagua_jax.algorithms._one_copy import Recover


def assemble(
    caller: str,
    tx: optax.GradientTransformationExtraArgs,
    rounds: _client.Rounds,
    *,
    has_client: bool,
    has_equal_results: bool,
    recover: Recover | None,
    facts: Facts,
    model_copy: str | None = None,
    finish: Callable[[Any], Any] | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Apply the wrappers that an algorithm needs; see ``gradients.transform``.

    Only workers with equal results can agree on a bad step, so only they get the guard.
    """
    if not isinstance(facts, Facts):
        raise ValueError(
            f"{caller}: facts must be a bagua_jax.entries.Facts, got {facts!r}. Write "
            "Facts(hides_nothing=True), for example."
        )
    if has_client:
        tx = _client.supplying(tx, caller, rounds)
    inner = tx.update
    if has_equal_results and not facts.is_guarded:
        inner = _guard.guarded(inner, rounds.axis_name)
        facts = facts._replace(is_guarded=True)

    def update(updates, state, params=None, **extra_args):
        if facts.if_undone:
            place.require_none_undone(caller, updates, facts.if_undone)
        result, state = inner(updates, state, params, **extra_args)
        return result, _client.on_own_state(finish, state) if finish else state

    tx = tx._replace(update=update)
    if recover:
        tx = _one_copy.recovering(tx, recover, rounds.axis_name, caller)
    return stated(tx, facts._replace(model_copy=str(model_copy or "")))
