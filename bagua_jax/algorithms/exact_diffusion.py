"""Exact diffusion: gossip with a memory that removes the bias from unequal data."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.algorithms import precision, weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["ExactDiffusionState", "exact_diffusion"]


class ExactDiffusionState(NamedTuple):
    """State of :func:`exact_diffusion`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # What the last mixing added, x_t - (x_{t-1} + u_{t-1}); initially 0. It is like
    # params in float32, worker-local, and its mean over the workers is 0.
    correction: optax.Params
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    is_relative = True  # to the model; `local_training` resets it for a pruned weight

    def resized(self, like, params, workers):
        """Start the correction again: those that are left do not add up to zero."""
        count = resizing.mean(self.count, workers)
        return ExactDiffusionState(count, *optax.tree.zeros_like(like[1:]))


@algorithm("weight", "gossip")
def exact_diffusion(
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Gossip with a correction from the last step: no bias from heterogeneous data.

    .. math::
        \psi_i = x_i + u_i,\qquad \phi_i = \psi_i + x_i - \psi_i^{\text{old}},\qquad
        x_i' = \sum_j \tfrac12 (I + W)_{ij}\, \phi_j

    with :math:`\psi^{\text{old}} = x_0` at first. x_i is the model of worker i, and u_i
    is the update from its optimizer.

    Args:
        topology: W, symmetric, doubly stochastic and the same on all steps; a name or a
            ``Topology``.

    Communication:
        For each bucket one collective-permute of float32 to each neighbour, or one
        all-reduce for ``"complete"``, as in ``decentralized``.

    State:
        One tree like params, the correction, worker-local. ``bagua_jax.resize`` sets it
        to zero.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates. At a
        fixed point all workers have the same model, and its mean update is zero: with a
        constant step size and exact gradients every worker converges to the optimum of
        the mean, while the error of ``decentralized`` grows with the differences
        between workers. Every W is stable, because the eigenvalues of (I + W)/2 are
        large enough.

    References:
        Yuan et al., `Exact Diffusion for Distributed Optimization and Learning`, 2017
        (arXiv 1702.05122).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> tx = exact_diffusion(axis_name="workers", topology="complete")
        >>> params, updates = jnp.array([[0.0], [4.0]]), jnp.array([[2.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [2.5, 3.5]
    """
    caller = "exact_diffusion"
    why = "the correction from the previous step needs a constant, symmetric W"
    need = weights.static(why, symmetric=True)
    graph = weights.graph_of(topology, axis_name, caller, need)

    def init(params):
        correction = primitives.worker_local(precision.zeros(params), axis_name)
        return ExactDiffusionState(jnp.zeros([], jnp.int32), correction, stamp=None)

    def gossip(psi, c):
        """Return x' = psi + c', with c' = c + (W - I)(psi + c) / 2."""
        phi = stored(psi + c, on="all")  # the same bits here and in the message
        c = c + 0.5 * primitives.pull(phi, c / 0.5, graph(), axis_name=axis_name)
        return psi + c, c

    def step(adapted, state, plan):
        x, correction = plan.map(gossip, adapted, state.correction)
        count = branches.increment(state.count)
        return x, ExactDiffusionState(count, correction, stamp=None)

    def recover(state, restart):
        return state._replace(correction=restart.with_mean(state.correction))

    return weights.transform(
        caller, init, step, axis_name, bucket_bytes, recover=recover
    )
