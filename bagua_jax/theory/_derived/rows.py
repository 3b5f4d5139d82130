"""The linear gradients of a table's rows, and the noise of drawing a batch of them."""

import dataclasses
import functools

import numpy as np

from bagua_jax.theory.problems import Quadratic

_CACHED_NUMBERS = 2**17  # a block of rows that stays in the processor's cache


@dataclasses.dataclass(frozen=True)
class Dense:
    """A matrix for each row: ``each`` is [n, samples, d, d + 1]."""

    each: np.ndarray

    @property
    def samples(self) -> int:
        """The number of a worker's rows."""
        return self.each.shape[1]

    @functools.cached_property
    def mean(self) -> np.ndarray:
        """[n, d, d + 1], the mean of each worker's matrices."""
        return self.each.mean(1)

    def differ(self) -> bool:
        """Return whether a worker has rows with different matrices."""
        return bool((self.each != self.each[:, :1]).any())

    def largest(self) -> np.ndarray:
        """Return a bound [d, d + 1] on the entries of all matrices."""
        return np.maximum(self.each.max((0, 1)), -self.each.min((0, 1)))

    def times(self, vector: np.ndarray) -> np.ndarray:
        """Return the products [n, samples, d] with a vector [d + 1]."""
        return self.each @ vector

    def shifted(self, shift: np.ndarray) -> "Dense":
        """Return the matrices around a point that has moved by a shift [d]."""
        return Dense(shifted(self.each, shift))

    def deviations(self, drawn: np.ndarray) -> np.ndarray:
        """Return the matrices of the rows [..., n], minus their workers' means."""
        return self.each[np.arange(len(self.each)), drawn] - self.mean

    def energies(self) -> np.ndarray:
        """Return the squared norms [n, samples, d + 1] of the deviations' columns."""
        away = self.each - self.mean[:, None]
        return np.einsum("irab,irab->irb", away, away)

    @functools.cached_property
    def _factors(self) -> np.ndarray:
        """[n, d, K, d + 1]: few matrices with the second moments of a row's noise."""
        n, samples, d, _ = self.each.shape
        table = (self.each - self.mean[:, None]).reshape(n, samples, -1)
        if samples > table.shape[-1]:
            table = np.asarray(np.linalg.qr(table, mode="r"))
        table /= np.sqrt(samples)
        return np.ascontiguousarray(table.reshape(n, -1, d, d + 1).swapaxes(1, 2))

    def covariance(self, second: np.ndarray) -> np.ndarray:
        """Return :meth:`Rows.covariance` for batches of one row."""
        n, d, _ = self.mean.shape
        moved = self._factors.reshape(n, -1, d + 1) @ second
        return moved.reshape(n, d, -1) @ self._factors.reshape(n, d, -1).mT


