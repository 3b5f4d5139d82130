"""Distribute data over workers: test split, shards, and the order of samples.

All random numbers come from NumPy generators that depend only on the seed and the step.
A resumed run therefore sees the same batches as an uninterrupted one.
"""

import functools
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from bagua_jax import sampling
from bagua_jax.experiments._config import sharding as _sharding
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import _streams
from bagua_jax.sampling import BalancedSampler

__all__ = ["Data", "Shards", "generator", "shard", "stratified_split"]


class Data(NamedTuple):
    """A task's data.

    Attributes:
        train: tree of numpy arrays with N samples along the leading axis.
        labels: [N] int, for ``sharding: label``.
        test: any tree; it is passed to the task's ``evaluate``.
        lengths: [N] length of each sample, if the lengths differ; for
            ``sharding: balanced``.
    """

    train: Any
    labels: np.ndarray
    test: Any
    lengths: np.ndarray | None = None


def generator(seed: int, stream: str, *numbers: int) -> np.random.Generator:
    """Return an independent generator for one purpose.

    Args:
        seed: seed of the run.
        stream: name of the purpose, such as ``"split"``.
        *numbers: indices such as epoch and worker; each combination has its own
            generator.
    """
    words: Any = [seed, *stream.encode(), *numbers]
    if all(0 <= word < 2**32 for word in (seed, *numbers)):
        words = np.array(words, np.uint32)  # the same generator, in half the time
    return np.random.default_rng(words)


def stratified_split(
    labels: np.ndarray, test_share: float, seed: int
) -> tuple[np.ndarray, np.ndarray]:
    """Split sample indices so that training and test set have equal class shares.

    Args:
        labels: [N] int.
        test_share: share of test samples, in (0, 1); rounded to whole samples for each
            class.
        seed: seed of the draw.

    Returns:
        Sample indices for training and for testing, each sorted.

    Example:
        >>> train, test = stratified_split(np.repeat([0, 1], 10), 0.2, seed=0)
        >>> len(train), np.repeat([0, 1], 10)[test].tolist()
        (16, [0, 0, 1, 1])
    """
    rng = generator(seed, "split")
    test = []
    for label in np.unique(labels):
        members = rng.permutation(np.flatnonzero(labels == label))
        test.append(members[: round(test_share * len(members))])
    test = np.sort(np.concatenate(test))
    return np.setdiff1d(np.arange(len(labels)), test), test


def shard(labels: np.ndarray, workers: int, sharding: str, seed: int) -> np.ndarray:
    """Assign samples to workers, the same number to each.

    Args:
        labels: [N] int.
        workers: n.
        sharding: ``"iid"`` assigns at random. ``"label"`` sorts by label and splits
            into equal parts, so that a worker sees about 1/n of the classes.
            ``"dirichlet(alpha)"`` draws label shares p ~ Dirichlet(alpha q) for each
            worker, where q are the shares in all samples, and assigns samples in these
            proportions as long as each label has samples left. It fills one worker
            after another, so the last ones get the leftovers. In
            ``"dirichlet_fair(alpha)"`` all workers draw at once.
        seed: seed of the draw.

    Returns:
        [n, N // n] sample indices. Up to n - 1 samples, drawn at random, are not used.

    Raises:
        ConfigError: if there are fewer samples than workers, or for another sharding.

    Example:
        >>> labels = np.array([1, 0, 1, 0])
        >>> labels[shard(labels, 2, "label", seed=0)].tolist()
        [[0, 0], [1, 1]]
    """
    size = _shard_size(labels, workers)
    if _is_stream(labels, sharding):
        ranges = _streams.members(len(labels), workers, sharding)
        return np.array([np.arange(x.start, x.stop, x.step) for x in ranges])
    labels = np.asarray(labels)
    order = generator(seed, "shard").permutation(len(labels))[: size * workers]
    match _sharding.read(sharding):
        case "label", _:
            order = order[np.argsort(labels[order], kind="stable")]
        case "dirichlet", alpha:
            return _dirichlet_shards(labels, order, workers, alpha, seed)
        case "dirichlet_fair", alpha:
            owners = _fair_owners(labels[order], workers, alpha, seed)
            order = order[np.argsort(owners, kind="stable")]
        case rule, _ if rule not in _sharding.EQUAL:
            raise ConfigError(
                f"shard: makes parts of equal size, which {sharding} does not. A "
                "finished run has each client's samples in `run.clients()`."
            )
    return order.reshape(workers, size)


