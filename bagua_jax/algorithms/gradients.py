"""Build the optax transform of an algorithm that exchanges gradients."""

from collections.abc import Callable
from typing import Any

import optax

from bagua_jax import buckets
from bagua_jax._internal import checks
from bagua_jax._internal.extra_args import given_to
from bagua_jax.primitives import AxisName

__all__ = ["transform"]


def transform(
    caller: str,
    init: Callable[[Any], Any],
    step: Callable[..., tuple[Any, Any]],
    axis_name: AxisName,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    """Make an optax transform from an algorithm's step on each worker's gradient.

    Args:
        caller: the algorithm, named in errors.
        init: params -> state.
        step: (gradients, state, params, plan) -> (updates, new state). ``plan`` is the
            bucket layout of the gradients. The updates are cast to their dtypes.
            It also gets ``gradient_fn`` and ``full_gradient_fn``, if it has parameters
            of these names; see docs/own_algorithm.md.
        axis_name: the workers' axis.
        bucket_bytes: target bucket size in bytes.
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
        new_updates, state = bound(updates, state, params, plan)
        return optax.tree.cast_like(new_updates, updates), state

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
