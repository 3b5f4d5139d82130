"""The recursion that ``exact_diffusion`` and ``d2`` share."""

from collections.abc import Callable
from typing import Any

import jax.numpy as jnp
import optax

from bagua_jax import branches, primitives
from bagua_jax._internal import precision
from bagua_jax._internal.workarounds.fusion import no_fuse
from bagua_jax.algorithms import _one_copy, weights
from bagua_jax.primitives import AxisName
from bagua_jax.primitives._pull import pull
from bagua_jax.topologies import Topology


def corrected_gossip(
    caller: str,
    state_class: Callable[..., Any],
    share: float,
    axis_name: AxisName,
    graph: Callable[[], Topology],
    bucket_bytes: int,
) -> optax.GradientTransformationExtraArgs:
    r"""Make the transform of gossip with a correction c, which is zero at first.

    .. math::
        \psi = x + u,\qquad c' = c + s\,(W - I)(\psi + c),\qquad x' = \psi + c'

    Args:
        caller: the algorithm, named in errors.
        state_class: has the fields ``count``, ``correction`` and ``stamp``.
        share: s; 1/2 for exact diffusion, and 1 for D2.
        axis_name: the workers' axis, or ``("node", "local")``.
        graph: returns W, symmetric, doubly stochastic and the same on all steps.
        bucket_bytes: target bucket size in bytes.
    """

    def init(params):
        correction = primitives.worker_local(precision.zeros(params), axis_name)
        return state_class(jnp.zeros([], jnp.int32), correction, None)

    def gossip(adapted, correction):
        sent = no_fuse(adapted + correction)  # the same bits here and in the message
        change = pull(sent, correction / share, graph(), axis_name=axis_name)
        correction = correction + share * change
        return adapted + correction, correction

    def step(adapted, state, plan):
        x, correction = plan.map(gossip, adapted, state.correction)
        return x, state_class(branches.increment(state.count), correction, None)

    def recover(state, restart, params):
        return state._replace(correction=restart.cancelling(state.correction))

    tx = weights.transform(caller, init, step, axis_name, bucket_bytes)
    return _one_copy.recovering(tx, recover, axis_name, caller)
