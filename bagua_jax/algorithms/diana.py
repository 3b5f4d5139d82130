"""DIANA: workers compress the difference between their gradient and a learned shift."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax._internal import checks, precision
from bagua_jax._storage import Storage, warn_of_zeros
from bagua_jax.algorithms import _one_copy, gradients
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName, _owned
from bagua_jax.primitives._excess import warn_of_excess

__all__ = ["TrackerState", "diana", "difference_coding"]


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
        tracker = _owned.for_workers(mean_tracker, like.tracker)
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

    def rate(d: int) -> Any:
        return 1 / (1 + omega(d)) if alpha is None and omega else alpha

    return difference_coding(
        caller,
        compressor,
        rate,
        axis_name,
        bucket_bytes=bucket_bytes,
        seed=seed,
        memory=memory,
    )


def difference_coding(
    caller: str,
    compressor: Compressor,
    rate: Callable[[int], float],
    axis_name: AxisName,
    *,
    bucket_bytes: int,
    seed: int,
    check: Callable[[int], None] = lambda d: None,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Make an optax transform that sends differences between gradients and trackers.

    Args:
        caller: the algorithm, named in errors.
        compressor: stateless.
        rate: maps the length d of a vector to the fraction of the sent difference that
            is added to its tracker.
        axis_name: the workers' axis, or ``("node", "local")``.
        bucket_bytes: target bucket size in bytes.
        seed: random seed of the compressor.
        check: called with a vector length; raises if the compressor cannot be used for
            it.
        memory: its ``owners`` lets a device store only its shard of the tracker.
    """
    storage = Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        return TrackerState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            tracker=storage.zeros(params),
            mean_tracker=precision.zeros(params),
            stamp=None,
        )

    def step(grads, state, params, plan):
        warn_of_zeros(caller, axis_name, state.tracker)

        def exchange(g, tracker, mean_tracker, key):
            padding = compressor.facts.padding
            shard = primitives.node_shard(g, axis_name, caller, padding)
            check(shard.value.shape[0])
            mean, own = primitives.mean_and_own(
                shard.value.astype(tracker.dtype) - shard.take(tracker),
                compressor,
                axis_name=primitives.peer_axis(axis_name),
                key=key,
            )
            alpha, mean = rate(own.shape[0]), shard.gather(mean)
            return (
                (mean_tracker + mean).astype(g.dtype),
                tracker + alpha * shard.put(own, tracker),
                mean_tracker + alpha * mean,
            )

        is_bulky = warn_of_excess(caller, compressor, plan, axis_name)
        keys = jax.random.fold_in(state.key, state.count)
        estimate, *trackers = _owned.map_buckets(
            plan,
            exchange,
            grads,
            state.tracker,
            state.mean_tracker,
            padding=compressor.facts.padding,
            keys=keys,
            is_bulky=is_bulky,
            batched=True,
        )
        count = branches.increment(state.count)
        return estimate, TrackerState(count, state.key, *trackers, stamp=None)

    def recover(state, restart, params):
        mean = _owned.in_form_of(state.tracker, state.mean_tracker)
        tracker = restart.of_shard(axis_name).cancelling(state.tracker, mean)
        return state._replace(tracker=tracker)

    tx = gradients.transform(caller, init, step, axis_name, bucket_bytes)
    return _one_copy.recovering(tx, recover, axis_name, caller)
