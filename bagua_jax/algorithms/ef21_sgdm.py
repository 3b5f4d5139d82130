"""EF21-SGDM: EF21 on momenta, which tolerates the noise of small batches."""

from typing import Any, NamedTuple

import jax
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import gradients, precision, shards
from bagua_jax.algorithms.diana import TrackerState, recover_trackers, start_trackers
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName

__all__ = ["EF21MomentumState", "ef21_sgdm"]


class EF21MomentumState(NamedTuple):
    """State of :func:`ef21_sgdm`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    # This worker's running copy h_i of its momentum; like params, float32,
    # worker-local.
    tracker: optax.Updates
    # h, the mean of the trackers; like params, float32, equal on all workers.
    mean_tracker: optax.Updates
    momentum: optax.Updates  # v_i, like params, float32; worker-local
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    def resized(self, like, params, workers):
        """Resize the trackers as in EF21, and keep the mean momentum."""
        sent = self._trackers().resized(like._trackers(), params, workers)
        return _joined(sent, resizing.mean(self.momentum, workers))

    def _trackers(self) -> TrackerState:
        return TrackerState(*self[:4], stamp=self.stamp)


def _joined(trackers: Any, momentum: optax.Updates) -> EF21MomentumState:
    return EF21MomentumState(**trackers._asdict(), momentum=momentum)


@algorithm("gradient", own_momentum="momentum")
def ef21_sgdm(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    momentum: float = 0.9,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Average momentum estimates that are updated with compressed differences.

    Put it before plain SGD, because it already includes the momentum.

    .. math::
        v_t^i = \beta v_{t-1}^i + (1 - \beta) \nabla f_i(x_t; \xi_t^i),\quad
        c^i = C(v_t^i - h_{t-1}^i)

        h_t^i = h_{t-1}^i + c^i,\quad
        u_t = h_t = h_{t-1} + \tfrac1n \sum_i c^i,\quad h_{-1}^i = v_{-1}^i = 0

    f_i is the loss of worker i on its batch :math:`\xi`, v^i is its momentum, and h^i
    is its running copy (tracker) of that momentum. x is the model, and u is the
    returned update.

    Args:
        compressor: C, a stateless contraction; ``topk`` in the paper.
        momentum: beta, in [0, 1); 0 is ``ef21``. Choose it closer to 1 for a smaller
            learning rate: the paper's :math:`1 - \beta` shrinks with it. Outside of a
            chain with the optimizer, pass it: 0 if that optimizer has a momentum.

    Communication:
        For each bucket one all-gather of the payload, or one all-reduce if payloads may
        be added, as in ``ef21``.

    State:
        The state of ``ef21``, and another tree for the momentum. ``bagua_jax.resize``
        keeps the mean tracker, from which every worker continues, and the mean
        momentum.
        If a worker fails (``gone=`` in ``resize``), its momentum is lost; the mean
        tracker is not affected.

    Theory:
        A compressor such as ``topk`` may turn noise of mean zero into messages with
        another mean. EF21 sends the noise of every gradient. It therefore stops away
        from the optimum, for any step size and number of workers. The noise of a
        momentum shrinks with :math:`1 - \beta`, and so does the distance to the
        optimum. ``theory.predict`` computes this distance for both methods, for
        compressors whose mean is linear.

        In float32 the mean tracker and the trackers are rounded separately, and only a
        dense message could align them again. In 30,000 steps the estimate gets a bias
        of up to about 1e-4 of the workers' own gradients.

    Differences from the paper:
        The momentum starts from zero, not from the first gradient: the first steps are
        shorter.

    References:
        Fatkhullin, Tyurin and Richtárik, `Momentum Provably Improves Error Feedback!`,
        2023 (arXiv 2305.15155).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax.compressors import topk
        >>> tx = ef21_sgdm(topk(0.5), axis_name="workers", momentum=0.5)
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> g = jnp.array([[1.0, 2.0], [3.0, 4.0]])
        >>> jax.vmap(step, axis_name="workers")(g)[0].tolist()
        [0.0, 1.5]
    """
    caller = "ef21_sgdm"
    checks.require_options(caller, momentum=momentum)
    check_length = compatibility.require_compressor(caller, compressor)
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)
    send = gradients.Sender(
        caller, compressor, axis_name, check_length, is_fed_back=True
    )

    def init(params):
        zeros = primitives.worker_local(precision.zeros(params), axis_name)
        return _joined(start_trackers(precision.zeros(params), storage, seed), zeros)

    def step(grads, state, params, plan):
        count, key, h_i, h, v_i, _ = state
        v_i = optax.tree.update_moment(precision.wide(grads), v_i, momentum, 1)
        plan = buckets.plan(v_i, bucket_bytes, axis_name)  # of float32
        mean, c_i = send(v_i, plan, jax.random.fold_in(key, count), minus=h_i)
        h_i = optax.tree.add(h_i, c_i)
        h = optax.tree.add(h, mean)
        count = branches.increment(count)
        return h, EF21MomentumState(count, key, h_i, h, v_i, stamp=None)

    return gradients.transform(
        caller, init, step, axis_name, bucket_bytes, recover=recover_trackers
    )
