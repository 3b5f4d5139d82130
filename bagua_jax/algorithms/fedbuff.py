"""FedBuff and FedAsync: servers that wait for few clients, and trust late ones less."""

from collections.abc import Mapping
from typing import Any

import optax

from bagua_jax._internal import checks
from bagua_jax._internal.arguments import require_share
from bagua_jax.algorithms.fedavg import server_rounds
from bagua_jax.algorithms.fedprox import add_proximal_term, proximal_rounds
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["fedasync", "fedbuff"]


@algorithm(
    "weight",
    "local steps",
    sampling=Sampling(server=("anchor", "outer_state")),
    wait={"first": 10},
)
def fedbuff(
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    local_steps: int,
    outer_learning_rate: float = 1.0,
    outer_momentum: float = 0.0,
    power: float = 0.5,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Apply the mean of the first K changes, scaled down by staleness (FedBuff).

    .. math::
        D = \tfrac1K \sum_i (1 + \tau_i)^{-p}\, C(x_i - y_i);\qquad
        v \leftarrow \beta v + D;\qquad
        x \leftarrow x - \eta v

    Client i has trained from x_i to y_i, while the server has updated its model x
    tau_i times. In a config with ``step_seconds``, K is the field ``first`` of
    ``wait``, by default 10; see docs/asynchrony.md. Without that clock no client is
    late, and the method is ``fedavgm``.

    Args:
        compressor: C, as in ``fedavg``.
        outer_learning_rate: eta > 0, the server's rate.
        outer_momentum: beta in [0, 1).
        power: p, at least 0; with 0 late changes count in full.

    Returns:
        All workers must start from equal params, which may be loaded after ``init``.

    Communication:
        Every H steps one all-reduce of the parameters for each bucket, or one
        all-gather of the compressor's payload.

    State:
        That of ``diloco``: x, v if beta is not 0, and a biased compressor's errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost.

    Differences from the original:
        We divide by K, and not by the sum of the weights. The authors' FLSim does not
        divide, so its server's ``lr`` is our eta / K. Its default weight is constant,
        which is ``power=0``. It multiplies a polynomial weight by
        (1 + ``avg_staleness``)^p, so multiply eta by that too. With ``local_epochs`` a
        config also weights by the clients' sizes, unless it has ``weighting: equal``.

    References:
        Nguyen et al., `Federated Learning with Buffered Asynchronous Aggregation`, 2022
        (arXiv 2106.06639), and github.com/facebookresearch/FLSim.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> tx = fedbuff(axis_name="workers", local_steps=1, outer_learning_rate=0.5)
        >>> params, updates = jnp.array([4.0, 4.0]), jnp.array([4.0, 0.0])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).tolist()
        [5.0, 5.0]
    """
    caller = "fedbuff"
    checks.require_options(
        caller, outer_learning_rate=outer_learning_rate, outer_momentum=outer_momentum
    )
    checks.require_within(caller, "power", power, 0)
    momentum = None if _is_zero(outer_momentum) else outer_momentum
    server = optax.sgd(outer_learning_rate, momentum)

    def weight(client):
        return client.weight * (1.0 + client.staleness) ** -power

    return server_rounds(
        caller, server, compressor, axis_name, local_steps, seed, weight=weight
    )


def _is_zero(number: float) -> bool:
    """Return whether a number is 0, and no input of a sweep's program."""
    return isinstance(number, int | float) and number == 0


def _add_any_proximal_term(
    options: Mapping[str, Any], grads: optax.Updates, state: Any, params: optax.Params
) -> optax.Updates:
    if _is_zero(options["proximal"]):
        return grads
    return add_proximal_term(options, grads, state, params)


@algorithm(
    "local optimizer",
    "local steps",
    sampling=Sampling(server=("anchor",)),
    wait={"first": 1},
    corrects=_add_any_proximal_term,
)
def fedasync(
    optimizer: optax.GradientTransformation,
    *,
    axis_name: AxisName,
    local_steps: int,
    mixing: float = 0.9,
    power: float = 0.5,
    proximal: float = 0.0,
) -> optax.GradientTransformationExtraArgs:
    r"""Mix each client's model into the server's as soon as it arrives (FedAsync).

    .. math:: x \leftarrow x + \alpha (1 + \tau)^{-p} (y - x)

    The client has trained from x_0 to y on :math:`f(y) + \tfrac\rho2 \|y - x_0\|^2`,
    while the server has updated its model x tau times. Clients are late only in a
    config with ``step_seconds``; see docs/asynchrony.md. If an update waits for several
    clients, it is the mean of theirs.

    Args:
        optimizer: the clients' optimizer. Configs and ``theory`` supply their own.
        mixing: alpha in (0, 1].
        power: p, at least 0; with 0 late models count in full.
        proximal: rho, at least 0, as in ``fedprox``.

    Returns:
        All workers must start from equal params, which may be loaded after ``init``.

    Communication:
        Every H steps one all-reduce of the parameters for each bucket.

    State:
        That of ``fedprox``: the optimizer's state, worker-local, and x.
        If a worker fails (``gone=`` in ``resize``), its steps since the last exchange
        are lost.

    Differences from the original:
        The author's code has ``power=0`` by default, halves alpha after 400 updates,
        and draws tau uniformly. Its ``rho`` is ``proximal`` times the learning rate,
        and does not pass through momentum.

    References:
        Xie et al., `Asynchronous Federated Optimization`, 2019 (arXiv 1903.03934), and
        github.com/xcgoner/async_fl.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> tx = fedasync(optax.sgd(1.0), axis_name="w", local_steps=1, mixing=0.5)
        >>> step = lambda g, x: x + tx.update(g, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="w")(jnp.array([-2.0]), jnp.array([4.0])).tolist()
        [5.0]
    """
    caller = "fedasync"
    require_share(caller, "mixing", mixing, "It is the share of the client's model.")
    checks.require_within(caller, "power", power, 0)

    def mix(y, x, client):
        alpha = mixing * (1.0 + client.staleness) ** -power
        if checks.is_one(alpha):
            return client.mean(y)
        change = optax.tree.scale(alpha, optax.tree.sub(client.model(y), x))
        return optax.tree.add(x, client.mean(change))

    return proximal_rounds(caller, optimizer, axis_name, local_steps, proximal, mix)
