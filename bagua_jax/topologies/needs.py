"""Check that a graph suits an algorithm."""

from collections.abc import Callable

from bagua_jax.topologies.base import Topology

__all__ = ["require_column_stochastic", "require_doubly_stochastic", "static"]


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
