"""The baseline without communication: each worker trains alone."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax.algorithms import weights
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["LocalOnlyState", "local_only"]


class LocalOnlyState(NamedTuple):
    """State of :func:`local_only`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers


@algorithm("weight", "local steps", sampling=Sampling(personal=True))
def local_only(
    *, axis_name: AxisName, local_steps: int = 1
) -> optax.GradientTransformationExtraArgs:
    r"""Let each worker train alone: the baseline that sends nothing.

    .. math:: x_i \leftarrow x_i + u_i

    x_i is the model of worker i, and u_i is the update from its optimizer. The run of a
    config scores these models, and never their mean; see docs/federated.md.

    Args:
        axis_name: the mapped axis of the workers.
        local_steps: the steps of a round, at least 1; static. Only a config uses it,
            for ``rounds``, ``participation`` and ``client_optimizer``.

    Communication:
        None.

    State:
        A counter, equal on all workers.
        If a worker fails (``gone=`` in ``resize``), its model is lost.

    References:
        It is the baseline "local training" of studies with personal models, such as
        Collins et al., `Exploiting Shared Representations for Personalized Federated
        Learning`, 2021 (arXiv 2102.07078).

    Example:
        >>> tx = local_only(axis_name="workers")
        >>> params, updates = jnp.array([[0.0], [4.0]]), jnp.array([[2.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [2.0, 4.0]
    """

    def init(params):
        return LocalOnlyState(count=jnp.zeros([], jnp.int32))

    def step(x, state, plan, client):
        return x, state

    return weights.transform(
        "local_only", init, step, axis_name, local_steps=local_steps, counter="count"
    )
