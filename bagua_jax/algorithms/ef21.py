"""EF21: error feedback by sending differences to a running copy of the gradient."""

import jax
import optax

from bagua_jax import branches, buckets
from bagua_jax.algorithms import gradients, shards
from bagua_jax.algorithms.diana import TrackerState, recover_trackers, start_trackers
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName

__all__ = ["ef21"]


@algorithm("gradient")
def ef21(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Average gradient estimates that are updated with compressed differences.

    .. math::
        c^i = C\big(\nabla f_i(x_t) - h_{t-1}^i\big),\quad h_t^i = h_{t-1}^i + c^i,\quad
        u_t = h_t = h_{t-1} + \tfrac1n \sum_i c^i,\quad h_{-1}^i = 0

    f_i is the loss of worker i, h^i is its running copy of its gradient, x is the
    model, and u is the returned update.

    Args:
        compressor: C, a stateless contraction; ``topk`` in the paper.

    Communication:
        For each bucket one all-gather of the payload, or one all-reduce if payloads may
        be added.

    State:
        The same as in ``diana``: ``tracker`` is the worker's h^i, ``mean_tracker``
        their mean. It is updated by increments, so that a resumed run needs both.
        ``bagua_jax.resize`` keeps the mean, from which every worker continues.
        If a worker fails (``gone=`` in ``resize``), nothing is lost; every worker has
        the mean tracker.

    Theory:
        Let delta be the contraction factor of C, L the smoothness constant of the mean
        loss f, and L'^2 the mean of the squared smoothness constants of the f_i. Let
        theta = 1 - sqrt(1 - delta) and beta = (1 - delta)/theta. With a step size gamma
        of at most 1/(L + L' sqrt(beta/theta)), the Lyapunov function
        f - f* + gamma/theta mean|h^i - grad f_i|^2 shrinks by 1 - gamma mu at every
        step, for mu-strongly convex f, deterministic C and exact local gradients: it
        converges to the optimum itself. The gradients' noise is also sent, and stays in
        the copies. For stochastic gradients use ``ef21_sgdm``.

        In float32 the mean tracker and the trackers are rounded separately, and only a
        dense message could align them again. In 30,000 steps the estimate gets a bias
        of up to about 1e-4 of the workers' own gradients.

    Differences from the paper:
        The first message is C of the first gradient, the paper's second choice of
        initial values.

    References:
        Richtarik et al., `EF21: A New, Simpler, Theoretically Better, and Practically
        Faster Error Feedback`, 2021 (arXiv 2106.05203).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax.compressors import topk
        >>> tx = ef21(topk(0.5), axis_name="workers")
        >>> def two_steps(g):
        ...     first, state = tx.update(g, tx.init(g))
        ...     return first, tx.update(g, state)[0]
        >>> g = jnp.array([[1.0, 2.0], [3.0, 4.0]])
        >>> first, second = jax.vmap(two_steps, axis_name="workers")(g)
        >>> first[0].tolist(), second[0].tolist()
        ([0.0, 3.0], [2.0, 3.0])
    """
    caller = "ef21"
    check_length = compatibility.require_compressor(caller, compressor)
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)
    send = gradients.Sender(
        caller, compressor, axis_name, check_length, is_fed_back=True
    )

    def init(params):
        return start_trackers(params, storage, seed)

    def step(grads, state, params, plan):
        count, key, h_i, h, _ = state
        mean, c_i = send(grads, plan, jax.random.fold_in(key, count), minus=h_i)
        h_i = optax.tree.add(h_i, c_i)
        h = optax.tree.add(h, mean)
        return h, TrackerState(branches.increment(count), key, h_i, h, stamp=None)

    return gradients.transform(
        caller, init, step, axis_name, bucket_bytes, recover=recover_trackers
    )
