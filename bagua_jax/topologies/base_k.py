"""Base-(k+1) graphs: the exact mean in few steps, for any number of workers."""

import math
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import accumulate

import numpy as np

from bagua_jax.topologies.base import (
    Topology,
    keeps_arguments,
    require_few,
    require_workers,
    weighted_step,
)

__all__ = ["base_k"]


@keeps_arguments
def base_k(n: int, k: int = 1) -> Topology:
    r"""Mix with at most k workers per step, so that one period is the exact mean.

    The Base-(k+1) graph. If n is a product of L factors of at most k+1, worker numbers
    have L digits, and at step t the workers that differ only in digit t average (the
    k-peer hyper-hypercube): L steps. Other n are written in base k+1,

    .. math:: n = a_1 (k+1)^{p_1} + \dots + a_m (k+1)^{p_m},
              \quad p_1 > \dots > p_m,\ 1 \le a_l \le k,

    and the workers are divided into groups of these sizes, each of a_l subsets of
    (k+1)^p_l:

    1. every group averages within itself, digit by digit;
    2. for l = 1, 2, ...: each worker of the later groups mixes with one worker of each
       subset of group l, with weight (k+1)^p_l / (size of group l and all later ones).
       These are different workers, so that afterwards the mean of each subset of group
       l, and that of the later groups together, is the mean of all workers;
    3. after step 2 every subset averages within itself, digit by digit, while later
       groups do step 2. Workers without a partner average in groups of k+1.

    If n = p q, where p has small factors, it may take fewer steps to do this in p sets
    of q workers, and then to average corresponding workers of the p sets.

    Args:
        n: number of workers, at least 1.
        k: largest number of neighbours of a worker in a step, at least 1.

    Returns:
        A topology of symmetric matrices with a period of at most 2 log_{k+1} n + 2
        steps. One period, starting at step 0, computes the exact mean (contraction 0).
        A worker sends at most k messages per step. If n is a power of two and k = 1, it
        is the hypercube with one dimension per step, and takes log2 n steps like
        ``one_peer_exponential``.

    Raises:
        ValueError: if n or k is not a positive integer, or a step would have more
            than 2^20 messages.

    References:
        Takezawa et al., `Beyond Exponential Graph: Communication-Efficient Topologies
        for Decentralized Learning via Finite-time Convergence`, 2023 (arXiv
        2305.11420).

    Example:
        >>> [base_k(n).period for n in (4, 5, 6, 7, 8)]
        [2, 5, 4, 5, 3]
        >>> base_k(25).steps_to(0), base_k(25, k=4).steps_to(0)
        (9, 2)
    """
    require_workers("base_k", n)
    if not isinstance(k, int | np.integer) or isinstance(k, bool) or k < 1:
        raise ValueError(
            f"base_k: k must be a positive integer, got {k!r}. It is the largest "
            "number of neighbours in a step; 1 gives the fewest messages."
        )
    n, k = int(n), int(k)
    require_few("base_k", n * min(k, n - 1))
    smooth = math.prod(_small_prime_factors(n, k + 1))
    rest = n // smooth
    split = [_tile_blocks(w, smooth, rest) for w in _simple_base_k(rest, k)]
    split += [_tile_strided(w, rest) for w in _hyper_hypercube(smooth, k)]
    steps = min(split, _simple_base_k(n, k), key=len) or [_identity_step(range(n))]
    return Topology("base_k", n, tuple(weighted_step(n, w) for w in steps))


# Weights of a step by (receiver, sender), because most of the matrix is zero.
_Weights = dict[tuple[int, int], float]


def _identity_step(workers: Iterable[int]) -> _Weights:
    return {(i, i): 1.0 for i in workers}


def _mean_step(workers: Sequence[int]) -> _Weights:
    return {(i, j): 1 / len(workers) for i in workers for j in workers}


