"""Make an optax transform of a step on each worker's model."""

from collections.abc import Callable
from functools import partial
from itertools import cycle, islice
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks, precision, remainders, state_fields
from bagua_jax._internal.extra_args import given_to
from bagua_jax._internal.facts import Facts
from bagua_jax._internal.local_steps import LINK_RECORDS
from bagua_jax._internal.old_versions import layouts
from bagua_jax._internal.workarounds import differences
from bagua_jax.algorithms import _around, _client, _first_update
from bagua_jax.algorithms._assembly import assemble
from bagua_jax.algorithms._one_copy import Recover
from bagua_jax.primitives import AxisName, _owned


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
    recover: Recover | None = None,
    facts: Facts = Facts(),  # noqa: B008  (immutable)
) -> optax.GradientTransformationExtraArgs:
    """Make an optax transform from an algorithm's step on each worker's model.

    Args:
        caller: the algorithm, named in errors.
        init: params -> state.
        step: (x, state, plan) -> (new x, new state). ``x`` is this worker's model after
            its own optimizer step, see :func:`adapt`; ``plan`` is its bucket layout.
            It also gets ``gradient_fn``, ``full_gradient_fn`` and a :class:`Client`
            ``client``, if it has parameters of these names; see
            docs/writing_algorithms.md.
        axis_name: the workers' axis.
        bucket_bytes: target bucket size in bytes.
        warmup_steps: number of initial steps in which the models are averaged instead
            of calling ``step``. They set the model's copy to the mean model. The
            counter that ``step`` sees in its state excludes them.
        local_steps: the steps of a round; required if ``step`` asks for ``client``.
            It is 1 for an algorithm that communicates in every step.
        counter: the field that counts the steps; by default ``count``. If ``step`` asks
            for ``client``, the state needs none, and the transform keeps
            ``client.count`` in a field that is named here.
        seed: of the keys of ``client``; by default the run's, or 0.
        model_copy: a field of the state that ``init`` fills with the parameters, or
            with a tuple of copies. The first update takes them again, in case weights
            were loaded in between. A warm-up takes a field ``anchor`` by default.
            Write ``SharedCopy(name)`` if the copies must start equal on all workers.
        recover: (state, restart) -> state; see ``gradients.transform``.
        facts: what the algorithm guarantees.
    """

    def step_from_updates(updates, state, params, plan, **extra_args):
        bound = given_to(step, extra_args, caller)
        return bound(adapt(params, updates, axis_name), state, plan)

    rounds = _client.Rounds(
        axis_name=axis_name,
        bucket_bytes=bucket_bytes,
        local_steps=local_steps,
        warmup_steps=warmup_steps,
        counter=counter,
        seed=seed,
        sees_updates=False,
    )
    tx = _build(caller, init, step_from_updates, rounds, model_copy)
    return assemble(
        caller,
        tx,
        rounds,
        has_client=_client.is_asked_by(step, positional=3),
        has_equal_results=False,
        recover=recover,
        facts=facts,
        model_copy=model_copy,
    )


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
    recover: Recover | None = None,
    facts: Facts = Facts(),  # noqa: B008  (immutable)
) -> optax.GradientTransformationExtraArgs:
    """Make an optax transform like :func:`transform`, from a four-argument step.

    ``step`` is (updates, state, params, plan) -> (new x, new state), with the
    optimizer's updates and the parameters before them.
    """
    rounds = _client.Rounds(
        axis_name=axis_name,
        bucket_bytes=bucket_bytes,
        local_steps=local_steps,
        warmup_steps=warmup_steps,
        counter=counter,
        seed=seed,
    )
    tx = _build(caller, init, step, rounds, model_copy)
    return assemble(
        caller,
        tx,
        rounds,
        has_client=_client.is_asked_by(step, positional=4),
        has_equal_results=False,
        recover=recover,
        facts=facts,
        model_copy=model_copy,
    )


def _build(
    caller: str,
    init: Callable[[Any], Any],
    step: Callable[..., tuple[Any, Any]],
    rounds: _client.Rounds,
    model_copy: str | None,
) -> optax.GradientTransformationExtraArgs:
    """Add late loading, the warm-up and rounding to a four-argument step."""
    axis_name = rounds.axis_name
    checks.require_options(
        caller, bucket_bytes=rounds.bucket_bytes, warmup_steps=rounds.warmup_steps
    )

    def init_fn(params):
        checks.require_floats(params, caller)
        return remainders.start(init(params), params, axis_name)

    def update_fn(updates, state, params: Any = None, **extra_args):
        checks.require_weights(updates, params, axis_name, caller)
        roles = state_fields.roles_of(
            state, rounds.counter, model_copy, sees_params=rounds.sees_updates
        )
        client = extra_args.get("client")
        client = client if isinstance(client, _client.Client) else None
        plan = buckets.plan(params, rounds.bucket_bytes, axis_name)
        given = given_to(step, extra_args, caller)

        def checked(*args):
            return checks.pair_of(given(*args), params, caller, "model")

        bound = checked

        def trace_step(state, params):
            extra = extra_args | ({"client": client._for_a_trace()} if client else {})
            state, params = remainders.as_seen_by_step(state, params)
            given_to(step, extra, caller)(updates, state, params, plan)

        if model_copy:
            state = _first_update.renewed(
                state,
                model_copy,
                params,
                axis_name,
                caller=caller,
                count=client.count if client else None,
                roles=roles,
                step=trace_step,
            )
        if steps := rounds.warmup_steps:
            bound = _with_warmup(bound, steps, axis_name, roles, client, caller)
        needs_count = not rounds.counter and remainders.has_narrow(params)
        x, state = remainders.update(
            lambda state, params: bound(updates, state, params, plan),
            updates,
            state,
            params,
            axis_name,
            roles,
            client._steps_taken() if client and needs_count else None,
        )
        return updates_to(x, params, updates), state

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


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
        if remainders.has_narrow(params) or hasattr(state, "remainder"):
            return rounding.update(updates, state, params)
        plan = buckets.plan(params, bucket_bytes, axis_name)
        x, state = step(primitives.worker_local(params, axis_name), state, plan)
        moves = optax.tree.add(optax.tree.sub(x, params), updates)
        return optax.tree.cast_like(moves, updates), state

    return optax.GradientTransformationExtraArgs(rounding.init, update_fn)


