"""The linear gradients of a table's rows, and the noise of drawing a batch of them."""

import functools

import numpy as np

from bagua_jax.theory.problems import Quadratic


class Rows:
    """Gradients as matrices [d, d + 1], which multiply (x - optimum, 1).

    Args:
        optimum: [d].
        full: [n, d, d + 1], for all rows of each worker.
        each: [n, samples, d, d + 1]. A batch has the mean of its rows' matrices.
        batch_size: the rows that a worker draws, with replacement.

    Attributes:
        mean: [n, d, d + 1], the expected matrix of a batch.
        is_noisy: whether batches differ.
    """

    def __init__(
        self, optimum: np.ndarray, full: np.ndarray, each: np.ndarray, batch_size: int
    ):
        self.optimum = optimum
        self.full = full
        self.mean = each.mean(1)
        self._deviations = each - self.mean[:, None]
        self._batch_size = batch_size
        self.is_noisy = bool(self._deviations.any())

    def of_like_scale(self) -> Quadratic:
        """Return a quadratic with the same optimum and largest curvature."""
        n, d, _ = self.mean.shape
        steepest = np.linalg.norm(self.mean[..., :d], 2, (1, 2)).max()
        return Quadratic(np.full((n, d), steepest), np.tile(self.optimum, (n, 1)))

    @functools.cached_property
    def _factors(self) -> np.ndarray:
        """[n, d, K, d + 1]: few matrices with the second moments of a batch's noise."""
        n, samples, d, _ = self._deviations.shape
        table = self._deviations.reshape(n, samples, -1)
        if samples > table.shape[-1]:
            table = np.asarray(np.linalg.qr(table, mode="r"))
        factors = table.reshape(n, -1, d, d + 1) / np.sqrt(samples * self._batch_size)
        return np.ascontiguousarray(factors.swapaxes(1, 2))

    def covariance(self, second: np.ndarray) -> np.ndarray:
        """Return the covariance [n, d, d] of each worker's gradient around its mean.

        Args:
            second: [n, d + 1, d + 1], the second moments of (x - optimum, 1).
        """
        n, d, _ = self.mean.shape
        moved = self._factors.reshape(n, -1, d + 1) @ second
        return moved.reshape(n, d, -1) @ self._factors.reshape(n, d, -1).mT

    def draw(self, rng: np.random.Generator, count: int, group: int) -> np.ndarray:
        """Return matrices [count, n, d, d + 1] with the mean and variance of batches.

        Each group of samples has the exact mean. Otherwise the samples would have an
        optimum of their own, whose distance can exceed the floor.
        """
        n, samples = self._deviations.shape[:2]
        noise = np.zeros((count // group, group, *self.mean.shape))
        for _ in range(self._batch_size):
            drawn = rng.integers(samples, size=noise.shape[:3])
            noise += self._deviations[np.arange(n), drawn]
        noise -= noise.mean(1, keepdims=True)
        noise *= np.sqrt(group / (group - 1)) / self._batch_size
        return self.mean + noise.reshape(count, *self.mean.shape)

    def has_rare_rows(self, batches: int) -> bool:
        """Return whether so many batches may miss rows that cause much of the noise."""
        visits = batches * self._batch_size / self._deviations.shape[1]
        energy = np.einsum("irab,irab->irb", self._deviations, self._deviations)
        return any(
            np.sum(part**2) > 0.1 * visits * part.sum() ** 2
            for part in (energy[..., :-1].sum(-1), energy[..., -1])
        )