@dataclasses.dataclass(frozen=True)
class RankOne:
    """The matrices ``common + outer(left, right)``, with the methods of :class:`Dense`.

    Attributes:
        common: [n, d, d + 1], such as the matrix of a ridge term.
        left: [n, samples, d].
        right: [n, samples, d + 1].
    """

    common: np.ndarray
    left: np.ndarray
    right: np.ndarray

    @property
    def samples(self) -> int:
        return self.left.shape[1]

    @functools.cached_property
    def _centre(self) -> np.ndarray:
        return self.left.mT @ self.right / self.samples

    @property
    def mean(self) -> np.ndarray:
        return self.common + self._centre

    def differ(self) -> bool:
        return any((a != a[:, :1]).any() for a in (self.left, self.right))

    def largest(self) -> np.ndarray:
        own = np.outer(abs(self.left).max((0, 1)), abs(self.right).max((0, 1)))
        return own + abs(self.common).max(0)

    def times(self, vector: np.ndarray) -> np.ndarray:
        own = self.left * (self.right @ vector)[..., None]
        return own + (self.common @ vector)[:, None]

    def shifted(self, shift: np.ndarray) -> "RankOne":
        common = shifted(self.common, shift)
        return RankOne(common, self.left, shifted(self.right, shift))

    def deviations(self, drawn: np.ndarray) -> np.ndarray:
        at = np.arange(len(self.left)), drawn
        return self.left[at][..., None] * self.right[at][..., None, :] - self._centre

    def energies(self) -> np.ndarray:
        own = (self.left**2).sum(2, keepdims=True) * self.right**2
        mixed = self.right * (self.left @ self._centre)
        return own - 2 * mixed + (self._centre**2).sum(1, keepdims=True)

    def covariance(self, second: np.ndarray) -> np.ndarray:
        n, samples, d = self.left.shape
        total = np.zeros((n, d, d))
        size = max(d, _CACHED_NUMBERS // (n * d))
        for begin in range(0, samples, size):
            left = self.left[:, begin : begin + size]
            right = self.right[:, begin : begin + size]
            weights = np.einsum("irb,irb->ir", right @ second, right)
            total += left.mT @ (weights[..., None] * left)
        return total / samples - self._centre @ second @ self._centre.mT


def shifted(matrices: np.ndarray, shift: np.ndarray) -> np.ndarray:
    """Rewrite factors [..., d + 1] of (x - point, 1) for (x - point - shift, 1)."""
    moved = matrices.copy()
    moved[..., -1] += matrices[..., :-1] @ shift
    return moved


class Rows:
    """Gradients as matrices [d, d + 1], which multiply (x - optimum, 1).

    Args:
        optimum: [d].
        full: [n, d, d + 1], for all rows of each worker.
        each: the matrices of single rows. A batch has their mean.
        batch_size: the rows that a worker draws, with replacement.
        is_single: whether the matrices were computed in less than float64.

    Attributes:
        mean: [n, d, d + 1], the expected matrix of a batch.
        is_noisy: whether batches differ.
    """

    def __init__(
        self,
        optimum: np.ndarray,
        full: np.ndarray,
        each: Dense | RankOne,
        batch_size: int,
        is_single: bool = False,
    ):
        self.is_single = is_single
        self.optimum = optimum
        self.full = full
        self.each = each
        self.mean = each.mean
        self._batch_size = batch_size
        self.is_noisy = each.differ()

    @functools.cached_property
    def loss_factors(self) -> tuple[np.ndarray, np.ndarray]:
        """Two M [d, d]; |M (x - optimum)|^2 is the gap, and the squared gradient."""
        hessian = self.full.mean(0)[:, :-1]
        units = np.sqrt(abs(hessian.diagonal()))  # so flat directions keep their digits
        values, axes = np.linalg.eigh(hessian / np.outer(units, units))
        return (axes * np.sqrt(values.clip(0) / 2)).T * units, hessian

    def of_like_scale(self) -> Quadratic:
        """Return a quadratic with the same optimum and largest curvature."""
        n, d, _ = self.mean.shape
        steepest = np.linalg.norm(self.mean[..., :d], 2, (1, 2)).max()
        return Quadratic(np.full((n, d), steepest), np.tile(self.optimum, (n, 1)))

    def covariance(self, second: np.ndarray) -> np.ndarray:
        """Return the covariance [n, d, d] of each worker's gradient around its mean.

        Args:
            second: [n, d + 1, d + 1], the second moments of (x - optimum, 1).
        """
        return self.each.covariance(second) / self._batch_size

    def draw(self, rng: np.random.Generator, count: int, group: int) -> np.ndarray:
        """Return matrices [count, n, d, d + 1] with the mean and variance of batches.

        Each group of samples has the exact mean. Otherwise the samples would have an
        optimum of their own, whose distance can exceed the floor.
        """
        noise = np.zeros((count // group, group, *self.mean.shape))
        for _ in range(self._batch_size):
            drawn = rng.integers(self.each.samples, size=noise.shape[:3])
            noise += self.each.deviations(drawn)
        noise -= noise.mean(1, keepdims=True)
        noise *= np.sqrt(group / (group - 1)) / self._batch_size
        return self.mean + noise.reshape(count, *self.mean.shape)

    def has_rare_rows(self, batches: int) -> bool:
        """Return whether so many batches may miss rows that cause much of the noise."""
        visits = batches * self._batch_size / self.each.samples
        energy = self.each.energies()
        return any(
            np.sum(part**2) > 0.1 * visits * part.sum() ** 2
            for part in (energy[..., :-1].sum(-1), energy[..., -1])
        )