def _shard_size(labels: np.ndarray, workers: int) -> int:
    if len(labels) < workers:
        raise ConfigError(
            f"workers: {len(labels)} samples are fewer than {workers} workers. Use "
            "fewer workers."
        )
    return len(labels) // workers


def _is_stream(labels: Any, sharding: str) -> bool:
    return isinstance(labels, _streams.Labels) and sharding in _streams.SHARDINGS


def _fair_owners(
    labels: np.ndarray, workers: int, alpha: float, seed: int
) -> np.ndarray:
    """Return the worker of each sample, such that no worker's place matters.

    All workers ask for the samples that they lack, by their shares. A label that cannot
    serve all requests serves a random subset, and the others are made again.
    """
    rng = generator(seed, "dirichlet")
    left = np.unique(labels, return_counts=True)[1]
    concentration = np.tile(alpha * left / left.sum(), (workers, 1))
    # Logarithms of gamma draws, which themselves would underflow for a small alpha.
    log_shares = np.log(rng.gamma(concentration + 1))
    log_shares -= rng.exponential(1 / concentration)
    taken = np.zeros(concentration.shape, int)
    while left.any():
        available = np.where(left > 0, log_shares, -np.inf)
        shares = np.exp(available - available.max(1, keepdims=True))
        missing = len(labels) // workers - taken.sum(1)
        asked = rng.multinomial(missing, shares / shares.sum(1, keepdims=True))
        for kind in np.flatnonzero(asked.sum(0) > left):
            supply = int(left[kind])
            asked[:, kind] = rng.multivariate_hypergeometric(asked[:, kind], supply)
        taken += asked
        left -= asked.sum(0)
    owners = np.empty(len(labels), int)
    by_label = [np.repeat(np.arange(workers), counts) for counts in taken.T]
    owners[np.argsort(labels, kind="stable")] = np.concatenate(by_label)
    return owners


def _dirichlet_shards(
    labels: np.ndarray, order: np.ndarray, workers: int, alpha: float, seed: int
) -> np.ndarray:
    """Assign samples by label shares that are drawn for each worker."""
    rng = generator(seed, "dirichlet")
    kinds, counts = np.unique(labels[order], return_counts=True)
    piles = [order[labels[order] == kind] for kind in kinds]
    size = len(order) // workers
    members = np.empty((workers, size), order.dtype)
    for worker in range(workers):
        # Normalized gamma draws are a Dirichlet draw. Adding 1e-300 keeps their sum
        # above zero.
        shares = rng.gamma(alpha * counts / counts.sum()) + 1e-300
        taken: list[np.ndarray] = []
        while missing := size - sum(map(len, taken)):
            left = np.array([len(pile) for pile in piles])
            open_shares = np.where(left > 0, shares, 0)
            wanted = rng.multinomial(missing, open_shares / open_shares.sum())
            for kind, number in enumerate(np.minimum(wanted, left)):
                taken.append(piles[kind][:number])
                piles[kind] = piles[kind][number:]
        members[worker] = np.concatenate(taken)
    return members


