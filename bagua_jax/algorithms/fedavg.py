"""FedAvg, and its published forms with an optimizer on the server."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike

from bagua_jax._internal import checks
from bagua_jax.aggregators import Aggregator
from bagua_jax.algorithms import weights
from bagua_jax.algorithms.diloco import outer_steps
from bagua_jax.averaging import averaging
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = [
    "FedAvgState",
    "ServerMoments",
    "fedadam",
    "fedavg",
    "fedavgm",
    "fedyogi",
    "server_rounds",
]

_with_server = algorithm(
    "weight", "local steps", sampling=Sampling(server=("anchor", "outer_state"))
)


class FedAvgState(NamedTuple):
    """State of :func:`fedavg` if the server only averages, and so keeps nothing."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    anchor: None = None
    outer_state: None = None


class ServerMoments(NamedTuple):
    """The ``outer_state`` of :func:`fedadam` and :func:`fedyogi`; trees like params."""

    m: optax.Updates
    v: optax.Updates


@_with_server
def fedavg(
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    local_steps: int,
    outer_learning_rate: float = 1.0,
    aggregator: Aggregator | None = None,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Let clients take H local steps, and average their models (FedAvg).

    Each step sets :math:`y_i \leftarrow y_i + u_i`. After every H-th step:

    .. math::
        D = \tfrac1n \sum_i C(x - y_i);\qquad
        y_i, x \leftarrow x - \eta D

    y_i is the model of client i, and u_i is the update from its optimizer. x is the
    server's model. With ``local_epochs`` in a config, the mean is weighted by the
    clients' sizes, as in the paper. With an unbiased compressor the method is FedPAQ.

    Args:
        compressor: C, which each client applies once, with its own random numbers;
            ``None`` sends the whole change. With a biased one, such as ``topk``, a
            client adds its compression error to its next change (error feedback).
        outer_learning_rate: eta > 0, the server's rate; 1 in the paper.
        aggregator: combines the clients' changes instead of their mean, such as
            ``aggregators.median()``. It takes no weights.

    Returns:
        All workers must start from equal params, which may be loaded after ``init``.

    Communication:
        Every H steps one all-reduce of the parameters for each bucket, or one
        all-gather of the compressor's payload. An aggregator needs an all-gather too.

    State:
        By default only a counter, as in ``local_sgd``. With a compressor, an aggregator
        or another eta it is the state of ``diloco``: x, and a biased compressor's
        errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost.

    References:
        McMahan et al., `Communication-Efficient Learning of Deep Networks from
        Decentralized Data`, 2017 (arXiv 1602.05629). Reisizadeh et al., `FedPAQ`, 2020
        (arXiv 1909.13014).

    Example:
        >>> tx = fedavg(axis_name="workers", local_steps=1)
        >>> params, updates = jnp.array([4.0, 4.0]), jnp.array([4.0, 0.0])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> round(float(jax.vmap(step, axis_name="workers")(updates, params)[0]), 3)
        6.0
    """
    caller = "fedavg"
    checks.require_options(caller, outer_learning_rate=outer_learning_rate)
    is_plain_mean = compressor is None and aggregator is None
    if not (is_plain_mean and checks.is_one(outer_learning_rate)):
        server = optax.sgd(outer_learning_rate)
        return server_rounds(
            caller, server, compressor, axis_name, local_steps, seed, aggregator
        )

    def init(params):
        return FedAvgState(jnp.zeros([], jnp.int32))

    def step(y, state, plan, client):
        return client.at_end(client.mean, y), state

    return weights.transform(
        caller, init, step, axis_name, local_steps=local_steps, counter="count"
    )


@_with_server
def fedavgm(
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    local_steps: int,
    outer_learning_rate: float = 1.0,
    outer_momentum: float = 0.9,
    aggregator: Aggregator | None = None,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Apply heavy-ball momentum to the clients' mean change (FedAvgM).

    .. math::
        v \leftarrow \beta v + D;\qquad
        x \leftarrow x - \eta v

    x and D are as in ``fedavg``, and v starts at 0.

    Args:
        compressor, aggregator: as in ``fedavg``.
        outer_learning_rate: eta > 0, the server's rate.
        outer_momentum: beta, in [0, 1).

    Returns:
        All workers must start from equal params, which may be loaded after ``init``.

    Communication:
        As in ``fedavg``.

    State:
        x and v, equal on all workers; with a biased compressor also its errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost.

    Differences from other implementations:
        This is the FedAvgM of Reddi et al., and Flower's strategy of that name.
        Flower's replication of the experiments of Hsu et al. uses Nesterov momentum,
        which it attributes to that paper. For it, use ``diloco`` with
        ``outer_learning_rate=1``.

    References:
        Hsu et al., `Measuring the Effects of Non-Identical Data Distribution for
        Federated Visual Classification`, 2019 (arXiv 1909.06335). Reddi et al.,
        `Adaptive Federated Optimization`, 2021 (arXiv 2003.00295).

    Example:
        >>> tx = fedavgm(axis_name="workers", local_steps=1, outer_learning_rate=0.5)
        >>> params, updates = jnp.array([4.0, 4.0]), jnp.array([4.0, 0.0])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> round(float(jax.vmap(step, axis_name="workers")(updates, params)[0]), 3)
        5.0
    """
    caller = "fedavgm"
    checks.require_options(
        caller, outer_learning_rate=outer_learning_rate, outer_momentum=outer_momentum
    )
    server = optax.sgd(outer_learning_rate, outer_momentum)
    return server_rounds(
        caller, server, compressor, axis_name, local_steps, seed, aggregator
    )


@_with_server
def fedadam(
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    local_steps: int,
    outer_learning_rate: float,
    b1: float = 0.9,
    b2: float = 0.99,
    eps: float = 1e-3,
    aggregator: Aggregator | None = None,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Apply Adam without bias correction to the clients' mean change (FedAdam).

    .. math::
        m \leftarrow \beta_1 m + (1 - \beta_1) D;\qquad
        v \leftarrow \beta_2 v + (1 - \beta_2) D^2;\qquad
        x \leftarrow x - \eta\, m / (\sqrt v + \tau)

    x and D are as in ``fedavg``. m starts at 0, and v at tau squared.

    Args:
        compressor, aggregator: as in ``fedavg``.
        outer_learning_rate: eta > 0, the server's rate. Tune it with the clients' rate.
        eps: tau > 0; a smaller value makes the method more adaptive.

    Returns:
        All workers must start from equal params, which may be loaded after ``init``.

    Communication:
        As in ``fedavg``.

    State:
        x, m and v, equal on all workers; with a biased compressor also its errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost.

    Differences from other implementations:
        The authors' own code, Flower and ``optax.adam`` start v at 0, and correct the
        bias of both moments. At the default decays, that about halves the steps of
        rounds 5 to 30. For a server with bias correction, use ``diloco`` with
        ``outer_optimizer=optax.adam(...)``.

    References:
        Reddi et al., `Adaptive Federated Optimization`, 2021 (arXiv 2003.00295),
        Algorithm 2.

    Example:
        >>> tx = fedadam(axis_name="workers", local_steps=1, outer_learning_rate=1.0)
        >>> params, updates = jnp.array([4.0, 4.0]), jnp.array([4.0, 0.0])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> round(float(jax.vmap(step, axis_name="workers")(updates, params)[0]), 3)
        4.995
    """

    def second_moment(v, square):
        return b2 * v + (1 - b2) * square

    server = _adaptive("fedadam", second_moment, outer_learning_rate, b1, b2, eps)
    return server_rounds(
        "fedadam", server, compressor, axis_name, local_steps, seed, aggregator
    )


@_with_server
def fedyogi(
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    local_steps: int,
    outer_learning_rate: float,
    b1: float = 0.9,
    b2: float = 0.99,
    eps: float = 1e-3,
    aggregator: Aggregator | None = None,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Apply Yogi without bias correction to the clients' mean change (FedYogi).

    .. math::
        m \leftarrow \beta_1 m + (1 - \beta_1) D;\qquad
        v \leftarrow v - (1 - \beta_2) D^2\, \mathrm{sign}(v - D^2);\qquad
        x \leftarrow x - \eta\, m / (\sqrt v + \tau)

    x and D are as in ``fedavg``. m starts at 0, and v at tau squared.

    Args:
        compressor, aggregator: as in ``fedavg``.
        outer_learning_rate: eta > 0, the server's rate. Tune it with the clients' rate.
        eps: tau > 0; a smaller value makes the method more adaptive.

    Returns:
        All workers must start from equal params, which may be loaded after ``init``.

    Communication:
        As in ``fedavg``.

    State:
        x, m and v, equal on all workers; with a biased compressor also its errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost.

    Differences from other implementations:
        The authors' own code and ``optax.yogi`` correct the bias of both moments, and
        the former starts v at 0. For a server with bias correction, use ``diloco`` with
        ``outer_optimizer=optax.yogi(...)``.

    References:
        Reddi et al., `Adaptive Federated Optimization`, 2021 (arXiv 2003.00295),
        Algorithm 2.

    Example:
        >>> tx = fedyogi(axis_name="workers", local_steps=1, outer_learning_rate=1.0)
        >>> params, updates = jnp.array([4.0, 4.0]), jnp.array([4.0, 0.0])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> round(float(jax.vmap(step, axis_name="workers")(updates, params)[0]), 3)
        4.995
    """

    def second_moment(v, square):
        return v - (1 - b2) * square * jnp.sign(v - square)

    server = _adaptive("fedyogi", second_moment, outer_learning_rate, b1, b2, eps)
    return server_rounds(
        "fedyogi", server, compressor, axis_name, local_steps, seed, aggregator
    )


def _adaptive(
    caller: str,
    second_moment: Callable[[jax.Array, jax.Array], jax.Array],
    eta: float,
    b1: float,
    b2: float,
    tau: float,
) -> optax.GradientTransformation:
    """Make the server of Algorithm 2; ``second_moment`` maps (v, D^2) to the next v."""
    checks.require_options(caller, outer_learning_rate=eta, b1=b1, b2=b2, eps=tau)

    def init(params):
        zeros = optax.tree.zeros_like(params)
        return ServerMoments(zeros, optax.tree.full_like(params, tau**2))

    def update(updates, state, params=None):
        m = optax.tree.update_moment(updates, state.m, b1, 1)
        v = jax.tree.map(lambda v, d: second_moment(v, d * d), state.v, updates)
        step = jax.tree.map(lambda m, v: -eta * m / (jnp.sqrt(v) + tau), m, v)
        return step, ServerMoments(m, v)

    return optax.GradientTransformation(init, update)


def server_rounds(
    caller: str,
    server: optax.GradientTransformation,
    compressor: Compressor | None,
    axis_name: AxisName,
    local_steps: int,
    seed: int,
    aggregator: Aggregator | None = None,
    weight: Callable[[weights.Client], ArrayLike] | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Give the mean of the clients' messages to the server's optimizer."""
    exchange = averaging(
        caller, compressor, axis_name, plan="all_gather", aggregator=aggregator
    )
    if compressor is not None:
        exchange = weights.with_exact_statistics(
            exchange, caller, axis_name, aggregator
        )
    outer = weights.outer_optimizer(caller, 1.0, 0.0, server, axis_name)
    return outer_steps(
        caller, exchange, outer, axis_name, local_steps, seed=seed, weight=weight
    )
