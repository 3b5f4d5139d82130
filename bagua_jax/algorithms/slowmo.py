"""SlowMo: local SGD with a slow momentum on the change of the averaged model."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import buckets
from bagua_jax._internal import checks
from bagua_jax._internal.in_optax import place
from bagua_jax._internal.warning import warn
from bagua_jax.algorithms import rates, weights
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["SlowMoState", "slowmo"]


class SlowMoState(NamedTuple):
    """State of :func:`slowmo`; trees like params in float32, equal on all workers."""

    count: jax.Array  # [] int32, steps taken
    anchor: optax.Params  # the model after the last averaging; typed varying
    slow_velocity: optax.Updates  # v, in units of a gradient; typed varying


def _check_rate(options: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
    if options["proximal"] and options["learning_rate"] != optimizer["learning_rate"]:
        raise ValueError(
            "learning_rate: with proximal it must be the optimizer's, "
            f"{optimizer['learning_rate']!r}; got {options['learning_rate']!r}. Leave "
            "it out, and it takes the optimizer's."
        )


def _warn_unless_after_sgd(updates: optax.Updates) -> None:
    if place.follows_more_than_sgd(updates):
        warn(
            "slowmo: proximal acts after the optimizer, so it is FedProx's term only "
            "after plain SGD. With a momentum of 0.9, its pull is about a tenth of "
            "that. Use fedprox, which adds the term before any optimizer."
        )


@algorithm(
    "weight",
    "local steps",
    sampling=Sampling(server=("anchor", "slow_velocity")),
    takes=("learning_rate",),
    check=_check_rate,
)
def slowmo(
    learning_rate: optax.ScalarOrSchedule,
    *,
    axis_name: AxisName,
    local_steps: int,
    outer_learning_rate: float = 1.0,
    outer_momentum: float = 0.5,
    proximal: float = 0.0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Average every H steps, with momentum on the mean model change (SlowMo).

    Each step sets :math:`x_i \leftarrow x_i + u_i`. After every H-th step, with
    :math:`\hat x` the model after the last averaging (at first x_0):

    .. math::
        v \leftarrow \beta v + \frac{\hat x - \tfrac1n \sum_j x_j}{\gamma};\qquad
        x_i, \hat x \leftarrow \hat x - \alpha \gamma v

    x_i is the model of worker i, and u_i is the update from its optimizer. v is the
    slow momentum. The *move* is the numerator above: the last averaged model minus the
    current mean model.

    Args:
        learning_rate: gamma of the preceding optimizer, a number or a schedule of the
            steps already taken. As v is in units of gradients, it stays valid when the
            rate falls. Pass the schedule itself: if a number is changed between steps,
            as by ``optax.inject_hyperparams``, its earlier values are unknown.
        outer_learning_rate: alpha > 0.
        outer_momentum: beta in [0, 1); the paper tunes it from 0.4 to 0.8.
        proximal: mu of FedProx, at least 0; static. Each step also subtracts gamma mu
            times the distance of its starting point from the last averaged model. After
            plain SGD and with ``outer_momentum=0`` this is FedProx; ``fedprox`` is that
            method with any optimizer.

    Warns:
        UserWarning: if ``proximal`` is set, and its chain has more than plain SGD.

    Returns:
        All workers must start from equal params.

    Communication:
        Every H steps one all-reduce of the parameters for each bucket.

    State:
        Two trees like params, equal on all workers.
        If a worker fails (``gone=`` in ``resize``), its steps since the last exchange
        are lost.

    Theory:
        ``outer_momentum=0, outer_learning_rate=1`` is ``local_sgd``. On a quadratic of
        curvature h, with :math:`s = 1 - (1 - \gamma h)^H`, the outer iteration has the
        characteristic polynomial :math:`z^2 - (1 + \beta - \alpha s) z + \beta`: it is
        stable if :math:`\alpha s < 2 (1 + \beta)`.

    Differences from the paper:
        The optimizer's own state is kept, the paper's option "maintain". The base
        algorithm is local SGD, and alpha and beta are constant. Under a schedule that
        stays above 0 and never rises, the equations hold as published. At a rate of 0,
        where v would be infinite, the move is applied and v only decays. A fall that is
        faster than the decay of v makes v too large for a restart. So if the rate rises
        after such a fall, v is multiplied by the old rate over the new one.

    References:
        Wang et al., `SlowMo: Improving Communication-Efficient Distributed SGD with
        Slow Momentum`, 2020. Li et al., `Federated Optimization in Heterogeneous
        Networks`, 2020 (arXiv 1812.06127), for ``proximal``.

    Example:
        >>> tx = slowmo(axis_name="workers", local_steps=1, learning_rate=1.0,
        ...             outer_learning_rate=0.5)
        >>> params, updates = jnp.array([[4.0], [4.0]]), jnp.array([[4.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [5.0, 5.0]
    """
    caller = "slowmo"
    checks.require_options(
        caller,
        local_steps=local_steps,
        outer_momentum=outer_momentum,
        outer_learning_rate=outer_learning_rate,
        proximal=proximal,
    )
    checks.require_static(caller, "proximal", proximal)
    if not callable(learning_rate):
        checks.require_positive(caller, "learning_rate", learning_rate)

    def init(params):
        anchor = weights.worker_copy(params, axis_name)
        velocity = optax.tree.zeros_like(anchor)
        return SlowMoState(jnp.zeros([], jnp.int32), anchor, velocity)

    def step(updates, state, params, plan, client):
        x = weights.adapt(params, updates, axis_name)
        if proximal:
            _warn_unless_after_sgd(updates)
            pull = proximal * rates.at(learning_rate, client.count)
            away = optax.tree.sub(optax.tree.cast_like(params, x), state.anchor)
            x = optax.tree.cast_like(optax.tree.add_scale(x, -pull, away), x)

        def slow_step(x, anchor, velocity):
            mean = client.mean(x)
            rate = rates.at(learning_rate, client.count)
            period = client.period
            decay = outer_momentum ** (1 / period)
            factor = rates.momentum_factor(
                learning_rate, client.count, decay, since=period, interval=period
            )
            move = optax.tree.sub(anchor, mean)
            decayed = optax.tree.scale(outer_momentum * factor, velocity)
            anchor = jax.tree.map(
                lambda a, v, d: a - outer_learning_rate * (rate * v + d),
                anchor,
                decayed,
                move,
            )
            velocity = jax.tree.map(
                lambda v, d: v + rates.divide(d, rate), decayed, move
            )
            anchor = weights.with_statistics(anchor, mean)
            return anchor, anchor, velocity

        x, *slow = client.at_end(slow_step, x, state.anchor, state.slow_velocity)
        return x, SlowMoState(state.count, *slow)

    return weights.transform_updates(
        caller,
        init,
        step,
        axis_name,
        bucket_bytes,
        warmup_steps,
        local_steps=local_steps,
        counter="count",
        model_copy=weights.SharedCopy("anchor"),
    )