class Shards(NamedTuple):
    """The training data of all workers, and the order in which they use it.

    Attributes:
        train: tree of arrays with N samples along the leading axis.
        members: [n, m] sample indices of each worker; ranges for files of tokens.
        batch_size: B, samples per worker and step.
        order: ``epoch -> [n, m]`` sample indices in the order of that epoch.
        first: number of steps that earlier runs have taken; their batches are skipped.
    """

    train: Any
    members: Any
    batch_size: int
    order: Callable[[int], Any]
    first: int = 0

    def indices(self, step: int) -> np.ndarray:
        """Return the samples of a step, which depend only on the seed and the step.

        An epoch has m // B steps and a random order. Samples that do not fill a batch
        are skipped in that epoch.

        Args:
            step: number of optimizer steps before this one.

        Returns:
            [n, B] sample indices.
        """
        epoch, position = divmod(
            self.first + step, len(self.members[0]) // self.batch_size
        )
        start = position * self.batch_size
        return self.order(epoch)[:, start : start + self.batch_size]

    def batch(self, step: int, workers: Any = slice(None)) -> Any:
        """Return the batches of a step: leaves [n, B, ...], one row per worker.

        Args:
            step: number of optimizer steps before this one.
            workers: indices of the rows to return; all by default.
        """
        indices = self.indices(step)[workers]
        return jax.tree.map(lambda x: x[indices], self.train)

    @classmethod
    def deal(
        cls,
        data: Data,
        workers: int,
        sharding: str,
        batch_size: int | Literal["full"],
        seed: int,
    ) -> "Shards":
        """Assign a task's training data to workers.

        A batch that holds all samples of a worker has them in the same order in every
        step; ``"full"`` stands for that size.

        Raises:
            ConfigError: if a batch is larger than a worker's shard, or ``sharding`` is
                ``"balanced"`` and the data have no lengths.
        """
        balanced, lengths = sharding == "balanced", data.lengths
        if balanced and lengths is None:
            raise ConfigError(
                "sharding: balanced needs samples of different lengths, and this "
                "task's are equal. Use iid, or a task with lengths, such as verses."
            )
        size = _shard_size(data.labels, workers)
        if batch_size == "full":
            batch_size = size
        if _is_stream(data.labels, sharding) and batch_size < size:
            ranges = _streams.members(len(data.labels), workers, sharding)
            order = functools.partial(_streamed_order, seed, ranges)
            return cls(data.train, ranges, batch_size, functools.lru_cache(2)(order))
        members = shard(data.labels, workers, "iid" if balanced else sharding, seed)
        if batch_size > members.shape[1]:
            raise ConfigError(
                f"batch_size: a worker has {members.shape[1]} of {len(data.labels)} "
                f"samples, fewer than a batch of {batch_size}. For all of them, use "
                "batch_size: full."
            )
        if not balanced and batch_size == members.shape[1]:
            return cls(data.train, members, batch_size, lambda epoch: members)
        if not balanced:
            return cls.seeded(data.train, members, batch_size, seed)
        assert lengths is not None
        sampler = sampling.balanced(lengths, workers, batch_size, seed=seed)
        order = functools.partial(_balanced_order, sampler)
        return cls(data.train, members, batch_size, functools.lru_cache(2)(order))

    @classmethod
    def seeded(
        cls, train: Any, members: np.ndarray, batch_size: int, seed: int
    ) -> "Shards":
        """Return shards with a random order that depends on the seed."""
        order = functools.partial(_shuffled_order, seed, members)
        return cls(train, members, batch_size, functools.lru_cache(2)(order))


def _shuffled_order(seed: int, members: np.ndarray, epoch: int) -> np.ndarray:
    """Draw the order of each worker's samples in an epoch: [workers, samples]."""
    draw = _short_permutations if members.size <= _MAX_SHORT else _permutations
    return np.take_along_axis(members, draw(seed, epoch, *members.shape), axis=1)


def _streamed_order(seed: int, members: list[range], epoch: int) -> _streams.Order:
    return _streams.Order(members, generator(seed, "order", epoch))


def _permutations(seed: int, epoch: int, workers: int, size: int) -> np.ndarray:
    rows = [
        generator(seed, "order", epoch, i).permutation(size) for i in range(workers)
    ]
    return np.array(rows, np.min_scalar_type(size))


# Short epochs cost more than their steps, so all runs of a sweep share them.
_MAX_SHORT = 4096
_short_permutations = functools.lru_cache(maxsize=8192)(_permutations)


def _balanced_order(sampler: BalancedSampler, epoch: int) -> np.ndarray:
    """Return the sample indices of a balanced epoch: [workers, steps * batch size]."""
    count = sampler.steps_per_epoch
    steps = range(epoch * count, (epoch + 1) * count)
    return np.concatenate([sampler.indices(step) for step in steps], axis=1)
