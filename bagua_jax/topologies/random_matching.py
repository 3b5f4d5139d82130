"""Random pairs of workers that average, with new pairs at every step."""

import numpy as np

from bagua_jax.topologies import _drawn
from bagua_jax.topologies.base import (
    MixingStep,
    Send,
    Topology,
    keeps_arguments,
    require_few,
    require_workers,
)

__all__ = ["random_matching"]


@_drawn.unless_seeded
@keeps_arguments
def random_matching(
    n: int, period: int = 8, seed: int = 0, *, pairs: int | None = None
) -> Topology:
    r"""Average with a random partner, another one at every step.

    .. math:: x_i' = \tfrac12 (x_i + x_{\text{partner}(i)})

    The matchings are drawn on the host when the function is called. A compiled step has
    one branch for each of them. With ``pairs=1`` a step is one event of pair gossip, as
    in AD-PSGD; all other workers keep their vectors.

    Args:
        n: number of workers, even unless ``pairs`` is given.
        period: number of matchings, after which they repeat; at least 1.
        seed: equal seeds draw equal matchings.
        pairs: pairs that average in a step, from 1 to n/2; by default n/2, all workers.

    Returns:
        A topology whose matrices are symmetric matchings; a worker sends one message
        per step (2 pairs/n on average). The expected squared distance to the mean
        shrinks by the factor 1 - pairs/(n-1) per step. This is (n-2)/(2(n-1)) with all
        workers, and 1 - 1/(n-1) with one pair. In a short period the graph may not be
        connected (``connected``). ``contraction`` is computed from the drawn matchings.
        It is 0 if together they happen to compute the exact mean, which is common for
        n = 4 and 8.

    Raises:
        ValueError: if n is odd and pairs is not given, n < 2, period or pairs are out
            of range, or there are more than 2^20 messages.

    References:
        Boyd et al., `Randomized Gossip Algorithms`, 2006; Lian et al., `Asynchronous
        Decentralized Parallel Stochastic Gradient Descent`, 2018.

    Example:
        >>> topology = random_matching(6, period=3, seed=1)
        >>> [step.sends[0].pairs[0] for step in topology.steps]  # partners of worker 0
        [(0, 4), (0, 1), (0, 4)]
    """
    require_workers("random_matching", n)
    if n % 2 and pairs is None or n < 2:
        raise ValueError(
            f"random_matching: the number of workers must be even, got n={n}: all "
            "workers are in pairs. Use an even n, pass pairs to leave some out, or use "
            "'base_k' or 'ring', which take any n."
        )
    pairs = n // 2 if pairs is None else pairs
    for name, value, most in (("period", period, None), ("pairs", pairs, n // 2)):
        is_integer = isinstance(value, int | np.integer) and not isinstance(value, bool)
        if not is_integer or value < 1 or (most is not None and value > most):
            limit = "at least 1" if most is None else f"from 1 to n/2 = {most}"
            raise ValueError(
                f"random_matching: {name} must be an integer {limit}, got {value!r}."
            )
    require_few("random_matching", 2 * pairs * period)
    rng = np.random.default_rng(seed)

    def draw_matching() -> MixingStep:
        drawn = rng.permutation(n)[: 2 * pairs].reshape(pairs, 2).tolist()
        both_ways = sorted((a, b) for pair in drawn for a, b in (pair, pair[::-1]))
        paired = {a for a, _ in both_ways}
        self_weights = tuple(0.5 if i in paired else 1.0 for i in range(n))
        receive_weights = tuple(0.5 if i in paired else 0.0 for i in range(n))
        return MixingStep(self_weights, (Send(tuple(both_ways), receive_weights),))

    return Topology("random_matching", n, tuple(draw_matching() for _ in range(period)))
