"""Gradient tracking: gossip on models and on estimates of the mean gradient."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.algorithms import precision, rates, weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["GradientTrackingState", "gradient_tracking"]


class GradientTrackingState(NamedTuple):
    """State of :func:`gradient_tracking`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # The tracked gradient minus the local gradient of the last step, W y - g; initially
    # 0. Like params, float32, worker-local.
    correction: optax.Updates
    residual: optax.Updates  # the rounding error of the correction
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    def resized(self, like, params, workers):
        """Reset the corrections to 0, which is their mean."""
        count = resizing.mean(self.count, workers)
        return GradientTrackingState(count, *optax.tree.zeros_like(like[1:]))


@algorithm("local optimizer", "gossip", _rate_is_last=True)
def gradient_tracking(
    learning_rate: optax.ScalarOrSchedule,
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Descend along a tracked mean gradient: no bias from heterogeneous data.

    .. math::
        y_t = W y_{t-1} + g_t - g_{t-1},\qquad x_{t+1} = W (x_t - \gamma_t\, y_t)

    with :math:`y_0 = g_0`. x stacks the workers' models, g their gradients, and y their
    estimates of the mean gradient. Models are mixed after the step. DIGing mixes
    before it, and needs far smaller learning rates.

    Args:
        topology: W, doubly stochastic; a name or a ``Topology``. It may be directed and
            change with time: the W of a step mixes both vectors.

    Returns:
        The method is plain gradient descent: momentum, or Adam on y, would change the
        fixed point.

    Communication:
        Models and estimates are sent together, twice the bytes of ``decentralized``:
        each bucket of models and estimates needs one collective-permute of float32 to
        each neighbour, or one all-reduce for ``"complete"``.

    State:
        Two trees like params, worker-local: the correction, and its rounding error
        ``residual``. ``bagua_jax.resize`` sets them to 0, which is their mean.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The mean of y is the mean of the current gradients, and the mean of x moves by
        -gamma times that. At a fixed point all workers have the same model, and its
        mean gradient is zero: with a constant step size and exact gradients every
        worker converges to the optimum of the mean, while the error of
        ``decentralized`` grows with the differences between workers. If all workers
        have curvature h, the mode of W with eigenvalue lambda has the characteristic
        polynomial :math:`z^2 - \lambda (2 - \gamma h) z + \lambda (\lambda - \gamma
        h)`, and the mean is multiplied in each step by :math:`1 - \gamma h`. It is
        stable for :math:`\gamma h < 2` if lambda is at least :math:`1 - \sqrt 2`, else
        for :math:`\gamma h < |\lambda|^{-1} - |\lambda|`.

    Differences from the papers:
        They mix before the step (:math:`x' = W x - \gamma y`), which has another
        polynomial. The state has W y - g instead of y and the last gradient.

    References:
        Nedic, Olshevsky and Shi, `Achieving Geometric Convergence for Distributed
        Optimization over Time-Varying Graphs`, 2017 (arXiv 1607.03218). Pu and Nedic,
        `Distributed Stochastic Gradient Tracking Methods`, 2018.

    Example:
        >>> tx = gradient_tracking(1.0, axis_name="workers", topology="complete")
        >>> params, grads = jnp.array([[0.0], [4.0]]), jnp.array([[2.0], [0.0]])
        >>> step = lambda g, x: x + tx.update(g, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(grads, params).ravel().tolist()
        [1.0, 1.0]
    """
    caller = "gradient_tracking"
    graph = weights.graph_of(topology, axis_name, caller)

    def init(params):
        count = jnp.zeros([], jnp.int32)
        zeros = precision.zeros(params), precision.zeros(params)
        correction, residual = primitives.worker_local(zeros, axis_name)
        return GradientTrackingState(count, correction, residual, None)

    def step(updates, state, params, plan):
        primitives.require_local(updates, axis_name, caller)
        # The correction is as large as a gradient, while y vanishes at the optimum.
        (descent,) = plan.map(
            lambda g: (stored(-g, on="all"),), precision.wide(updates)
        )
        y = jax.tree.map(precision.join, state.correction, descent, state.residual)
        move = optax.tree.scale(jnp.negative(rates.at(learning_rate, state.count)), y)
        both = (weights.adapt(params, move, axis_name), y)
        messages = buckets.plan(both, bucket_bytes, axis_name)
        x, mixed = weights.mix(both, messages, graph(), axis_name, state.count)
        correction, _, residual = plan.map(precision.split, descent, mixed)
        count = branches.increment(state.count)
        return x, GradientTrackingState(count, correction, residual, None)

    def recover(state, restart):
        correction, residual = restart.with_mean((state.correction, state.residual))
        return state._replace(correction=correction, residual=residual)

    return weights.transform_updates(
        caller, init, step, axis_name, bucket_bytes, recover=recover
    )