def _tile_blocks(w: _Weights, count: int, size: int) -> _Weights:
    """Repeat a step for ``count`` consecutive sets of ``size`` workers."""
    starts = range(0, count * size, size)
    return {(s + i, s + j): x for s in starts for (i, j), x in w.items()}


def _tile_strided(w: _Weights, stride: int) -> _Weights:
    """Repeat a step for ``stride`` sets, each of every ``stride``-th worker."""
    return {
        (i * stride + t, j * stride + t): x
        for (i, j), x in w.items()
        for t in range(stride)
    }


def _offset_workers(w: _Weights, start: int) -> _Weights:
    return {(start + i, start + j): x for (i, j), x in w.items()}


def _small_prime_factors(n: int, largest: int) -> list[int]:
    """List the prime factors of n that are at most ``largest``, with repeats."""
    factors = []
    for factor in range(2, largest + 1):
        while n % factor == 0:
            factors.append(factor)
            n //= factor
    return factors


@cache
def _fewest_factors(n: int, largest: int) -> tuple[int, ...]:
    """Write n as a product of the fewest factors of at most ``largest``."""
    if n == 1:
        return ()
    divisors = [f for f in range(largest, 1, -1) if n % f == 0]
    return min(((f, *_fewest_factors(n // f, largest)) for f in divisors), key=len)


def _hyper_hypercube(n: int, k: int) -> list[_Weights]:
    """Build steps that each average workers whose indices differ in one digit.

    All prime factors of n must be at most k+1.
    """
    steps, stride = [], 1
    for factor in _fewest_factors(n, k + 1):
        average = _tile_strided(_mean_step(range(factor)), stride)
        stride *= factor
        steps.append(_tile_blocks(average, n // stride, stride))
    return steps


def _simple_base_k(n: int, k: int) -> list[_Weights]:
    """Build steps 1 to 3 of :func:`base_k` from the digits of n in base k+1."""
    groups = _nonzero_digits(n, k + 1)
    if len(groups) == 1:
        return _hyper_hypercube(n, k)
    bounds = list(accumulate((count * size for count, size in groups), initial=0))
    steps = []

    group_steps = [
        _hyper_hypercube(count * size, k) or [_identity_step(range(1))]
        for count, size in groups
    ]
    for t in range(len(group_steps[0])):
        w = {}
        for start, averages in zip(bounds, group_steps, strict=False):
            w |= _offset_workers(averages[t % len(averages)], start)
        steps.append(w)

    subset_steps = [
        [_tile_blocks(w, count, size) for w in _hyper_hypercube(size, k)]
        or [_mean_step(range(count))]
        for count, size in groups
    ]
    for turn in range(1 + len(subset_steps[0])):
        w = _identity_step(range(bounds[min(turn, len(groups))], n))
        for start, averages in zip(bounds[:turn], subset_steps, strict=False):
            w |= _offset_workers(averages[turn % len(averages)], start)
        if turn < len(groups):
            _mix_groups(w, *groups[turn], range(bounds[turn], n), k)
        steps.append(w)
    return steps


def _nonzero_digits(n: int, base: int) -> list[tuple[int, int]]:
    """List n's nonzero digits as (digit, power of base), the highest power first."""
    size = 1
    while size * base <= n:
        size *= base
    digits = []
    while n:
        if n >= size:
            digits.append((n // size, size))
        n, size = n % size, size // base
    return digits


def _mix_groups(w: _Weights, count: int, size: int, workers: range, k: int) -> None:
    """Add step 2 of :func:`base_k` to w, for the group at the start of ``workers``."""
    later = workers[count * size :]
    weight = size / len(workers)
    idle = []
    w |= {(i, i): 1 - count * weight for i in later}
    for start in range(0, count * size, size):
        subset = workers[start : start + size]
        for i, j in zip(later, subset, strict=False):
            w[i, j] = w[j, i] = weight
            w[j, j] = 1 - weight
        idle.extend(subset[len(later) :])
    for start in range(0, len(idle), k + 1):
        w |= _mean_step(idle[start : start + k + 1])
