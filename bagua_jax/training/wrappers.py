"""Wrappers for optax transforms: varying types, local state, micro-batches."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches
from bagua_jax._internal import checks, mesh_axes, precision, replication
from bagua_jax._internal.in_optax import per_worker
from bagua_jax._internal.old_versions import layouts
from bagua_jax._internal.replication import AxisName
from bagua_jax.training._per_worker import sample_weights

__all__ = ["AccumulateState", "accumulate", "local", "varying"]


def varying(
    tx: optax.GradientTransformation, axis_name: AxisName
) -> optax.GradientTransformationExtraArgs:
    """Type the updates of any transform as varying between workers.

    optax wrappers with ``lax.cond`` inside (``conditionally_transform``,
    ``MultiSteps``) need branches of equal types, but one branch returns the local
    update and the other returns the replicated update of our transform. With this
    wrapper both are varying. Values do not change and nothing is communicated.

    It does not make a per-worker condition safe: workers that branch differently around
    a collective deadlock. Use :func:`bagua_jax.skip_not_finite` to skip steps that are
    not finite, and :func:`accumulate` for micro-batches.

    Args:
        tx: any transform.
        axis_name: the axis, or axes, of the workers.

    Returns:
        The same transform with varying updates; its state is that of ``tx``.

    Example:
        >>> tx = varying(optax.sgd(0.5), "workers")
        >>> updates, _ = tx.update(jnp.ones(2), tx.init(jnp.ones(2)))
        >>> updates.tolist()
        [-0.5, -0.5]
    """
    tx = optax.with_extra_args_support(tx)

    def update_fn(updates, state, params=None, **extra_args):
        updates, state = tx.update(updates, state, params, **extra_args)
        return replication.worker_local(updates, axis_name), state

    return optax.GradientTransformationExtraArgs(tx.init, update_fn)


def local(
    tx: optax.GradientTransformation, axis_name: AxisName
) -> optax.GradientTransformationExtraArgs:
    r"""Run a transform of optax on each worker's own gradient, before an exchange.

    .. math:: (u_i, s_i) \leftarrow \mathrm{tx}(g_i, s_i)

    Use it for stateful transforms that come before one of our transforms in a chain,
    such as a momentum (``optax.trace``), ``scale_by_lion`` or ``optax.ema``. Their
    state starts equal on all workers and becomes different in the first step.
    ``lax.scan``, ``lax.cond`` and the ``out_specs`` of ``shard_map`` reject this change
    of type. With this wrapper the state is worker-local from ``init`` on.
    ``Workers.loop`` finds such state itself and does not need the wrapper.

    Args:
        tx: any transform without collectives. Its random numbers are the same on all
            workers.
        axis_name: the axis, or axes, of the workers.

    Returns:
        The transform, with the state of ``tx``. Updates and all of the state are
        worker-local, also counters and keys.

    Communication:
        None.

    Raises:
        ValueError: in ``update``, if the gradients are equal on all workers: summed by
            JAX, averaged, or after an exchange. In these cases all workers have the
            same state, and the wrapper is not needed.
        NameError: in ``update``, if the axis is not mapped.

    Example:
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> momentum = local(optax.trace(0.5), "workers")
        >>> tx = optax.chain(momentum, gradient_allreduce(axis_name="workers"))
        >>> def two_steps(g):
        ...     _, state = tx.update(g, tx.init(g))
        ...     return tx.update(g, state)[0]
        >>> two_steps = jax.vmap(two_steps, axis_name="workers")
        >>> two_steps(jnp.array([1.0, 3.0])).tolist()  # mean 2, plus 0.5 * 2
        [3.0, 3.0]
    """
    tx = per_worker.transform(tx, axis_name)

    def message(axis: str) -> str:
        return (
            f"local: the gradients are equal on all workers of {axis!r}: averaged by "
            "an exchange or a lax.pmean before it, or summed by JAX. Put local(tx, "
            "axis_name) before the exchange, and use transforms after it without "
            "local. Get this worker's gradients from "
            f"bagua_jax.value_and_grad(loss_fn, {axis_name!r})(params, ...)."
        )

    def update_fn(updates, state, params=None, **extra_args):
        replication.axis_size(axis_name, "local")
        for axis in filter(replication.can_check, replication.axis_names(axis_name)):
            for g in jax.tree.leaves(updates):
                replication.require_varying([g], axis, functools.partial(message, axis))
        return tx.update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(tx.init, update_fn)


class AccumulateState(NamedTuple):
    """State of :func:`accumulate`."""

    micro_step: jax.Array  # [] int32, micro-batches since the last step
    accumulated: optax.Updates  # like params, float32, worker-local mean gradient
    inner_state: Any
    weight: jax.Array  # [] float32, total weight of these micro-batches


def accumulate(
    tx: optax.GradientTransformation, every_k: int
) -> optax.GradientTransformationExtraArgs:
    r"""Average gradients over k micro-batches; then step and communicate once.

    .. math:: a = \frac{\sum_m W_m g_m}{\sum_m W_m},\quad m = 1..k;\qquad
              u = \mathrm{tx}(a) \text{ at } m = k,\quad u = 0 \text{ before}

    :math:`g_m` is the gradient of micro-batch m, and u is the update. :math:`W_m` is
    the number of samples or tokens in the micro-batch, of all workers together, so that
    the step equals a step on one large batch. The gradients of
    :func:`bagua_jax.value_and_grad` with ``weight=...`` have this weight, if `update`
    is called in the same function. Without weights all micro-batches count the same.

    ``optax.MultiSteps`` runs the inner update for every micro-batch and masks the
    result, so it communicates k times, and updates error feedback with partial sums.
    Here the inner update runs in a branch, once every k calls.

    Args:
        tx: a chain with our transforms, or any other transform.
        every_k: micro-batches per optimizer step, at least 1; static.

    Returns:
        A transform whose updates are zero on all but every k-th call. Gradients are
        averaged in float32. Schedules and inner counters count optimizer steps. Its
        ``update`` takes two more arguments:

        - ``weight``: :math:`W_m`, a number that is equal on all workers, such as
          ``jax.lax.psum(count, "workers")``, for gradients whose weight
          ``value_and_grad`` did not record;
        - ``flush=True``: take a step with the micro-batches that are left over at the
          end of a run, if there are any. The gradients of this call are ignored.

        Others go to ``tx``, so a ``gradient_fn`` must cover all k micro-batches.

    Communication:
        That of ``tx``, once every k calls.

    Raises:
        ValueError: if every_k < 1; in ``update``, if the weight that is passed differs
            between workers; and whenever ``tx`` raises it, such as for gradients that
            are already summed over the workers. Also if the gradients have a weight
            that was recorded in another function under ``jax.jit``.

    Example:
        >>> tx = accumulate(optax.sgd(1.0), every_k=2)
        >>> state = tx.init(jnp.zeros(1))
        >>> first, state = tx.update(jnp.array([1.0]), state)
        >>> second, state = tx.update(jnp.array([3.0]), state)
        >>> first.tolist(), second.tolist()
        ([0.0], [-2.0])

        Micro-batches of three samples and of one sample make a step. Then ``flush``
        takes a step with the micro-batch that is left over:

        >>> first, state = tx.update(jnp.array([1.0]), state, weight=3)
        >>> second, state = tx.update(jnp.array([5.0]), state, weight=1)
        >>> third, state = tx.update(jnp.array([7.0]), state, weight=2)
        >>> last, state = tx.update(jnp.zeros(1), state, flush=True)
        >>> second.tolist(), third.tolist(), last.tolist()
        ([-2.0], [0.0], [-7.0])
    """
    checks.require_at_least(
        "accumulate", "every_k", every_k, 1, "1 takes a step for every batch."
    )
    tx = optax.with_extra_args_support(tx)

    def init_fn(params):
        zeros = precision.zeros(params)
        return AccumulateState(
            micro_step=jnp.zeros([], jnp.int32),
            accumulated=replication.worker_local(zeros, replication.manual_axes()),
            inner_state=tx.init(params),
            weight=replication.worker_local(
                jnp.zeros([], jnp.float32), replication.manual_axes()
            ),
        )

    def update_fn(
        updates, state, params=None, *, weight=None, flush=False, **extra_args
    ):
        layouts.refuse_old(state, "accumulate")
        if flush is True:  # the gradients are ignored, and need not be varying
            updates, weight = optax.tree.cast_like(state.accumulated, updates), 0
        # Trace the inner transform on the incoming gradients, so that it can reject
        # gradients that are already summed over the workers. It could not see this
        # later, because the accumulator is always worker-local.
        jax.eval_shape(
            lambda: tx.update(updates, state.inner_state, params, **extra_args)
        )
        seen = state.micro_step + 1
        total, mean = _add_gradient(state, updates, _weight_of(updates, weight))
        due = seen == every_k
        if may_flush := flush is not False:
            due = jnp.where(flush, seen > 1, due)
            seen, total, mean = jax.tree.map(
                lambda old, new: jnp.where(flush, old, new),
                (state.micro_step, state.weight, state.accumulated),
                (seen, total, mean),
            )

        def step(results):
            # Restore the gradients' dtype, so that tx computes and communicates in it.
            averaged = optax.tree.cast_like(mean, updates)
            sample_weights.note(averaged, total, is_derived=True)
            return tx.update(averaged, results[1], params, **extra_args)

        types = jax.eval_shape(step, (None, state.inner_state))[0]
        nothing = jax.tree.map(mesh_axes.zeros_like, types)
        results = replication.vary_like(nothing, types), state.inner_state
        if every_k == 1 and not may_flush:
            new_updates, inner_state = step(results)
        else:
            shares = 1 - 1 / every_k, 1 / every_k
            new_updates, inner_state = branches.update_if(
                due, step, results, shares=shares
            )
        total = replication.worker_local(total, replication.manual_axes())
        mean, total = jax.tree.map(
            lambda a: jnp.where(due, jnp.zeros_like(a), a), (mean, total)
        )
        return new_updates, AccumulateState(
            micro_step=jnp.where(due, 0, seen),
            accumulated=mean,
            inner_state=inner_state,
            weight=total,
        )

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _weight_of(updates: optax.Updates, given: Any) -> jax.Array:
    """Return the weight of a micro-batch, summed over all workers."""
    if given is not None and replication.varying_axes(jnp.asarray(given)):
        raise ValueError(
            "accumulate: weight must be equal on all workers: the number of samples or "
            "tokens that all of them have in this micro-batch. Sum the workers' "
            "counts: weight=jax.lax.psum(count, axis_name)."
        )
    found = sample_weights.find(updates, "accumulate") if given is None else given
    return jnp.asarray(1 if found is None else found, jnp.float32)


def _add_gradient(state: AccumulateState, gradient: optax.Updates, weight: jax.Array):
    """Add a micro-batch; return the new weight and mean."""
    total, has_weight = state.weight + weight, weight > 0
    parts = total / jnp.where(has_weight, weight, 1)

    def add(a, g):
        move = (g.astype(a.dtype) - a) / parts.astype(a.dtype)
        return a + jnp.where(has_weight, move, 0)

    return total, jax.tree.map(add, state.accumulated, gradient)
