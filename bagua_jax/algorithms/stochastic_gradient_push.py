"""Stochastic gradient push: gossip on directed graphs, debiased by a scalar mass."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax.algorithms import precision, weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["StochasticGradientPushState", "biased_model", "stochastic_gradient_push"]


class StochasticGradientPushState(NamedTuple):
    """State of :func:`stochastic_gradient_push`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    mass: jax.Array  # [] float32, the push-sum weight w_i, 1 at first; worker-local

    def common_model(self, params):
        """Average the parameters, weighted by mass."""
        return resizing.by_mass(params, [self.mass])

    def resized(self, like, params, workers):
        """Give every worker the mass 1."""
        (count,) = resizing.mean((self.count,), workers)
        return StochasticGradientPushState(count, jnp.ones_like(like.mass))


@algorithm("weight", "gossip")
def stochastic_gradient_push(
    *,
    axis_name: AxisName,
    topology: str | Topology = "one_peer_exponential",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Gossip on a directed graph, with push-sum weights against the bias (SGP).

    Worker i has the parameters z_i, at which gradients are taken, the update u_i from
    its optimizer, and a scalar weight w_i, its *mass*. It sends shares of w_i and of
    x_i = w_i z_i. Dividing by the mass removes the bias of x_i. At every step, with the
    topology's next W, whose columns sum to 1:

    .. math::
        x_i = w_i z_i + u_i,\qquad x_i' = \sum_j W_{ij} x_j,\qquad
        w_i' = \sum_j W_{ij} w_j,\qquad z_i' = x_i' / w_i'

    Args:
        topology: W, whose columns sum to 1; a name or a ``Topology``. It may be
            directed and change with time.

    Communication:
        For each bucket one collective-permute of float32 to each neighbour. The mass
        adds 4 bytes to the first bucket.

    State:
        A counter, equal on all workers, and the mass, a scalar, worker-local.
        ``bagua_jax.resize`` keeps the mean of the models, weighted by mass, and sets
        every mass to 1.
        If a worker fails (``gone=`` in ``resize``), its model and its mass are lost.

    Theory:
        The masses add up to n, and the mean of z, weighted by mass, moves by the mean
        update. Without updates z converges to the mean of the initial models, while x
        keeps the weights of W's Perron vector. With a doubly stochastic W all masses
        stay 1, and it is ``decentralized(combine="after")``.

    Differences from the paper:
        x is not stored but computed as w z, which is equal up to rounding.

    References:
        Assran et al., `Stochastic Gradient Push for Distributed Deep Learning`, 2019
        (arXiv 1811.10792).

    Example:
        Both workers send 3/4 of their model to worker 0: the masses become 1.5 and 0.5.

        >>> from bagua_jax import topologies
        >>> shares = [[0.75, 0.75], [0.25, 0.25]]
        >>> push = topologies.from_matrix(shares, stochastic="column")
        >>> tx = stochastic_gradient_push(axis_name="workers", topology=push)
        >>> params, updates = jnp.array([[0.0], [4.0]]), jnp.zeros((2, 1))
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [2.0, 2.0]
    """
    caller = "stochastic_gradient_push"
    need = weights.require_column_stochastic
    graph = weights.graph_of(topology, axis_name, caller, need)

    def init(params):
        mass = jnp.ones([], precision.wide_dtype(params))
        return StochasticGradientPushState(
            jnp.zeros([], jnp.int32), primitives.worker_local(mass, axis_name)
        )

    def step(updates, state, params, plan):
        def push(v, topology):
            where = {"axis_name": axis_name, "step": state.count}
            return (primitives.d_fp_s(v, topology, **where),)

        x = biased_model(params, updates, state.mass)
        ((pushed, mass),) = weights.exchange_with_numbers(
            push, [x], [state.mass], plan, (graph(), state.count)
        )
        z = jax.tree.map(lambda v: v / mass, pushed)
        return z, StochasticGradientPushState(branches.increment(state.count), mass)

    return weights.transform_updates(caller, init, step, axis_name, bucket_bytes)


def biased_model(params: Any, updates: Any, mass: jax.Array) -> Any:
    """Return ``mass * params + updates`` in float32 or wider."""
    return jax.tree.map(
        lambda z, u: mass.astype(precision.wide_dtype(z)) * z + u, params, updates
    )
