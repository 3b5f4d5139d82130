"""Make an optax transform of a step on each worker's model."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks, precision, remainders
from bagua_jax._internal.extra_args import given_to
from bagua_jax._internal.workarounds import differences
from bagua_jax.algorithms import _client, _first_update
from bagua_jax.algorithms.weights._averages import average
from bagua_jax.primitives import AxisName


def transform(
    caller: str,
    init: Callable[[Any], Any],
    step: Callable[..., tuple[Any, Any]],
    axis_name: AxisName,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
    *,
    local_steps: int | None = None,
    counter: str | None = None,
    seed: int | None = None,
    model_copy: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Make an optax transform from an algorithm's step on each worker's model.

    Args:
        caller: the algorithm, named in errors.
        init: params -> state.
        step: (x, state, plan) -> (new x, new state). ``x`` is this worker's model after
            its own optimizer step, see :func:`adapt`; ``plan`` is its bucket layout.
            It also gets ``gradient_fn``, ``full_gradient_fn`` and a :class:`Client`
            ``client``, if it has parameters of these names; see docs/own_algorithm.md.
        axis_name: the workers' axis.
        bucket_bytes: target bucket size in bytes.
        warmup_steps: number of initial steps in which the models are averaged instead
            of calling ``step``. The state needs a field ``count``; the value that
            ``step`` sees excludes the warm-up. If the state has a field ``anchor``, the
            warm-up sets it to the mean model.
        local_steps: the steps of a round; required if ``step`` asks for ``client``.
        counter: a field of the state in which the transform keeps ``client.count``. By
            default it keeps that beside the state.
        seed: of the keys of ``client``; by default the run's, or 0.
        model_copy: a field of the state that ``init`` fills with the parameters, or
            with a tuple of copies. The first update takes them again, in case weights
            were loaded in between. Unless ``step`` asks for ``client``, the state needs
            a field ``count``.
    """

    def step_from_updates(updates, state, params, plan, **extra_args):
        bound = given_to(step, extra_args, caller)
        return bound(adapt(params, updates, axis_name), state, plan)

    tx = transform_updates(
        caller,
        init,
        step_from_updates,
        axis_name,
        bucket_bytes,
        warmup_steps,
        model_copy=model_copy,
    )
    if not _client.is_asked_by(step, positional=3):
        return tx
    rounds = _client.Rounds(
        axis_name=axis_name,
        bucket_bytes=bucket_bytes,
        local_steps=local_steps,
        warmup_steps=warmup_steps,
        counter=counter,
        seed=seed,
        sees_updates=False,
    )
    return _client.supplying(tx, caller, rounds)


def transform_updates(
    caller: str,
    init: Callable[[Any], Any],
    step: Callable[..., tuple[Any, Any]],
    axis_name: AxisName,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
    *,
    local_steps: int | None = None,
    counter: str | None = None,
    seed: int | None = None,
    model_copy: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Make an optax transform like :func:`transform`, from a four-argument step.

    ``step`` is (updates, state, params, plan) -> (new x, new state), with the
    optimizer's updates and the parameters before them.
    """
    checks.require_options(caller, bucket_bytes=bucket_bytes, warmup_steps=warmup_steps)

    def init_fn(params):
        checks.require_floats(params, caller)
        return remainders.start(init(params), params, axis_name)

    def update_fn(updates, state, params: Any = None, **extra_args):
        checks.require_weights(updates, params, axis_name, caller)
        if model_copy:
            client = extra_args.get("client")
            count = client.count if isinstance(client, _client.Client) else None
            state = _first_update.renewed(
                state, model_copy, params, axis_name, caller=caller, count=count
            )
        plan = buckets.plan(params, bucket_bytes, axis_name)
        bound = given_to(step, extra_args, caller)
        if warmup_steps:
            bound = _with_warmup(bound, warmup_steps, axis_name)
        x, state = remainders.update(
            lambda state, params: bound(updates, state, params, plan),
            updates,
            state,
            params,
            axis_name,
        )
        if hasattr(state, "_shifted"):
            x, state = remainders.follow_narrow_moves(x, state, params, updates)
        return updates_to(x, params, updates), state

    tx = optax.GradientTransformationExtraArgs(init_fn, update_fn)
    if not _client.is_asked_by(step, positional=4):
        return tx
    rounds = _client.Rounds(
        axis_name=axis_name,
        bucket_bytes=bucket_bytes,
        local_steps=local_steps,
        warmup_steps=warmup_steps,
        counter=counter,
        seed=seed,
    )
    return _client.supplying(tx, caller, rounds)


def transform_before_updates(
    caller: str,
    init: Callable[[Any], Any],
    step: Callable[..., tuple[Any, Any]],
    axis_name: AxisName,
    bucket_bytes: int,
) -> optax.GradientTransformationExtraArgs:
    """Do :func:`transform`, but add the optimizer's updates after the step.

    If the step leaves wide parameters as they are, the updates pass bit for bit.
    """

    def step_and_adapt(updates, state, params, plan):
        x = primitives.worker_local(precision.wide(params), axis_name)
        x, state = step(x, state, plan)
        return adapt(x, updates, axis_name), state

    rounding = transform_updates(caller, init, step_and_adapt, axis_name, bucket_bytes)

    def update_fn(updates, state, params: Any = None, **extra_args):
        checks.require_weights(updates, params, axis_name, caller)
        is_narrow = any(map(remainders.is_narrow, jax.tree.leaves(params)))
        if is_narrow or hasattr(state, "remainder"):
            return rounding.update(updates, state, params)
        plan = buckets.plan(params, bucket_bytes, axis_name)
        x, state = step(primitives.worker_local(params, axis_name), state, plan)
        moves = optax.tree.add(optax.tree.sub(x, params), updates)
        return optax.tree.cast_like(moves, updates), state

    return optax.GradientTransformationExtraArgs(rounding.init, update_fn)


def _with_warmup(step: Callable[..., Any], warmup_steps: int, axis_name: AxisName):
    """Average the models after each step of a warm-up; then call ``step``."""

    def step_or_warm_up(updates, state, params, plan):
        def regular_step(carry):
            return step(updates, carry[1], params, plan)

        def warm_up(carry):
            mean, old = average(carry[0], plan, axis_name), carry[1]
            return mean, old._replace(anchor=mean) if "anchor" in old._fields else old

        shifted_state = state._replace(count=state.count - warmup_steps)
        x, new = branches.update_one_of(
            (shifted_state.count < 0).astype(jnp.int32),
            [regular_step, warm_up],
            (adapt(params, updates, axis_name), shifted_state),
            shares=(1, 0),
        )
        return x, new._replace(count=branches.increment(state.count))

    return step_or_warm_up


def worker_copy(params: Any, axis_name: AxisName) -> Any:
    """Copy a tree for use in a state: float32 or wider, typed as worker-local."""
    return primitives.worker_local(precision.copy(params), axis_name)


def adapt(params: Any, updates: Any, axis_name: AxisName) -> Any:
    """Return ``params + updates`` in float32 or wider, typed as worker-local."""
    return primitives.worker_local(differences.add(params, updates), axis_name)


def updates_to(x: Any, params: Any, updates: Any) -> Any:
    """Return updates from ``params`` to ``x``, in the dtypes of ``updates``."""
    moves = optax.tree.cast_like(optax.tree.sub(x, params), updates)
    return differences.remember(moves, x, params)
