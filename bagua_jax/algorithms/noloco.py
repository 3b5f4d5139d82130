"""NoLoCo: outer momentum steps towards a random partner's model, and no global mean."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets
from bagua_jax._internal import checks
from bagua_jax.algorithms import weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["NoLoCoState", "noloco"]


class NoLoCoState(NamedTuple):
    """State of :func:`noloco`; trees like params in float32, worker-local."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    anchor: optax.Params  # phi, this worker's outer model
    outer_velocity: optax.Updates  # m, this worker's outer momentum


@algorithm("weight", "local steps")
def noloco(
    *,
    axis_name: AxisName,
    topology: str | Topology = "random_matching",
    local_steps: int,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.5,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Step with outer momentum towards the mean of a pair, every H steps (NoLoCo).

    Each step sets :math:`\theta_i \leftarrow \theta_i + u_i`. After every H-th step:

    .. math::
        m_i \leftarrow \alpha m_i + \beta \Big(\sum_j W_{ij} \theta_j - \phi_i\Big);
        \qquad \theta_i, \phi_i \leftarrow \phi_i + m_i

    theta_i is the model of worker i, and u_i is the update from its optimizer. phi_i is
    its outer model, and m_i is its outer momentum. W averages random pairs of workers,
    new ones for every exchange, so that no worker waits for more than one other. The
    paper's inner optimizer is AdamW.

    Args:
        topology: W, doubly stochastic; a name or a ``Topology``.
        outer_learning_rate: beta > 0.
        outer_momentum: alpha, in [0, 1).

    Communication:
        Every H steps one collective-permute of float32 for each bucket, to the partner
        (with another topology, to each neighbour).

    State:
        Two trees like params, worker-local; ``bagua_jax.resize`` keeps their means.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        For any W, the mean of the outer models moves like DiLoCo with heavy-ball
        momentum; with ``topology="complete"`` it is that method. The workers' models
        differ by their local steps between exchanges, and the momentum carries these
        differences forward.

    Differences from the original:
        The original sends the outer model and the change since the last exchange, and
        weights both by beta. Sending their sum is equivalent and needs half the bytes.
        The default values are those of its published configuration; the defaults in its
        code are 0.7 and 0.9. Pairs repeat after eight exchanges
        (``topologies.random_matching(n, period)``).

    References:
        Kolehmainen et al., `NoLoCo: No-all-reduce Low Communication Training Method for
        Large Models`, 2025 (arXiv 2506.10911).

    Example:
        >>> tx = noloco(axis_name="workers", local_steps=1, outer_learning_rate=0.5)
        >>> params, updates = jnp.array([[0.0], [0.0]]), jnp.array([[4.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [1.0, 1.0]
    """
    caller = "noloco"
    graph = weights.graph_of(topology, axis_name, caller)
    checks.require_options(
        caller,
        local_steps=local_steps,
        outer_learning_rate=outer_learning_rate,
        outer_momentum=outer_momentum,
    )

    def init(params):
        model = weights.worker_copy(params, axis_name)
        momentum = optax.tree.zeros_like(model)
        return NoLoCoState(jnp.zeros([], jnp.int32), model, momentum)

    def step(x, state, plan):
        exchanges = state.count // local_steps

        def outer_step(x, model, momentum):
            mixed = weights.mix(x, plan, graph(), axis_name, exchanges)
            momentum = jax.tree.map(
                lambda m, w, a: outer_momentum * m + outer_learning_rate * (w - a),
                momentum,
                mixed,
                model,
            )
            model = weights.with_statistics(optax.tree.add(model, momentum), mixed)
            return model, model, momentum

        x, *outer = weights.every_h_steps(
            outer_step, state.count, local_steps, x, state.anchor, state.outer_velocity
        )
        return x, NoLoCoState(branches.increment(state.count), *outer)

    return weights.transform(
        caller, init, step, axis_name, bucket_bytes, warmup_steps, model_copy="anchor"
    )
