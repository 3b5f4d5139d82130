"""Run a transform of optax on values that differ between workers."""

import functools
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import jaxprs, replication
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs import differing


def transform(
    tx: optax.GradientTransformation, axis_name: replication.AxisName
) -> optax.GradientTransformationExtraArgs:
    """Type all arguments and results of a transform as worker-local."""
    tx = optax.with_extra_args_support(tx)

    def init_fn(params):
        own = replication.worker_local(params, axis_name)
        return replication.worker_local(tx.init(own), axis_name)

    def update_fn(updates, state, params=None, **extra_args):
        own = replication.worker_local((updates, state, params), axis_name)
        try:
            results = tx.update(*own, **extra_args)
        except TypeError as error:
            if not replication.has_unequal_axes(error):
                raise
            # A branch or a loop inside tx has constants, which are not typed as
            # varying. Run tx again with all values typed as varying.
            own = (*own, replication.worker_local(extra_args, axis_name))
            update = lambda u, s, p, extra: tx.update(u, s, p, **extra)  # noqa: E731
            results = jaxprs.run_varying(update, own, replication.manual_axes())
        return replication.worker_local(results, axis_name)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def with_lasting_types(
    tx: optax.GradientTransformation, *, has_plain_counters: bool
) -> optax.GradientTransformationExtraArgs:
    """Give an optimizer's state, from ``init`` on, the types that it keeps.

    It is for worker-local parameters. A leaf varies if ``init`` or any step makes it
    differ, such as NovoGrad's norms. Unlike in :func:`transform`, the others stay
    shared. Checkpoints hold them once, and under ``vmap`` a branch on a shared counter
    stays a branch.

    Args:
        tx: the optimizer.
        has_plain_counters: whether its scalar integers are known to count every step.
            If only these are shared, ``init`` saves a trace of the update.
    """
    tx = optax.with_extra_args_support(tx)

    def is_settled(x):
        is_counter = not jnp.ndim(x) and jnp.issubdtype(jnp.result_type(x), jnp.integer)
        return replication.varying_axes(x) or (has_plain_counters and is_counter)

    def init_fn(params):
        state = tx.init(params)
        axes = _axes_of(params)
        if not axes or all(map(is_settled, jax.tree.leaves(state))):
            return state
        return _typed_as_after_steps(tx, state, params, axes)

    def update_fn(updates, state, params=None, **extra):
        update = functools.partial(tx.update, **extra)
        try:
            return update(updates, state, params)
        except TypeError as error:  # a branch or a loop has constants
            if not replication.has_unequal_axes(error):
                raise
        axes = _axes_of(updates)
        state = _typed_as_after_steps(tx, state, params, axes)
        shared = False, jax.tree.map(lambda x: not replication.varying_axes(x), state)
        return jaxprs.run_varying(update, (updates, state, params), axes, shared)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _axes_of(tree: Any) -> tuple[str, ...]:
    """Return the axes over which any leaf is typed as varying."""
    each = map(replication.varying_axes, jax.tree.leaves(tree))
    return tuple(sorted(frozenset().union(*each)))


def _typed_as_after_steps(
    tx: optax.GradientTransformation,
    state: optax.OptState,
    params: Any,
    axes: tuple[str, ...],
) -> optax.OptState:
    """Let the leaves vary that parameters and gradients over these axes can reach."""

    def step(state, params, grads):
        extra = extra_args(lambda _: grads)
        return accepting(tx).update(grads, state, params, **extra)[1]

    def untyped(x):
        aval = jax.typeof(x)
        return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)

    leaves, structure = jax.tree.flatten(state)
    own = replication.worker_local(params, axes)
    with warnings.catch_warnings(action="ignore"):  # the step shows them
        try:  # a collective or an algorithm inside of tx needs the types
            traced = jax.make_jaxpr(step)(state, own, own)
        except TypeError as error:
            if not replication.has_unequal_axes(error):
                raise
            traced = jax.make_jaxpr(step)(*jax.tree.map(untyped, (state, own, own)))
    inputs = [
        replication.varying_axes(old) | replication.varying_axes(new)
        for old, new in zip(leaves, traced.out_avals, strict=False)
    ]
    inputs += [frozenset(axes)] * (len(traced.in_avals) - len(leaves))
    found = differing.after_all_steps(traced, inputs, len(leaves))
    return structure.unflatten(
        replication.worker_local(jnp.asarray(x), tuple(sorted(over))) if over else x
        for x, over in zip(leaves, found, strict=True)
    )
