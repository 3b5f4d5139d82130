"""Distributed Lion: workers vote on the signs of Lion's steps, one bit per element."""

from typing import Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import gradients, precision
from bagua_jax.algorithms.moments import decayed, descend
from bagua_jax.algorithms.signum import Ties, lean, signs
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["DistributedLionState", "distributed_lion"]

Vote = Literal["majority", "mean"]


class DistributedLionState(NamedTuple):
    """State of :func:`distributed_lion`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    momentum: optax.Updates  # like params, float32; worker-local


@algorithm("optimizer", _rate_is_last=True)
def distributed_lion(
    learning_rate: optax.ScalarOrSchedule,
    *,
    axis_name: AxisName,
    vote: Vote = "majority",
    b1: float = 0.9,
    b2: float = 0.99,
    weight_decay: float = 0.0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    ties: Ties = "alternate",
) -> optax.GradientTransformationExtraArgs:
    r"""Combine the workers' own Lion updates by a vote on their signs.

    .. math::
        s^i = \mathrm{sign}\big(\beta_1 m^i + (1 - \beta_1) g^i\big),\quad
        m^i \leftarrow \beta_2 m^i + (1 - \beta_2) g^i

        u = -\gamma_t (V + \lambda x),\quad
        V = \mathrm{sign}\Big(\sum_i s^i\Big) \ \text{or}\ \tfrac1n \sum_i s^i

    where g^i is the gradient of worker i, m^i is its momentum, x is the model, and u is
    the returned update. sign(0) alternates between +1 and -1, equally on all workers.

    Args:
        vote: ``"majority"``, or the ``"mean"`` of the signs, whose steps shrink if
            workers disagree.
        b1: beta_1, the weight of the momentum in the sign, in [0, 1).
        b2: beta_2, the decay of the momentum, in [0, 1).
        ties: sign(0), which also decides tied votes of an even number of workers, as
            in ``signum``: ``"alternate"``, ``"positive"``, or ``"negative"`` as in the
            authors' code. With the last two, parameters drift if gradients are only
            noise.

    Communication:
        Signs are packed, eight per byte, and each message has one more byte that says
        whether all its values were finite. A majority vote needs one all-to-all to the
        owner of each part, which counts the signs, and one all-gather of the votes:
        about 2(n-1)/n bits per element and worker. The mean needs one all-gather of all
        signs: n - 1 bits.

    State:
        One tree like params, worker-local; ``bagua_jax.resize`` keeps its mean.
        If a worker fails (``gone=`` in ``resize``), its momentum is lost; the model is
        not affected.

    Theory:
        With one worker it is Lion. With the majority vote, as with ``signum``, every
        element moves by gamma in every step, and oscillates if it has no gradient.
        Exclude unused parameters with ``optax.masked``.

    Differences from the original:
        In the original, ties and elements without a gradient always vote -1. It gathers
        all signs to find the majority.

    References:
        Liu et al., `Communication Efficient Distributed Training with Distributed
        Lion`, 2024 (arXiv 2404.00438).

    Example:
        >>> tx = distributed_lion(0.5, axis_name="workers", vote="mean")
        >>> grads = jnp.array([[1.0, -9.0], [2.0, 1.0], [-6.0, -1.0], [1.0, -2.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads)[0].tolist()
        [-0.25, 0.25]
    """
    caller = "distributed_lion"
    checks.require_choice(caller, "vote", vote, get_args(Vote))
    checks.require_choice(caller, "ties", ties, get_args(Ties))
    checks.require_options(caller, b1=b1, b2=b2, weight_decay=weight_decay)
    code = signs()

    def majority_vote(x):  # the mean of signs has the sign of their sum
        return primitives.c_lp_s(x, code, axis_name=axis_name)[:1]

    def mean_vote(x):
        return primitives.gather_mean(x, code, axis_name=axis_name)[:1]

    def init(params):
        zeros = primitives.worker_local(precision.zeros(params), axis_name)
        return DistributedLionState(jnp.zeros([], jnp.int32), zeros)

    def step(grads, state, params, plan):
        wide = precision.wide(grads)
        own = optax.tree.update_moment(wide, state.momentum, b1, 1)
        momentum = optax.tree.update_moment(wide, state.momentum, b2, 1)
        tie = lean(grads, state.count, ties)
        (direction,) = plan.map(
            majority_vote if vote == "majority" else mean_vote,
            optax.tree.mul(tie, own),
            batched=True,
        )
        direction = optax.tree.mul(tie, direction)
        direction = decayed(direction, params, weight_decay, caller)
        updates = descend(direction, learning_rate, state.count, grads)
        return updates, DistributedLionState(branches.increment(state.count), momentum)

    return gradients.transform(caller, init, step, axis_name, bucket_bytes)
