"""Decentralized training: models are mixed with neighbours in full precision."""

from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets
from bagua_jax._internal import checks
from bagua_jax.algorithms import weights
from bagua_jax.entries import Late, algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["DecentralizedState", "decentralized"]


class DecentralizedState(NamedTuple):
    """State of :func:`decentralized`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers


@algorithm(
    "weight",
    "gossip",
    late=lambda o: Late(o["local_steps"], int(o["combine"] == "before")),
)
def decentralized(
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    local_steps: int = 1,
    combine: Literal["before", "after"] = "before",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Mix the parameters with those of neighbours (D-PSGD).

    On steps 0, H, 2H, ..., with the topology's next W:

    .. math::
        \text{before:}\quad x_i' = \sum_j W_{ij} x_j + u_i \qquad
        \text{after:}\quad x_i' = \sum_j W_{ij} (x_j + u_j)

    and :math:`x_i' = x_i + u_i` on the other steps. x_i is the model of worker i, and
    u_i is the update from its optimizer. In both cases u_i comes from the gradient at
    x_i, before mixing.

    Args:
        topology: W, a name or a ``Topology``. ``"complete"`` and ``"shift_one"`` are
            the original's ``all`` and its pairwise mode. A time-varying W changes at
            each exchange, not at each step.
        combine: mix before the update, as in the original, or after it; static.

    Communication:
        Every H steps, for each bucket one collective-permute to each neighbour, or one
        all-reduce for ``"complete"``, in the dtype of the parameters. Below float32,
        an all-to-all and an all-gather of as many bytes replace the all-reduce, and the
        devices inside a node exchange float32.

    State:
        A counter, equal on all workers. For parameters narrower than float32 also their
        rounding errors, worker-local.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates, for
        any doubly stochastic W. The workers' disagreement shrinks by
        ``topology.contraction`` at each exchange.

    Differences from the original:
        It accepts any doubly stochastic topology, and can mix after the update. Steps
        are optimizer steps (the original counts forward passes). A hierarchy is opt-in.

    References:
        Lian et al., `Can Decentralized Algorithms Outperform Centralized Algorithms?`,
        2017. Gan et al., BAGUA, 2021 (arXiv 2107.01499), algorithm ``decentralized``.

    Example:
        >>> tx = decentralized(axis_name="workers", topology="complete")
        >>> params, updates = jnp.array([[0.0], [4.0]]), jnp.array([[1.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [3.0, 2.0]
    """
    caller = "decentralized"
    graph = weights.graph_of(topology, axis_name, caller)
    checks.require_options(caller, local_steps=local_steps, bucket_bytes=bucket_bytes)
    checks.require_choice(caller, "combine", combine, ("before", "after"))

    def init(params):
        return DecentralizedState(count=jnp.zeros([], jnp.int32))

    def step(x, state, plan):
        exchanges, steps_since_exchange = jnp.divmod(state.count, local_steps)

        def mix(x):
            return weights.mix_as_stored(x, plan, graph(), axis_name, exchanges)

        x = branches.update_every(steps_since_exchange == 0, local_steps, mix, x)
        return x, DecentralizedState(branches.increment(state.count))

    transform = (
        weights.transform if combine == "after" else weights.transform_before_updates
    )
    return transform(caller, init, step, axis_name, bucket_bytes)
