"""Decentralized training: models are mixed with neighbours in full precision."""

from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks, precision, remainders
from bagua_jax._internal.renamed import takes_old_names
from bagua_jax.algorithms import weights
from bagua_jax.entries import Late, algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.primitives._batches import each_bucket
from bagua_jax.primitives._narrow_gossip import mix_narrow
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
@takes_old_names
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

    def init_fn(params):
        checks.require_floats(params, caller)
        state = DecentralizedState(count=jnp.zeros([], jnp.int32))
        return remainders.start(state, params, axis_name)

    def update_fn(updates, state, params: Any = None, **extra_args):
        checks.require_weights(updates, params, axis_name, caller)
        plan = buckets.plan(params, bucket_bytes, axis_name)
        exchanges, steps_since_exchange = jnp.divmod(state.count, local_steps)

        where = {"axis_name": axis_name, "step": exchanges}

        def mix_bucket(x, dtype, topology):
            if remainders.is_narrow(dtype):
                return mix_narrow(x, dtype, topology, **where)
            return primitives.d_fp_s(x, topology, **where)

        def mix(x):
            dtypes = [(plan.leaves[bucket[0]].dtype,) for bucket in plan.buckets]
            rotation = graph(), exchanges
            mixed = each_bucket(
                plan, mix_bucket, x, extras=dtypes, rotation=rotation, is_exact=True
            )
            return plan.unpack(mixed)

        def mix_if_due(x):
            x = primitives.worker_local(x, axis_name)
            return branches.update_every(steps_since_exchange == 0, local_steps, mix, x)

        def step(state, x):
            if combine == "before":
                x = weights.adapt(mix_if_due(precision.wide(x)), updates, axis_name)
            else:
                x = mix_if_due(weights.adapt(x, updates, axis_name))
            return x, counted

        counted = DecentralizedState(branches.increment(state.count))
        is_narrow = any(map(remainders.is_narrow, jax.tree.leaves(params)))
        if combine == "before" and not is_narrow and not hasattr(state, "remainder"):
            # Steps without an exchange return the optimizer's updates unchanged.
            moves = optax.tree.add(optax.tree.sub(mix_if_due(params), params), updates)
            return optax.tree.cast_like(moves, updates), counted
        x, state = remainders.update(step, updates, state, params, axis_name)
        return weights.updates_to(x, params, updates), state

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
