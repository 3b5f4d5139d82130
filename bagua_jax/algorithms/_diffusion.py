"""The recursion that ``exact_diffusion`` and ``d2`` share."""

from typing import NamedTuple

import optax

from bagua_jax._internal import precision
from bagua_jax._internal.old_versions import residuals
from bagua_jax._internal.workarounds.fusion import no_fuse
from bagua_jax.algorithms import weights
from bagua_jax.primitives import AxisName
from bagua_jax.primitives._pull import pull
from bagua_jax.topologies import Topology


def corrected_gossip(
    caller: str,
    state_class: type[NamedTuple],
    share: float,
    axis_name: AxisName,
    topology: str | Topology,
    bucket_bytes: int,
) -> optax.GradientTransformationExtraArgs:
    r"""Make the transform of gossip with a correction c, which is zero at first.

    .. math::
        \psi = x + u,\qquad c' = c + s\,(W - I)(\psi + c),\qquad x' = \psi + c'

    Args:
        caller: the algorithm, named in errors.
        state_class: has one field, ``adapted``.
        share: s; 1/2 for exact diffusion, and 1 for D2.
        axis_name: the workers' axis, or ``("node", "local")``.
        topology: W, symmetric, doubly stochastic and the same on all steps.
        bucket_bytes: target bucket size in bytes.
    """
    graph = weights.graph_of(topology, axis_name, caller)

    def init(params):
        adapted = weights.worker_copy(params, axis_name)
        return residuals.start(state_class._make([adapted]))

    def gossip(adapted, x, previous, residual):
        correction = residuals.join(x, previous, residual)
        sent = no_fuse(adapted + correction)  # the same bits here and in the message
        change = pull(sent, correction / share, graph(), axis_name=axis_name)
        return residuals.split(adapted, correction + share * change)

    def step(updates, state, params, plan):
        x, adapted, residual = plan.map(
            gossip,
            weights.adapt(params, updates, axis_name),
            precision.wide(params),
            state.adapted,
            residuals.read(state, caller),
        )
        return x, residuals.write(state._replace(adapted=adapted), residual)

    return weights.transform_updates(caller, init, step, axis_name, bucket_bytes)
