"""D2: gossip on extrapolated models, without bias from heterogeneous data."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.algorithms import precision, weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["D2State", "d2"]


class D2State(NamedTuple):
    """State of :func:`d2`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # What the last mixing added, x_t - (x_{t-1} + u_{t-1}); initially 0. It is like
    # params in float32, worker-local, and its mean over the workers is 0.
    correction: optax.Params
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    is_relative = True  # to the model; `local_training` resets it for a pruned weight

    def resized(self, like, params, workers):
        """Start the correction again: those that are left do not add up to zero."""
        count = resizing.mean(self.count, workers)
        return D2State(count, *optax.tree.zeros_like(like[1:]))


@algorithm("weight", "gossip")
def d2(
    *,
    axis_name: AxisName,
    topology: str | Topology,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Mix the extrapolated models: no bias from heterogeneous data (D2).

    .. math::
        x_{t+1} = W (2 x_t - x_{t-1} + u_t - u_{t-1}),\qquad x_1 = W (x_0 + u_0)

    x_t stacks the workers' models, and u_t stacks the updates from their optimizers.
    The method is ``exact_diffusion`` with W instead of (I + W)/2. It converges faster,
    but is stable only for some W (see ``topology``).

    Args:
        topology: W, symmetric, doubly stochastic and the same on all steps, with all
            eigenvalues above -1/3; a name or a ``Topology``. There is no default,
            because a ring with weights 1/3 and an even n has an eigenvalue of -1/3.

    Communication:
        For each bucket one collective-permute of float32 to each neighbour, or one
        all-reduce for ``"complete"``, as in ``decentralized``.

    State:
        One tree like params, the correction, worker-local. ``bagua_jax.resize`` sets it
        to zero.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates. With
        a constant step size and exact gradients every worker converges to the optimum
        of the mean. On a quadratic of curvature h with learning rate gamma, the mode of
        W with eigenvalue lambda has the characteristic polynomial :math:`z^2 - \lambda
        (2 - \gamma h) z + \lambda (1 - \gamma h)`: it is stable if
        :math:`\lambda > -1/(3 - 2 \gamma h)`.

    References:
        Tang et al., `D2: Decentralized Training over Decentralized Data`, 2018 (arXiv
        1803.07068).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> tx = d2(axis_name="workers", topology="complete")
        >>> params, updates = jnp.array([[0.0], [4.0]]), jnp.array([[2.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [3.0, 3.0]
    """
    caller = "d2"
    graph = weights.graph_of(topology, axis_name, caller, _require_stable_graph)

    def init(params):
        correction = primitives.worker_local(precision.zeros(params), axis_name)
        return D2State(jnp.zeros([], jnp.int32), correction, stamp=None)

    def gossip(psi, c):
        """Return x' = psi + c', with c' = c + (W - I)(psi + c)."""
        sent = stored(psi + c, on="all")  # the same bits here and in the message
        c = c + primitives.pull(sent, c, graph(), axis_name=axis_name)
        return psi + c, c

    def step(adapted, state, plan):
        x, correction = plan.map(gossip, adapted, state.correction)
        count = branches.increment(state.count)
        return x, D2State(count, correction, stamp=None)

    def recover(state, restart):
        return state._replace(correction=restart.with_mean(state.correction))

    return weights.transform(
        caller, init, step, axis_name, bucket_bytes, recover=recover
    )


def _require_stable_graph(topology: Topology, caller: str) -> None:
    why = "the correction from the previous step needs a constant, symmetric W"
    weights.static(why, symmetric=True)(topology, caller)
    # Try Gershgorin's bound first, because eigenvalues are slow for large n.
    (step,) = topology.steps
    neighbour_weights = np.abs([send.weights for send in step.sends]).sum(0)
    if (np.array(step.self_weights) - neighbour_weights).min() > -1 / 3 + 1e-9:
        return
    smallest = np.real(topology.eigenvalues()).min()
    if smallest <= -1 / 3 + 1e-9:
        raise ValueError(
            f"{caller}: every eigenvalue of W must be above -1/3, or it diverges; the "
            f"smallest of {topology.name!r} with n={topology.n} is {smallest:.6g}. Use "
            "self weights > 1/3, such as topologies.ring(n, self_weight=0.5), or "
            "exact_diffusion."
        )
