"""Eager DiLoCo: use a worker's own change at once, and the others' a round late."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import optax

from bagua_jax import buckets, primitives
from bagua_jax._internal import outer_sgd
from bagua_jax.algorithms import weights
from bagua_jax.algorithms.diloco import outer_steps
from bagua_jax.averaging import Averaging, averaging
from bagua_jax.entries import Late, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["UnderWay", "eager_diloco"]


class UnderWay(NamedTuple):
    """The last round's moves (outer model minus local model).

    Both are trees like params in float32, worker-local.
    """

    move: optax.Updates  # D_i, this worker's move
    mean: optax.Updates  # D, the mean move, which arrives now; equal on all workers


def _check_config(options: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
    outer_sgd.check_config(eager_diloco, options)


@algorithm(
    "weight",
    "local steps",
    late=lambda o: Late(o["local_steps"], o["local_steps"]),
    overlaps=True,
    check=_check_config,
    _replaces=outer_sgd.REPLACES,
)
@outer_sgd.refuses_ignored
def eager_diloco(
    *,
    axis_name: AxisName,
    local_steps: int,
    outer_learning_rate: float = 0.4,
    outer_momentum: float = 0.5,
    outer_optimizer: optax.GradientTransformation | None = None,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""DiLoCo with a worker's own new model change and the others' previous ones.

    Each step sets :math:`x_i \leftarrow x_i + u_i`. After every H-th step, with this
    round's move :math:`D_i = \theta_i - x_i` and the last round's move :math:`D_i'`:

    .. math::
        G_i = \tfrac1n \sum_j D_j' + \tfrac1n (D_i - D_i'); \qquad
        x_i, \theta_i \leftarrow \theta_i + \mathrm{outer}(G_i)

    x_i is the model of worker i, and u_i is the update from its optimizer. theta_i is
    its outer model, from which the round started. The mean of this round's moves is
    sent during the next H steps. The paper's inner optimizer is AdamW.

    Communication:
        Every H steps one all-reduce of float32 for each bucket. Its result is needed H
        steps later.

    State:
        The state of :func:`diloco`, and two trees like params; ``bagua_jax.resize``
        keeps their means.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        With plain SGD as the outer optimizer and equal starts, two workers' models
        differ by :math:`\eta/n` times the difference of their last moves, regardless of
        earlier rounds. With one worker it is :func:`diloco`. Because the means arrive
        late, it needs smaller steps than ``diloco``: on a quadratic, many workers with
        long rounds are stable if
        :math:`\eta^2 \beta^2 + \eta (1 - \beta^2) < 1 - \beta`.

    Differences from the paper:
        The equations follow its text; the defaults are ours.

    References:
        Kale et al., `Eager Updates For Overlapped Communication and Computation in
        DiLoCo`, 2025 (arXiv 2502.12996).

    Example:
        >>> import jax.numpy as jnp
        >>> tx = eager_diloco(axis_name="workers", local_steps=1,
        ...                   outer_learning_rate=1.0, outer_momentum=0.0)
        >>> params, updates = jnp.array([[0.0], [0.0]]), jnp.array([[4.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [2.0, 0.0]
    """
    caller = "eager_diloco"
    outer = weights.outer_optimizer(
        caller, outer_learning_rate, outer_momentum, outer_optimizer, axis_name
    )
    exchange = averaging(caller, None, axis_name, bucket_bytes=bucket_bytes)

    def init(tree):
        return UnderWay(optax.tree.zeros_like(tree), optax.tree.zeros_like(tree)), ()

    def average(move, last, codec, key, exchanges):
        mean, _, _ = exchange.average(move, (), (), key, exchanges)
        n = weights.num_models(axis_name, caller)
        eager = jax.tree.map(
            lambda mean, new, old: mean + (new - old) / n, last.mean, move, last.move
        )
        # Late moves would overshoot, so each worker keeps its own statistics.
        eager = weights.with_statistics(eager, move)
        return eager, UnderWay(move, primitives.worker_local(mean, axis_name)), codec

    late = Averaging(init, average)
    return outer_steps(
        caller, late, outer, axis_name, local_steps, warmup_steps, follows=False
    )
