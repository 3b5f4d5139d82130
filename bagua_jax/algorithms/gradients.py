"""Build the optax transform of an algorithm that exchanges gradients."""

from collections.abc import Callable
from typing import Any

import optax

from bagua_jax import _guard, buckets
from bagua_jax._internal import checks
from bagua_jax._internal.extra_args import given_to
from bagua_jax.algorithms import _client
from bagua_jax.primitives import AxisName

__all__ = ["transform"]


def transform(
    caller: str,
    init: Callable[[Any], Any],
    step: Callable[..., tuple[Any, Any]],
    axis_name: AxisName,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    *,
    seed: int | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Make an optax transform from an algorithm's step on each worker's gradient.

    If the updates are not finite, the state keeps its old arrays; counters and keys
    advance. This costs no message, because the updates are equal on all workers.

    Args:
        caller: the algorithm, named in errors.
        init: params -> state.
        step: (gradients, state, params, plan) -> (updates, new state). ``plan`` is the
            bucket layout of the gradients. The updates are cast to their dtypes.
            It also gets ``gradient_fn``, ``full_gradient_fn`` and ``client``, if it has
            parameters of these names; see docs/own_algorithm.md.
        axis_name: the workers' axis.
        bucket_bytes: target bucket size in bytes.
        seed: of the keys of ``client``; by default the run's, or 0.
    """
    checks.require_options(caller, bucket_bytes=bucket_bytes)

    def init_fn(params):
        checks.require_floats(params, caller)
        return init(params)

    def update_fn(updates, state, params=None, **extra_args):
        checks.require_gradients(updates, None, axis_name, caller)
        params = checks.params_for(updates, state, params, init, caller)
        plan = buckets.plan(updates, bucket_bytes, axis_name)
        bound = given_to(step, extra_args, caller)
        result = bound(updates, state, params, plan)
        new_updates, state = checks.pair_of(result, updates, caller, "updates")
        return optax.tree.cast_like(new_updates, updates), state

    tx = optax.GradientTransformationExtraArgs(init_fn, update_fn)
    if _client.is_asked_by(step, positional=4):
        rounds = _client.Rounds(
            axis_name=axis_name,
            bucket_bytes=bucket_bytes,
            local_steps=1,
            counter=None,
            seed=seed,
        )
        tx = _client.supplying(tx, caller, rounds)
    return tx._replace(update=_guard.guarded(tx.update, axis_name))
