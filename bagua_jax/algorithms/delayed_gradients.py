"""Delayed gradients: the mean gradient of some steps ago, as from a pipeline."""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax._internal.arguments import require_static
from bagua_jax.algorithms import gradients, precision
from bagua_jax.entries import Facts, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["DelayedGradientsState", "delayed_gradients"]


class DelayedGradientsState(NamedTuple):
    """State of :func:`delayed_gradients`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # The most recent gradients, oldest first, in float32. They are means, equal on all
    # workers, unless the workers' delays differ: then each worker keeps its own
    # gradients.
    pending: tuple[optax.Updates, ...]


@algorithm("gradient", takes_updates=True)
def delayed_gradients(
    *,
    axis_name: AxisName,
    staleness: int | Sequence[int] | Sequence[Sequence[int]] | np.ndarray = 1,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Replace each worker's gradient by the exact mean from an earlier step.

    .. math::
        u_t = \tfrac1n \sum_i g^i_{t-\tau_i(t)}(x_{t-\tau_i(t)}),\qquad
        g^i_s = 0 \text{ for } s < 0

    g^i is the gradient of worker i, n is the number of workers, and u is the returned
    update. This is a deterministic model of pipelined and asynchronous training.
    ``staleness=1`` simulates an all-reduce that lasts the whole next step. A sequence
    of delays reproduces a run of workers with different speeds. With one delay for all
    workers, the parameters stay at x_0 until the first mean arrives: the trajectory is
    that of delayed SGD which reuses x_0 in its first steps, tau steps later.

    Args:
        staleness: tau, the steps between a gradient and its use, integers of at least
            0; static. Pass one number for a constant delay. A sequence [period] gives
            the delay of all workers on each step, and repeats. An array [period, n]
            gives one delay for each step and worker, with the devices of a hierarchy in
            row-major order. 0 is ``gradient_allreduce``.

    Raises:
        ValueError: if the rows of ``staleness`` do not have one delay for each worker.

    Communication:
        One all-reduce for each bucket: 2(n-1)/n of the gradient's bytes per worker. It
        sends the new gradients, or the delayed ones if delays differ between workers.

    State:
        One tree like params for each step of the largest delay. The trees are equal on
        all workers, unless their delays differ. Checkpoint them: they are gradients
        that have not been used. ``bagua_jax.resize`` keeps them, or their means.
        If a worker fails (``gone=`` in ``resize``) and delays differ, its waiting
        gradients are lost.

    Theory:
        With varying delays, a gradient may be used twice, or never. For one fixed tau,
        on a quadratic with largest curvature lambda, plain gradient descent with
        learning rate gamma is stable if and only if

        .. math:: \gamma \lambda < 2 \sin \frac{\pi}{2 (2 \tau + 1)}.

        The limit is 2 for tau = 0, 1 for tau = 1, and about pi/(2 tau) for large tau.

    Differences from the papers:
        Delays are given, not drawn, and the mean is exact. Gradients from before the
        first step count as zero, also for an optimizer after this transform, whose
        bias correction counts these steps.

    References:
        Agarwal and Duchi, `Distributed Delayed Stochastic Optimization`, 2011 (arXiv
        1104.5525); Stich and Karimireddy, `The Error-Feedback Framework`, 2019 (arXiv
        1909.05350). The stability limit follows from the characteristic roots of
        x' = x - gamma lambda x_{t-tau}.

    Example:
        >>> import jax
        >>> tx = delayed_gradients(axis_name="workers", staleness=1)
        >>> def two_steps(g):
        ...     first, state = tx.update(g, tx.init(g))
        ...     second, _ = tx.update(10 * g, state)
        ...     return first, second
        >>> g = jnp.array([1.0, 5.0])
        >>> first, second = jax.vmap(two_steps, axis_name="workers")(g)
        >>> first.tolist(), second.tolist()
        ([0.0, 0.0], [3.0, 3.0])
    """
    caller = "delayed_gradients"
    require_static(caller, "staleness", staleness)
    trace = checks.read_delays(staleness)
    longest, has_own_delays = int(trace.max()), trace.ndim == 2

    def init(params):
        pending = tuple(precision.zeros(params) for _ in range(longest))
        if has_own_delays:
            pending = primitives.worker_local(pending, axis_name)
        return DelayedGradientsState(jnp.zeros([], jnp.int32), pending)

    def step(updates, state, params, plan):
        def mean(grads):
            return primitives.exact_mean(grads, plan, axis_name=axis_name)

        def due(history):  # history has the newest gradient first
            if (trace == longest).all():
                return history[longest]
            delay = jnp.asarray(trace, jnp.int32)[state.count % len(trace)]
            if has_own_delays:
                delay = delay[primitives.axis_index(axis_name, caller)]
            return jax.tree.map(lambda *g: jax.lax.select_n(delay, *g), *history)

        if has_own_delays:
            _require_columns(trace, primitives.axis_size(axis_name, caller), axis_name)
        latest = precision.wide(updates if has_own_delays else mean(updates))
        if longest:
            latest = primitives.vary_like(latest, state.pending[-1])
        pending = (*state.pending, latest)
        used = optax.tree.cast_like(due(pending[::-1]), updates)
        state = DelayedGradientsState(branches.increment(state.count), pending[1:])
        return mean(used) if has_own_delays else used, state

    facts = Facts(is_guarded=True)  # a NaN leaves the queue when it is due
    return gradients.transform(caller, init, step, axis_name, bucket_bytes, facts=facts)


def _require_columns(trace: np.ndarray, n: int, axis_name: AxisName) -> None:
    if trace.shape[1] != n:
        raise ValueError(
            f"delayed_gradients: rows of delays have {trace.shape[1]} entries, and the "
            f"axis {axis_name!r} has {n} workers. Give each worker its delay, or one "
            "for all."
        )
