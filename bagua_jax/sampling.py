"""Distribute samples of different lengths so that workers have equal work."""

import functools
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from bagua_jax._internal.arguments import require, require_at_least, require_within

__all__ = ["BalancedSampler", "balanced"]
__dir__ = __all__.copy  # tab completion shows public names only


class BalancedSampler(NamedTuple):
    """The samples of each worker in each step; see :func:`balanced`.

    Attributes:
        lengths: [N] length of each sample.
        workers: n.
        batch_size: B, samples per worker and step.
        noise: relative noise in the lengths before sorting.
        seed: random seed of the order.
    """

    lengths: np.ndarray
    workers: int
    batch_size: int
    noise: float
    seed: int

    @property
    def steps_per_epoch(self) -> int:
        """Steps per epoch; samples that do not fill a last step are left out."""
        return len(self.lengths) // (self.workers * self.batch_size)

    def indices(self, step: int) -> np.ndarray:
        """Return the samples of a step, [n, B]; they depend on seed and step alone."""
        epoch, position = divmod(step, self.steps_per_epoch)
        sizes = self.workers, self.batch_size
        key = self.lengths.tobytes(), *sizes, self.noise, self.seed, epoch
        return _draw_epoch(*key)[position]


def balanced(
    lengths: ArrayLike,
    workers: int,
    batch_size: int,
    *,
    noise: float = 0.1,
    seed: int = 0,
) -> BalancedSampler:
    r"""Make a sampler that gives all workers nearly equal work in each step.

    Samples are sorted by length, with some noise, and split into steps of n B samples
    of similar length, which reduces padding. Within a step they are dealt to the
    workers, longest first, in snake order (1 to n, then n to 1), which balances the
    total lengths. The steps are shuffled again in each epoch.

    Args:
        lengths: [N] above 0: tokens, characters, or seconds.
        workers: n.
        batch_size: B, samples per worker and step.
        noise: before sorting, each length is multiplied by a draw from [1 - noise, 1 +
            noise]; in [0, 1). More noise mixes batches better, but balances less.
        seed: random seed of the order.

    Returns:
        The sampler; ``indices(step)`` returns sample numbers [n, B]. A resumed run gets
        the same samples.

    Raises:
        ValueError: if there are too few samples for one step.

    Differences from BAGUA:
        Its ``LoadBalancingDistributedSampler`` groups samples of similar length for the
        n workers, but the groups in one batch may have very different lengths. This
        sampler has similar lengths in the whole step, and also balances the workers'
        total lengths.

    References:
        Gan et al., `BAGUA: Scaling up Distributed Learning with System Relaxations`,
        2021, for its sampler.

    Example:
        >>> lengths = np.random.default_rng(0).lognormal(4, 1, 4096)
        >>> sampler = balanced(lengths, workers=8, batch_size=4)
        >>> def waste(chosen):  # share of the time in which workers wait
        ...     work = lengths[chosen].sum(1)
        ...     return 1 - work.mean() / work.max()
        >>> shuffled = np.random.default_rng(1).permutation(4096).reshape(-1, 8, 4)
        >>> round(float(np.mean([waste(chosen) for chosen in shuffled])), 2)
        0.49
        >>> batches = [sampler.indices(step) for step in range(128)]
        >>> round(float(np.mean([waste(chosen) for chosen in batches])), 2)
        0.01
    """
    found = np.ascontiguousarray(lengths, np.float64)
    valid = found.ndim == 1 and bool((found > 0).all() and np.isfinite(found).all())
    require(valid, "balanced: lengths must be [N], finite and above 0", found.shape)
    require_at_least("balanced", "workers", workers, 1, "It is the number of workers.")
    require_at_least("balanced", "batch_size", batch_size, 1, "It is per worker.")
    require_within("balanced", "noise", noise, 0, 1)
    rule = f"balanced: a step needs {workers * batch_size} samples"
    cure = "Use a smaller batch_size, or fewer workers."
    require(len(found) >= workers * batch_size, rule, len(found), cure)
    return BalancedSampler(found, workers, batch_size, noise, seed)


@functools.lru_cache(maxsize=2)
def _draw_epoch(
    lengths: bytes, n: int, batch: int, noise: float, seed: int, epoch: int
) -> np.ndarray:
    """Draw an epoch, [steps, n, B]."""
    known = np.frombuffer(lengths)
    rng = np.random.default_rng([seed, epoch])
    kept = rng.permutation(len(known))[: len(known) // (n * batch) * n * batch]
    noisy = known[kept] * rng.uniform(1 - noise, 1 + noise, len(kept))
    steps = kept[np.argsort(-noisy, kind="stable")].reshape(-1, batch, n)
    # Sort each step by the true lengths, and deal the samples out in snake order.
    flat = steps.reshape(len(steps), -1)
    order = np.argsort(-known[flat], axis=1, kind="stable")
    steps = np.take_along_axis(flat, order, 1).reshape(steps.shape)
    steps[:, 1::2] = steps[:, 1::2, ::-1]
    steps = steps[rng.permutation(len(steps))].transpose(0, 2, 1)
    # Shuffle the workers, so that none always gets the longest sample.
    worker_order = rng.random(steps.shape[:2]).argsort(1)
    return np.take_along_axis(steps, worker_order[:, :, None], 1)
