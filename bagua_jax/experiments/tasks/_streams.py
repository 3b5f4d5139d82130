"""Labels, shards and orders of a stream of samples, without an array of its length.

Ten billion tokens are tens of millions of samples. Shuffling them would take seconds
and gigabytes, before the first step.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

SHARDINGS = "iid", "label"
"""Those that need no array. The others read all labels."""

_SECTIONS = 1_000
_ROUNDS = 6


class Labels:
    """The label of each sample, [N]: its file, or its section if there is one file.

    Args:
        ends: [files] the number of samples up to the end of each file.
    """

    dtype = np.dtype(np.int64)
    ndim = 1

    def __init__(self, ends: np.ndarray):
        count = int(ends[-1])
        sections = np.arange(1, _SECTIONS + 1) * count // _SECTIONS
        self.shape = (count,)
        self._ends = ends if len(ends) > 1 else sections

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, samples: Any) -> np.ndarray:
        if isinstance(samples, slice):
            samples = np.arange(*samples.indices(len(self)))
        return np.searchsorted(self._ends, samples, side="right")

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self[:], dtype)


def members(samples: int, workers: int, sharding: str) -> list[range]:
    """Give each worker every n-th sample, or for ``label`` a part of the stream.

    >>> members(7, 2, "iid"), members(7, 2, "label")
    ([range(0, 6, 2), range(1, 6, 2)], [range(0, 3), range(3, 6)])
    """
    size = samples // workers
    if sharding == "label":
        return [range(i * size, (i + 1) * size) for i in range(workers)]
    return [range(i, size * workers, workers) for i in range(workers)]


class Order:
    """The shuffled samples of all workers in an epoch, [n, m]; it computes slices.

    Args:
        members: the samples of each worker.
        rng: draws the permutations.

    Example:
        >>> order = Order(members(12, 2, "iid"), np.random.default_rng(0))
        >>> sorted(order[:, 0:6][1].tolist())
        [1, 3, 5, 7, 9, 11]
    """

    def __init__(self, members: Sequence[range], rng: np.random.Generator):
        self._size = len(members[0])
        self._starts = np.array([[own.start] for own in members], np.int64)
        self._stride = members[0].step
        self._keys = rng.integers(
            2**63, size=(_ROUNDS, len(members), 1), dtype=np.uint64
        )

    def __getitem__(self, index: tuple[slice, slice]) -> np.ndarray:
        workers, places = index
        shuffled = self._mixed(np.arange(*places.indices(self._size), dtype=np.uint64))
        while (is_beyond := shuffled >= self._size).any():  # walk on along the cycle
            shuffled = np.where(is_beyond, self._mixed(shuffled), shuffled)
        return (self._starts + self._stride * shuffled.astype(np.int64))[workers]

    def _mixed(self, places: np.ndarray) -> np.ndarray:
        """Permute the numbers below a power of four, by a Feistel network."""
        bits = max(1, (self._size.bit_length() + 1) // 2)
        left, right = np.divmod(places, 1 << bits)
        for key in self._keys:
            hashed = (right + key) * 0x9E3779B97F4A7C15
            hashed = (hashed ^ hashed >> 32) * 0xD6E8FEB86659FD93
            left, right = right, left ^ hashed >> 64 - bits
        return left << bits | right
