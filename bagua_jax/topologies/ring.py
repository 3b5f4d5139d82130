"""Rings, undirected and directed."""

from bagua_jax.topologies.base import (
    Topology,
    circulant,
    keeps_arguments,
    require_workers,
)

__all__ = ["directed_ring", "ring"]


@keeps_arguments
def ring(n: int, *, self_weight: float = 1 / 3) -> Topology:
    r"""Mix with the left and the right neighbour.

    .. math:: x_i' = w_0 x_i + \tfrac{1 - w_0}{2} (x_{i-1} + x_{i+1})

    Args:
        n: number of workers, at least 1. With n = 2 both neighbours are the same
            worker, as in BAGUA; with n = 1 the worker is its own neighbour.
        self_weight: w_0 in (0, 1); static.

    Returns:
        A symmetric topology of period 1; every worker sends two messages.
        Eigenvalues: w_0 + (1 - w_0) cos(2 pi k / n).

    Raises:
        ValueError: if n < 1 or self_weight is outside (0, 1).

    Example:
        >>> round(ring(8).contraction, 4)
        0.8047
    """
    require_workers("ring", n)
    if not 0 < self_weight < 1:
        raise ValueError(
            f"ring: self_weight must be in (0, 1), got {self_weight}. BAGUA uses 1/3."
        )
    side = (1 - self_weight) / 2
    return Topology("ring", n, (circulant(n, self_weight, [(1, side), (-1, side)]),))


def directed_ring(n: int) -> Topology:
    r"""Mix with the previous worker.

    .. math:: x_i' = \tfrac12 (x_i + x_{i-1})

    Args:
        n: number of workers, at least 1; a single worker is its own neighbour.

    Returns:
        A directed, doubly stochastic topology of period 1; every worker sends one
        message. Eigenvalues: (1 + exp(-2 pi i k / n)) / 2, of modulus cos(pi k / n);
        contraction cos(pi / n). With push-sum all weights stay 1.

    Raises:
        ValueError: if n < 1.

    Example:
        >>> round(directed_ring(8).contraction, 4)
        0.9239
    """
    require_workers("directed_ring", n)
    return Topology("directed_ring", n, (circulant(n, 0.5, [(1, 0.5)]),))
