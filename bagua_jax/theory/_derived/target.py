"""Find the first round after which the error is at most a target."""

import math
from typing import NamedTuple

import numpy as np

from bagua_jax.theory import _search
from bagua_jax.theory._derived.rounds import Limit
from bagua_jax.theory._derived.stability import STABLE, Spread, as_matrix, sandwich

WALKED = 16384
"""Rounds that are searched if the second moments are too many for one matrix."""


class _TooLargeError(Exception):
    pass


class _Products(NamedTuple):
    """S -> sum of D S D' + noise, for all blocks."""

    matrices: np.ndarray  # [blocks, K, q, q]
    noise: np.ndarray  # [blocks, q, q]
    batches: Spread | None = None  # the noise of sampled rows, for the only block

    def __call__(self, second: np.ndarray) -> np.ndarray:
        later = sandwich(self.matrices, second) + self.noise
        return later + self.batches(second[0]) if self.batches else later

    @property
    def is_fixed(self) -> bool:
        return self.matrices.shape[1] == 1 and not self.batches

    @property
    def can_double(self) -> bool:
        return self.is_fixed or self.noise.size * self.noise[0].size <= 2**21

    def twice(self) -> "_Products | _Dense":
        a = self.matrices
        if self.is_fixed:
            return _Products(a @ a, self(self.noise))
        if not self.can_double:
            raise _TooLargeError
        dense = np.einsum("jkab,jkcd->jacbd", a, a, optimize=True)
        dense = dense.reshape(len(a), a.shape[-1] ** 2, -1)
        if self.batches:
            dense = dense + as_matrix(self.batches, a.shape[-1])
        return _Dense(dense, self.noise).twice()


class _Dense(NamedTuple):
    """The same map as a matrix [blocks, q^2, q^2] on the flat S."""

    matrix: np.ndarray
    noise: np.ndarray

    def __call__(self, second: np.ndarray) -> np.ndarray:
        flat = self.matrix @ second.reshape(len(second), -1, 1)
        return flat.reshape(second.shape) + self.noise

    def twice(self) -> "_Dense":
        return _Dense(self.matrix @ self.matrix, self(self.noise))


def _batch_noise(limit: Limit) -> Spread | None:
    """Return the noise of sampled rows, as a map on the moments of (u, w)."""
    if limit.batches is None:
        return None
    spread = limit.batches(np.hstack([limit.basis, limit.anchors]))
    return lambda second: np.pad(spread(second), (0, limit.anchors.shape[1]))


def first_round(
    limits: list[Limit],
    readers: np.ndarray,
    target: float,
    factors: list[float],
    floor: float,
) -> float:
    """Return the first round at the target; infinite for never, NaN if unknown.

    Args:
        limits: one for each block.
        readers: [blocks, rows, m + 1]; the error is the squared norm of their products.
        target: the error to reach.
        factors: the long-run factor of each block.
        floor: the limit of the error.
    """
    count = max(len(limit.matrices) for limit in limits)
    q = max(sum(limit.drives.shape[1:]) for limit in limits)
    matrices = np.zeros((len(limits), count, q, q))
    noise, second, weights = np.zeros((3, len(limits), q, q))
    batches = None
    for j, (limit, factor) in enumerate(zip(limits, factors, strict=True)):
        if factor == np.inf:
            return np.inf
        start = 0 * limit.drives[0]
        if factor < 1:  # a small error is then no difference of large numbers
            limit, start = limit.centred()
        (count, r, k), whole = limit.drives.shape, sum(start.shape)
        matrices[j, :count, :r, :whole] = np.concatenate(limit[:2], -1)
        matrices[j, 0, r:whole, r:whole] = np.eye(k)
        noise[j, :r, :r] = limit.noise
        columns = np.vstack([start, np.eye(k)])
        second[j, :whole, :whole] = columns @ columns.T
        rows = readers[j] @ np.hstack([limit.basis, limit.anchors])
        weights[j, :whole, :whole] = rows.T @ rows
        batches = _batch_noise(limit)
    jump = _Products(matrices, noise, batches)
    looks = 1024 if q <= 32 else 128
    settled = (
        math.inf
    )  # rounds after which the error stays near a floor above the target
    if not jump.can_double:
        if target < floor and max(factors) < STABLE:
            share = (floor - target) / (floor + abs(np.vdot(weights, second)))
            settled = q + math.log(1e-6 * share**2) / math.log(max(*factors, 0.1))
        looks = math.ceil(min(WALKED, settled) / 2)
    try:
        return _search.first_round(
            jump,
            second,
            lambda second: float(np.vdot(weights, second)),
            target,
            max(factors),
            looks,
        )
    except _TooLargeError:
        return np.inf if settled <= WALKED else np.nan
