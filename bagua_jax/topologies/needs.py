"""Check that a graph suits an algorithm; ``theory`` uses the same checks."""

from collections.abc import Callable, Mapping

import numpy as np

from bagua_jax.topologies.base import Topology

__all__ = [
    "NEEDS",
    "require_column_stochastic",
    "require_doubly_stochastic",
    "static",
]


def require_doubly_stochastic(topology: Topology, caller: str) -> None:
    """Raise if mixing would change the mean; W may be directed or time-varying."""
    if not topology.doubly_stochastic:
        raise ValueError(
            f"{caller}: rows and columns of W must sum to 1, or the mean drifts, and "
            f"those of {topology.name!r} do not. Use 'ring' or 'one_peer_exponential', "
            "or 'stochastic_gradient_push' for such graphs."
        )


def require_column_stochastic(topology: Topology, caller: str) -> None:
    """Raise if push-sum would change the total mass."""
    if not topology.column_stochastic:
        raise ValueError(
            f"{caller}: every column of W must sum to 1, because a column gives the "
            "shares into which a worker splits its mass, but the columns of "
            f"{topology.name!r} do not. Transpose W, or divide each column by its sum."
        )


def static(why: str, *, symmetric: bool = False) -> Callable[[Topology, str], None]:
    """Return a check that W is doubly stochastic and the same on all steps.

    Args:
        why: clause for the error that says why the algorithm needs this.
        symmetric: whether W must also equal its transpose.

    Returns:
        A function ``(topology, caller)`` whose ValueError suggests other topologies.
    """

    def require(topology: Topology, caller: str) -> None:
        faults = [
            (topology.period != 1, "rotates"),
            (not topology.doubly_stochastic, "is not doubly stochastic"),
            (symmetric and not topology.symmetric, "is directed"),
        ]
        for fault, word in faults:
            if fault:
                raise ValueError(
                    f"{caller}: {why}; {topology.name!r} {word}. Use 'ring' or "
                    "'complete', or 'decentralized' or 'stochastic_gradient_push' for "
                    "such graphs."
                )

    return require


def _require_d2_topology(topology: Topology, caller: str) -> None:
    why = "the correction from the previous step needs a constant, symmetric W"
    static(why, symmetric=True)(topology, caller)
    # Try Gershgorin's bound first, because eigenvalues are slow for large n.
    (step,) = topology.steps
    neighbour_weights = np.abs([send.weights for send in step.sends]).sum(0)
    if (np.array(step.self_weights) - neighbour_weights).min() > -1 / 3 + 1e-9:
        return
    smallest = np.real(topology.eigenvalues()).min()
    if smallest <= -1 / 3 + 1e-9:
        raise ValueError(
            f"{caller}: every eigenvalue of W must be above -1/3, or it diverges; the "
            f"smallest of {topology.name!r} with n={topology.n} is {smallest:.6g}. Use "
            "self weights > 1/3, such as topologies.ring(n, self_weight=0.5), or "
            "exact_diffusion."
        )


NEEDS: Mapping[str, Callable[[Topology, str], None]] = {
    "choco_sgd": static("the aggregate of public copies needs constant weights"),
    "d2": _require_d2_topology,
    "deep_squeeze": static("its analysis needs constant weights"),
    "delayed_choco": static("sums of delayed differences need constant weights"),
    "exact_diffusion": static(
        "the correction from the previous step needs a constant, symmetric W",
        symmetric=True,
    ),
    "gradient_tracking": require_doubly_stochastic,
    "low_precision_decentralized": static(
        "replicas need constant, mutual neighbours", symmetric=True
    ),
    "noloco": require_doubly_stochastic,
    "stochastic_gradient_push": require_column_stochastic,
}
"""Graph check of each algorithm that ``theory.predict`` covers, if it needs one."""
