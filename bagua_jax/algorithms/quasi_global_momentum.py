"""Quasi-global momentum: momentum computed from the model's change after mixing."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import precision, rates, weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["QuasiGlobalMomentumState", "quasi_global_momentum"]


class QuasiGlobalMomentumState(NamedTuple):
    """State of :func:`quasi_global_momentum`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # The momentum m_hat, in units of gradients, 0 at first; like params in float32,
    # worker-local.
    direction: optax.Updates


def _check_optimizer(options: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
    if options["learning_rate"] != optimizer["learning_rate"]:
        raise ValueError(
            f"learning_rate: is {options['learning_rate']!r}, but the optimizer's is "
            f"{optimizer['learning_rate']!r}. The method assumes one rate: leave its "
            "learning_rate out, and it takes the optimizer's."
        )


@algorithm(
    "weight",
    "gossip",
    takes=("learning_rate",),
    check=_check_optimizer,
    own_momentum="momentum",
)
def quasi_global_momentum(
    learning_rate: optax.ScalarOrSchedule,
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    momentum: float = 0.9,
    smoothing: float = 0.9,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Gossip with momentum computed from the changes of the mixed model (QG-DSGDm).

    Put it after plain ``optax.sgd(learning_rate)`` without momentum. A momentum of
    local gradients pulls each worker to its own optimum. This method uses the model's
    *move* instead: its change in one step, including mixing. A move also contains the
    neighbours' updates:

    .. math::
        x_i^{1/2} &= x_i + u_i - \gamma \beta\, \hat m_i,\qquad
        x_i' = \sum_j W_{ij}\, x_j^{1/2}

        \hat m_i &\leftarrow \mu\, \hat m_i + (1 - \mu)\, \frac{x_i - x_i'}{\gamma}

    x_i is the model of worker i, and u_i is the update from its optimizer.
    :math:`\hat m_i` (m below) is its momentum.

    Args:
        learning_rate: gamma of the preceding optimizer, a number or a schedule of the
            steps already taken. As m is in units of gradients, it stays valid when the
            rate falls. Pass the schedule itself: if a number is changed between steps,
            as by ``optax.inject_hyperparams``, its earlier values are unknown. In a
            config it is the optimizer's by default.
        topology: W, doubly stochastic; a name or a ``Topology``. It may change with
            time.
        momentum: beta in [0, 1), the weight of m in a step. Outside of a chain with the
            optimizer, pass it: 0 if that optimizer has a momentum.
        smoothing: mu in [0, 1), the decay of m; the paper uses beta.

    Communication:
        For each bucket one collective-permute of float32 to each neighbour, as in
        ``decentralized``.

    State:
        A counter, and one tree like params, worker-local; ``bagua_jax.resize`` keeps
        its mean.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        One worker has :math:`\hat m \leftarrow (\mu + \beta - \mu \beta) \hat m +
        (1 - \mu) g`: quasi-hyperbolic momentum with the decay
        :math:`\mu + \beta - \mu \beta` and the total step :math:`\gamma / (1 - \beta)`.
        With mu = 0 that is the heavy ball, ``optax.sgd(learning_rate, beta)``. For any
        W the mean over workers moves like that one worker with the mean update.
        ``momentum=0`` is ``decentralized(combine="after")``.

    Differences from the paper:
        Only heavy-ball momentum is implemented, not Nesterov momentum. Under a schedule
        that stays above 0 and never rises, the equations hold as published. At a rate
        of 0, m only decays. After a fall that is faster than beta and mu, models still
        approach each other with moves of the old rate, which makes m too large for a
        restart. So if the rate rises after such a fall, m is multiplied by the old rate
        over the new one.

    References:
        Lin et al., `Quasi-Global Momentum: Accelerating Decentralized Deep Learning on
        Heterogeneous Data`, 2021 (arXiv 2102.04761). Ma, Yarats, `Quasi-hyperbolic
        momentum and Adam for deep learning`, 2019, for one worker.

    Example:
        Both workers continue in the direction of their mean, though only one of them
        has a gradient.

        >>> tx = quasi_global_momentum(axis_name="workers", learning_rate=1.0,
        ...                            topology="complete", momentum=0.5, smoothing=0.0)
        >>> def two_steps(u):
        ...     x, state = jnp.zeros_like(u), tx.init(jnp.zeros_like(u))
        ...     for u in (u, jnp.zeros_like(u)):
        ...         updates, state = tx.update(u, state, x)
        ...         x = x + updates
        ...     return x
        >>> jax.vmap(two_steps, axis_name="workers")(jnp.array([4.0, 0.0])).tolist()
        [3.0, 3.0]
    """
    caller = "quasi_global_momentum"
    graph = weights.graph_of(topology, axis_name, caller)
    if not callable(learning_rate):
        checks.require_positive(caller, "learning_rate", learning_rate)
    checks.require_options(caller, momentum=momentum, smoothing=smoothing)

    def init(params):
        zeros = precision.zeros(params)
        return QuasiGlobalMomentumState(
            count=jnp.zeros([], jnp.int32),
            direction=primitives.worker_local(zeros, axis_name),
        )

    def step(updates, state, params, plan):
        rate = rates.at(learning_rate, state.count)
        decay = jnp.maximum(momentum, smoothing)
        factor = rates.momentum_factor(learning_rate, state.count, decay)
        direction = optax.tree.scale(factor, state.direction)

        adapted = weights.adapt(params, updates, axis_name)
        half = jax.tree.map(lambda x, m: x - rate * momentum * m, adapted, direction)
        half = weights.with_statistics(half, adapted)
        mixed = weights.mix(half, plan, graph(), axis_name, state.count)
        direction = jax.tree.map(
            lambda m, x, y: smoothing * m + (1 - smoothing) * rates.divide(x - y, rate),
            direction,
            weights.worker_copy(params, axis_name),
            mixed,
        )
        count = branches.increment(state.count)
        return mixed, QuasiGlobalMomentumState(count, direction)

    return weights.transform_updates(caller, init, step, axis_name, bucket_bytes)
