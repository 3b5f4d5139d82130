"""Exponential graphs: neighbours at distances 1, 2, 4, ..."""

from bagua_jax.topologies.base import Topology, circulant, require_workers

__all__ = ["one_peer_exponential", "static_exponential"]


def _ceil_log2(n: int) -> int:
    return int(n - 1).bit_length()  # ceil(log2 n)


def static_exponential(n: int) -> Topology:
    r"""Mix with the workers whose index is lower by 1, 2, 4, ..., at every step.

    .. math:: x_i' = \tfrac{1}{t+1} \Big(x_i + \sum_{k<t} x_{i - 2^k}\Big),
              \quad t = \lceil \log_2 n \rceil

    Args:
        n: number of workers, at least 1.

    Returns:
        A directed, doubly stochastic topology of period 1; every worker sends t
        messages. Contraction (t-1)/(t+1) for even n, less for odd n.

    Raises:
        ValueError: if n < 1.

    References:
        Ying et al., `Exponential Graph is Provably Efficient for Decentralized Deep
        Training`, 2021.

    Example:
        >>> round(static_exponential(8).contraction, 4)
        0.5
    """
    require_workers("static_exponential", n)
    weight = 1 / (_ceil_log2(n) + 1)
    shifts = [(2**k, weight) for k in range(_ceil_log2(n))]
    return Topology("static_exponential", n, (circulant(n, weight, shifts),))


def one_peer_exponential(n: int) -> Topology:
    r"""Mix with one worker, at distance 1, 2, 4, ... in turn.

    .. math:: x_i' = \tfrac12 (x_i + x_{i - 2^k}),
              \quad k = \text{step} \bmod \lceil \log_2 n \rceil

    Args:
        n: number of workers, at least 1.

    Returns:
        A directed, doubly stochastic topology of period ceil(log2 n); every worker
        sends one message per step. If n is a power of two, any log2 n consecutive steps
        compute the exact mean (contraction 0).

    Raises:
        ValueError: if n < 1.

    References:
        Ying et al., `Exponential Graph is Provably Efficient for Decentralized Deep
        Training`, 2021; Assran et al., `Stochastic Gradient Push`, 2019.

    Example:
        >>> topology = one_peer_exponential(8)
        >>> topology.period, topology.contraction
        (3, 0.0)
    """
    require_workers("one_peer_exponential", n)
    steps = tuple(circulant(n, 0.5, [(2**k, 0.5)]) for k in range(_ceil_log2(n)))
    return Topology("one_peer_exponential", n, steps or (circulant(n, 1.0, []),))