def transform_around(
    caller: str,
    optimizer: optax.GradientTransformation,
    correct: _around.Correct,
    init: Callable[[Any], Any],
    step: Callable[..., tuple[Any, Any]],
    axis_name: AxisName,
    *,
    local_steps: int,
) -> optax.GradientTransformationExtraArgs:
    """Do :func:`transform` for an algorithm that also acts before its optimizer.

    Its state needs the fields ``count`` and ``anchor``, a copy of the model that is
    equal on all workers. The transform's state is a pair, with the optimizer's first.
    For configs, also give ``correct`` to ``@algorithm(corrects=...)``.

    Args:
        caller: the algorithm, named in errors.
        optimizer: the workers' optimizer.
        correct: (gradient, state, params) -> the gradient for the optimizer.
        init: params -> state.
        step: as in :func:`transform`.
        axis_name: the workers' axis.
        local_steps: the steps of a round.
    """
    if not isinstance(optimizer, optax.GradientTransformation):
        raise ValueError(
            f"{caller}: optimizer must be an optax transform, got {optimizer!r}. "
            f"Write {caller}(optax.sgd(0.1), ...)."
        )
    exchange = partial(
        transform,
        caller,
        init,
        step,
        axis_name,
        local_steps=local_steps,
        counter="count",
    )
    if optimizer is _around.APART:
        return exchange(model_copy=state_fields.SharedCopy("anchor"))
    chain = _around.around(correct, optimizer, exchange())

    def update(updates, state: Any, params: Any = None, **extra_args):
        checks.require_weights(updates, params, axis_name, caller)
        # Steps are faster if the anchor is renewed before the correction reads it.
        own = _first_update.renewed(
            state[1], "anchor", params, axis_name, caller=caller
        )
        return chain.update(updates, (state[0], own), params, **extra_args)

    return optax.GradientTransformationExtraArgs(chain.init, update)


def drift(state: Any, params: optax.Params) -> optax.Updates:
    """Return ``params - state.anchor`` without the rounding of 16-bit parameters.

    It serves ``correct`` of :func:`transform_around`.
    """
    state, y = remainders.as_seen_by_step(state, params)
    # A 16-bit model without remainders starts each round at the rounded anchor.
    x = jax.tree.map(
        lambda x, y: remainders.rounded(x, jnp.result_type(y)), state.anchor, y
    )
    return optax.tree.sub(y, x)


def _with_warmup(
    step: Callable[..., Any],
    warmup_steps: int,
    axis_name: AxisName,
    roles: state_fields.Roles,
    client: _client.Client | None,
    caller: str,
) -> Callable[..., tuple[Any, Any]]:
    """Average the models after each step of a warm-up; then call ``step``."""
    numbers = client._briefing.numbers if client else {}  # of `client.record`
    branch = client._in_a_branch() if client else lambda function: function

    def with_count(state, count):
        return state_fields.changed(state, roles.counter, lambda _: count)

    def step_or_warm_up(updates, state, params, plan):
        @branch
        def regular_step(carry):
            x, new = step(updates, carry[1], params, plan)
            return x, new, {name: numbers[name] for name in carry[2]}

        @branch
        def warm_up(carry):
            x, old, recorded = carry
            mean = primitives.exact_mean(x, plan, axis_name=axis_name)
            new = state_fields.changed(old, roles.model_copy, partial(_copies, mean))
            if client:  # the step does not run, so it cannot record this mean
                links = [name for name in LINK_RECORDS if name in recorded]
                size = sum(leaf.nbytes for leaf in jax.tree.leaves(x))
                client.record(**dict.fromkeys(links, float(size)))
                recorded = recorded | {name: numbers[name] for name in links}
            return primitives.worker_local(mean, axis_name), new, recorded

        if client and roles.counter not in state_fields.read(state):
            count = client.count
        else:
            count = roles.count(state, "warmup_steps", caller)
        after_warmup = jnp.asarray(count) - warmup_steps
        shifted = with_count(state, after_warmup)
        x, new, recorded = branches.update_one_of(
            (after_warmup < 0).astype(jnp.int32),
            [regular_step, warm_up],
            (adapt(params, updates, axis_name), shifted, dict(numbers)),
            shares=(1, 0),
        )
        numbers.update(recorded)
        return x, with_count(new, branches.increment(count))

    return step_or_warm_up


def _copies(model: optax.Params, like: Any) -> Any:
    """Return a model in the form and the types of one copy, or of a tuple of copies."""
    leaves, structure = jax.tree.flatten(like)
    parts = jax.tree.leaves(like, is_leaf=layouts.is_own_part)
    weights = jax.tree.leaves(_owned.in_form_of(parts[0], model)) if parts else []
    copies = structure.unflatten(islice(cycle(weights), len(leaves)))
    return primitives.vary_like(optax.tree.cast_like(copies, like), like)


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
