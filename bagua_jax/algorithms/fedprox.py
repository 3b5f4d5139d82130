"""FedProx: FedAvg with a proximal term in each client's loss."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import checks
from bagua_jax.aggregators import Aggregator
from bagua_jax.algorithms import weights
from bagua_jax.averaging import averaging
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["FedProxState", "add_proximal_term", "fedprox", "proximal_rounds"]


class FedProxState(NamedTuple):
    """State of :func:`fedprox`, which follows that of its optimizer in a pair."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    anchor: optax.Params  # x, the server's model in float32; equal on all workers


def add_proximal_term(
    options: Mapping[str, Any], grads: optax.Updates, state: Any, params: optax.Params
) -> optax.Updates:
    """Add ``options["proximal"]`` times the distance from the server's model."""
    pull = optax.tree.scale(options["proximal"], weights.drift(state, params))
    return optax.tree.cast_like(optax.tree.add(grads, pull), grads)


@algorithm(
    "local optimizer",
    "local steps",
    sampling=Sampling(server=("anchor",)),
    corrects=add_proximal_term,
)
def fedprox(
    optimizer: optax.GradientTransformation,
    *,
    axis_name: AxisName,
    local_steps: int,
    proximal: float,
    aggregator: Aggregator | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Pull each client towards the server's model, and average the models (FedProx).

    Client i minimizes :math:`f_i(y) + \tfrac\mu2 \|y - x\|^2` for H steps:

    .. math::
        y_i \leftarrow y_i + \mathrm{optimizer}(g_i + \mu (y_i - x));\qquad
        y_i, x \leftarrow \tfrac1n \sum_j y_j \ \text{ after every H-th step}

    y_i is the client's model, g_i is its gradient, and x is the server's model. The
    term is a part of the gradient, so it passes through momentum or Adam. With
    ``local_epochs`` in a config, the mean is weighted by the clients' sizes.

    Args:
        optimizer: the clients' optimizer. Configs and ``theory`` supply their own. If
            it evaluates the loss again, as a line search does, that loss has no
            proximal term.
        proximal: mu, at least 0; with 0 the method is ``fedavg``.
        aggregator: as in ``fedavg``.

    Returns:
        All workers must start from equal params, which may be loaded after ``init``.

    Communication:
        Every H steps one all-reduce of the parameters for each bucket; with an
        aggregator, one all-gather.

    State:
        A pair: the optimizer's state, worker-local, and the server's model.
        If a worker fails (``gone=`` in ``resize``), its steps since the last exchange
        are lost.

    Differences from the paper:
        Every client finishes its steps; the paper also lets slow clients stop early.
        A config's ``clip_before`` clips g_i, without the proximal term.

    References:
        Li et al., `Federated Optimization in Heterogeneous Networks`, 2020
        (arXiv 1812.06127).

    Example:
        >>> tx = fedprox(optax.sgd(0.5), axis_name="workers", local_steps=2, proximal=1)
        >>> def train(gradient):
        ...     x, state = jnp.zeros(()), tx.init(jnp.zeros(()))
        ...     for _ in range(2):
        ...         update, state = tx.update(gradient, state, x)
        ...         x = x + update
        ...     return x
        >>> jax.vmap(train, axis_name="workers")(jnp.array([-2.0, -6.0])).tolist()
        [3.0, 3.0]
    """
    exchange = averaging("fedprox", None, axis_name, aggregator=aggregator)

    def mean(y, x, client):
        if aggregator is None:
            return client.mean(y)
        move = optax.tree.sub(x, y)
        key = jax.random.key(0)  # nothing is drawn without a compressor
        move, _, _ = exchange.average(
            move, *exchange.init(move), key, client.round, client.weight
        )
        return optax.tree.sub(x, move)

    return proximal_rounds("fedprox", optimizer, axis_name, local_steps, proximal, mean)


def proximal_rounds(
    caller: str,
    optimizer: optax.GradientTransformation,
    axis_name: AxisName,
    local_steps: int,
    proximal: float,
    merge: Callable[[optax.Params, optax.Params, weights.Client], optax.Params],
) -> optax.GradientTransformationExtraArgs:
    """Take proximal steps; ``merge(y, x, client)`` is the server's next model."""
    checks.require_options(caller, local_steps=local_steps, proximal=proximal)

    def init(params):
        x = weights.worker_copy(params, axis_name)
        return FedProxState(jnp.zeros([], jnp.int32), x)

    def step(y, state, plan, client):
        def average(y, x):
            x = merge(y, x, client)
            return x, x

        y, x = client.at_end(average, y, state.anchor)
        return y, FedProxState(state.count, x)

    correct = partial(add_proximal_term, {"proximal": proximal})
    return weights.transform_around(
        caller, optimizer, correct, init, step, axis_name, local_steps=local_steps
    )
