"""Skip optimizer steps with NaNs or infinities, on all workers alike."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import _guard, branches, primitives
from bagua_jax._internal import checks
from bagua_jax.compressors import numerics
from bagua_jax.primitives import AxisName

__all__ = ["SkipNotFiniteState", "skip_not_finite"]


class SkipNotFiniteState(NamedTuple):
    """State of :func:`skip_not_finite`; only the inner state may vary by worker."""

    inner_state: Any  # state of tx after the last step that was not skipped
    last_finite: jax.Array  # [] bool, whether the last step was finite on all workers
    skipped: jax.Array  # [] int32, number of steps that were not finite, since init
    consecutive: jax.Array  # [] int32, current number of skipped steps in a row
    # [] bool, whether more than max_consecutive steps in a row were skipped; if so, all
    # later updates are NaN.
    gave_up: jax.Array


def skip_not_finite(
    tx: optax.GradientTransformation,
    axis_name: AxisName,
    max_consecutive: int | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Skip a step on all workers if a value on any worker is not finite.

    .. math:: (u_i, s_i) = \mathrm{tx}(g_i, s_i^{old}),\quad
        (u_i, s_i) \leftarrow (0, s_i^{old}) \text{ on every } i
        \text{ if any } g_j \text{ or } u_j \text{ is not finite}

    Here :math:`g_i`, :math:`u_i` and :math:`s_i` are the gradient, the update and the
    state of worker i.

    Wrap the whole optimizer chain with this transform. The exchange always runs,
    because workers that branch differently would deadlock; in a skipped step its result
    is discarded. The *whole* state is restored: error feedback, replicas, moments, keys
    and counters. Training continues as if the step had not happened, bit for bit.

    Gradients and updates are checked. The state is not checked, because some optimizers
    keep infinities there on purpose. If only a worker's *loss* is not finite, the step
    is not skipped.

    An exchange inside the backward pass (:mod:`bagua_jax.overlap`) returns its state
    next to the gradients. Guard the optimizer, and roll that state back with it::

        keep = lambda new, old: jnp.where(opt_state.last_finite, new, old)
        exchange_state = jax.tree.map(keep, new_exchange_state, exchange_state)

    Args:
        tx: a chain with our transforms, or any other transform.
        axis_name: the axis, or axes, of the workers; it must cover all workers.
        max_consecutive: maximum number of skipped steps in a row. After one more,
            ``gave_up`` is true and all later updates are NaN, so that any loop notices;
            the inner state stays that of the last good step. ``None`` means no limit.

    Returns:
        The transform, with a :class:`SkipNotFiniteState`. Updates that are equal on all
        workers in ``tx`` stay typed as equal.

    Communication:
        The same as ``tx``, plus one all-reduce of 4 bytes per step, which XLA combines
        with the all-reduce of ``gradient_allreduce``. There is none if JAX's
        types show that gradients and updates are equal on all workers. If this
        transform wraps :func:`bagua_jax.accumulate`, it drops only a bad micro-batch
        and needs one all-reduce per micro-batch. If ``accumulate`` wraps it, it drops
        the whole step.

    Raises:
        ValueError: if max_consecutive is not an integer >= 0.
        NameError: in ``update``, if the axis is not mapped.

    Example:
        >>> tx = skip_not_finite(optax.sgd(0.5, momentum=0.9), "workers")
        >>> def two_steps(gradient):
        ...     _, state = tx.update(gradient, tx.init(0.0))
        ...     update, state = tx.update(jnp.float32(1), state)
        ...     return update, state.skipped
        >>> gradients = jnp.array([1.0, jnp.nan])  # two workers' first gradients
        >>> updates, skipped = jax.vmap(two_steps, axis_name="workers")(gradients)
        >>> updates.tolist(), skipped.tolist()
        ([-0.5, -0.5], [1, 1])
    """
    if max_consecutive is not None:
        checks.require_at_least(
            "skip_not_finite",
            "max_consecutive",
            max_consecutive,
            0,
            "0 allows no bad step, None allows any number.",
        )
    tx = optax.with_extra_args_support(tx)

    def init_fn(params):
        return SkipNotFiniteState(
            inner_state=tx.init(params),
            last_finite=jnp.ones([], bool),
            skipped=jnp.zeros([], jnp.int32),
            consecutive=jnp.zeros([], jnp.int32),
            gave_up=jnp.zeros([], bool),
        )

    def update_fn(updates, state, params=None, **extra_args):
        with _guard.off():
            outcome, inner_state = tx.update(
                updates, state.inner_state, params, **extra_args
            )
        finite = primitives.all_true(
            [*_finite(updates), *_finite(outcome)], axis_name=axis_name
        )
        consecutive = jnp.where(finite, 0, branches.increment(state.consecutive))
        gave_up = state.gave_up
        if max_consecutive is not None:
            gave_up = gave_up | (consecutive > max_consecutive)
        taken = finite & ~gave_up

        def guard_update(u):
            zero = jnp.zeros_like(u)
            if not jnp.issubdtype(u.dtype, jnp.inexact):
                return jnp.where(taken, u, zero)
            return jnp.where(taken, u, jnp.where(gave_up, jnp.nan, zero))

        # Use a select instead of a branch, because a select accepts values of different
        # varying types and cannot deadlock.
        select = lambda new, old: jnp.where(taken, new, old)  # noqa: E731
        skipped = branches.increment(state.skipped)
        return jax.tree.map(guard_update, outcome), SkipNotFiniteState(
            inner_state=jax.tree.map(select, inner_state, state.inner_state),
            last_finite=finite,
            skipped=jnp.where(finite, state.skipped, skipped),
            consecutive=consecutive,
            gave_up=gave_up,
        )

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _finite(tree: Any) -> list[jax.Array]:
    """Return for each floating leaf whether all of its values are finite."""
    leaves = map(jnp.asarray, jax.tree.leaves(tree))
    return [
        numerics.all_finite(x) for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)
    ]
