"""Exact diffusion: gossip with a memory that removes the bias from unequal data."""

from typing import NamedTuple

import optax

from bagua_jax import buckets
from bagua_jax._internal import precision
from bagua_jax._internal.old_versions import residuals
from bagua_jax.algorithms._diffusion import corrected_gossip
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["ExactDiffusionState", "exact_diffusion"]


@residuals.fitting_specs
class ExactDiffusionState(NamedTuple):
    """State of :func:`exact_diffusion`; ``init`` adds the field ``residual``."""

    # psi: the last step's model plus its update, before mixing; initially x_0. It is
    # like params in float32, worker-local.
    adapted: optax.Params

    def _shifted(self, errors):
        """Follow the rounding of the model, which every later step would repeat."""
        return self._replace(adapted=optax.tree.add(self.adapted, errors))

    def resized(self, like, params, workers):
        """Start the correction again: those that are left do not add up to zero."""
        return self._replace(adapted=precision.copy(params))


@algorithm("weight", "gossip", _needs_every_state=True)
def exact_diffusion(
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Gossip with a correction from the last step: no bias from heterogeneous data.

    .. math::
        \psi_i = x_i + u_i,\qquad \phi_i = \psi_i + x_i - \psi_i^{\text{old}},\qquad
        x_i' = \sum_j \tfrac12 (I + W)_{ij}\, \phi_j

    with :math:`\psi^{\text{old}} = x_0` at first. x_i is the model of worker i, and u_i
    is the update from its optimizer.

    Args:
        topology: W, symmetric, doubly stochastic and the same on all steps; a name or a
            ``Topology``.

    Returns:
        All workers must start from equal params. Load weights before ``init``, or call
        it again afterwards: the state has no counter that tells the first update.

    Communication:
        For each bucket one collective-permute of float32 to each neighbour, or one
        all-reduce for ``"complete"``, as in ``decentralized``.

    State:
        Two trees like params, worker-local. The correction is ``params - adapted``
        plus ``residual``, the rounding error of that difference. ``bagua_jax.resize``
        sets the correction to zero.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates. At a
        fixed point all workers have the same model, and its mean update is zero: with a
        constant step size and exact gradients every worker converges to the optimum of
        the mean, while the error of ``decentralized`` grows with the differences
        between workers. Every W is stable, because the eigenvalues of (I + W)/2 are
        large enough.

    References:
        Yuan et al., `Exact Diffusion for Distributed Optimization and Learning`, 2017
        (arXiv 1702.05122).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> tx = exact_diffusion(axis_name="workers", topology="complete")
        >>> params, updates = jnp.array([[0.0], [4.0]]), jnp.array([[2.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [2.5, 3.5]
    """
    return corrected_gossip(
        "exact_diffusion", ExactDiffusionState, 0.5, axis_name, topology, bucket_bytes
    )
