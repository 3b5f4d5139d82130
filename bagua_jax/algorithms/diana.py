"""DIANA: workers compress the difference between their gradient and a learned shift."""

import operator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import gradients, precision, shards
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName

__all__ = ["TrackerState", "diana", "recover_trackers", "start_trackers"]


class TrackerState(NamedTuple):
    """State of :func:`diana` and of ``ef21``."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    # This worker's running estimate h_i of its own gradient; like params, float32,
    # worker-local.
    tracker: optax.Updates
    # h, the mean of the trackers; like params, float32, equal on all workers.
    mean_tracker: optax.Updates
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    def resized(self, like, params, workers):
        """Set every tracker to the mean tracker, which does not change."""
        count, key, mean_tracker = resizing.mean(
            (self.count, self.key, self.mean_tracker), workers
        )
        tracker = shards.for_workers(mean_tracker, like.tracker)
        stamp = optax.tree.zeros_like(like.stamp)
        return TrackerState(count, key, tracker, mean_tracker, stamp)


@algorithm(
    "gradient",
    sampling=Sampling(means={"mean_tracker": "tracker"}),
)
def diana(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    alpha: float | None = None,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Average compressed differences between gradients and learned shifts.

    .. math::
        q^i = C(g_t^i - h_t^i),\quad u_t = h_t + \tfrac1n \sum_i q^i

        h_{t+1}^i = h_t^i + \alpha q^i,\quad
        h_{t+1} = h_t + \tfrac\alpha n \sum_i q^i

    g^i is the gradient of worker i, n is the number of workers, and u is the returned
    update. The shifts :math:`h^i`, called trackers in the state, converge to the
    workers' gradients at the optimum. There the differences vanish, and with them the
    compression noise.

    Args:
        compressor: C, unbiased and stateless.
        alpha: step size of the shifts, in (0, 1]. ``None`` uses 1/(1 + omega), where
            omega is the compressor's relative error variance for a vector of the
            bucket's length. The compressor's ``facts`` must then state omega.

    Communication:
        For each bucket one all-gather of the payload, or one all-reduce if payloads may
        be added. A worker receives n - 1 payloads, though it only needs their mean.
        For a bucket of N elements, this is more than an exact all-reduce needs once n
        exceeds 8 N / (payload bytes). With 4 bits per element, that is 16 workers. Use
        a sparse compressor for so many workers.

    State:
        One tree like params for the worker's shift, worker-local, and one for the mean
        shift, equal on all workers. ``bagua_jax.resize`` keeps the mean shift, from
        which every worker continues.
        If a worker fails (``gone=`` in ``resize``), nothing is lost; every worker has
        the mean tracker.

    Theory:
        Updates are unbiased at every step. On a strongly convex, L-smooth loss with
        exact local gradients it converges to the optimum itself at a constant step size
        of order 1/(L (1 + 6 omega/n)), while compressed gradients stall. With a mask
        that is common to all workers, the noise does not average out over them.

        In float32 the mean tracker and the trackers are rounded separately, and only a
        dense message could align them again. In 30,000 steps the estimate gets a bias
        of up to about 1e-4 of the workers' own gradients.

    References:
        Mishchenko et al., `Distributed Learning with Compressed Gradient Differences`,
        2019 (arXiv 1901.09269).

    Example:
        >>> from bagua_jax.compressors import identity
        >>> tx = diana(identity(), axis_name="workers")
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(jnp.array([1.0, 2.0, 6.0])).tolist()
        [3.0, 3.0, 3.0]
    """
    caller = "diana"
    compatibility.require_compressor(caller, compressor)
    checks.require_options(caller, alpha=alpha)
    omega = compressor.facts.omega
    if alpha is None and omega is None:
        raise ValueError(
            f"{caller}: alpha defaults to 1/(1 + omega), but the facts of "
            f"{compressor.facts.name} state no omega. Pass alpha."
        )
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)
    send = gradients.Sender(caller, compressor, axis_name)

    def init(params):
        return start_trackers(params, storage, seed)

    def step(grads, state, params, plan):
        count, key, h_i, h, _ = state
        mean, q_i = send(grads, plan, jax.random.fold_in(key, count), minus=h_i)
        u = optax.tree.add(h, mean)
        h_i = optax.tree.add(h_i, times_alpha(q_i, plan))
        h = optax.tree.add(h, times_alpha(mean, plan))
        return u, TrackerState(branches.increment(count), key, h_i, h, stamp=None)

    def times_alpha(tree, plan):
        """Scale a tree; the default alpha depends on the length of each message."""
        if alpha is not None:
            return optax.tree.scale(alpha, tree)
        assert omega is not None
        devices = primitives.axis_size(primitives.axis_names(axis_name)[1:])
        alphas = [1 / (1 + omega(-(-size // devices))) for size in plan.sizes]
        return jax.tree.map(operator.mul, shards.by_bucket(alphas, plan, tree), tree)

    return gradients.transform(
        caller, init, step, axis_name, bucket_bytes, recover=recover_trackers
    )


def start_trackers(
    params: optax.Params, storage: shards.Storage, seed: int
) -> TrackerState:
    """Return trackers of zero."""
    return TrackerState(
        count=jnp.zeros([], jnp.int32),
        key=jax.random.key(seed),
        tracker=storage.zeros(params),
        mean_tracker=precision.zeros(params),
        stamp=None,
    )


def recover_trackers(state: Any, restart: gradients.Restart) -> Any:
    """Make ``mean_tracker`` the mean of ``tracker`` again, after a restart."""
    tracker = restart.of_shard().with_mean(state.tracker, state.mean_tracker)
    return state._replace(tracker=tracker)
