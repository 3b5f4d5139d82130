"""Robust means of the workers' vectors, some of which may have arbitrary values."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal.workarounds.fusion import zeros_after
from bagua_jax.compressors import numerics
from bagua_jax.compressors._sparse import add_entries
from bagua_jax.compressors._sums import in_turn
from bagua_jax.compressors.packing import index_dtype

__all__ = [
    "REGISTRY",
    "Aggregator",
    "Rows",
    "centered_clip",
    "median",
    "median_norm_clip",
    "trimmed_mean",
]
__dir__ = __all__.copy  # tab completion shows public names only


# The memory that `Rows.by_element` uses for one block, measured in whole vectors.
_VECTORS_PER_BLOCK = 4
# Each round of `centered_clip` is a loop of its own in the compiled program.
_MOST_ROUNDS = 100


class Rows(NamedTuple):
    """The vectors of all workers, one row each; a row is decoded on every use.

    Reductions take the memory of a few vectors for any number of workers, and add in a
    fixed order, so that replicas stay equal.

    Attributes:
        number: n, the number of workers.
        like: shape [d] and dtype of a row.
        source: arrays from which rows are decoded.
        decode: (source, index of a worker) -> its row.
        entries: for sparse messages, (source, index of a worker) -> the distinct places
            and the values of the entries that it sent. Places from d on are padding.

    Example:
        >>> rows = Rows.of(jnp.array([[1.0, 2.0], [3.0, 6.0]]))
        >>> rows.each(jnp.max).tolist(), rows.sum(lambda k, row: row).tolist()
        ([2.0, 6.0], [4.0, 8.0])
        >>> rows.by_element(lambda block: block.min(axis=0)).tolist()
        [1.0, 2.0]
    """

    number: int
    like: jax.ShapeDtypeStruct
    source: Any
    decode: Callable[[Any, Any], jax.Array]
    entries: Callable[[Any, Any], tuple[jax.Array, jax.Array]] | None = None

    @classmethod
    def of(cls, rows: "jax.Array | Rows") -> "Rows":
        """Wrap an array [n, d] as ``Rows``; return a ``Rows`` object unchanged."""
        if isinstance(rows, Rows):
            return rows
        rows = jnp.asarray(rows)
        like = jax.ShapeDtypeStruct(rows.shape[1:], rows.dtype)
        return cls(rows.shape[0], like, rows, lambda rows, k: rows[k])

    def each(
        self, fn: Callable[[jax.Array], jax.Array], *, sparse: bool = False
    ) -> jax.Array:
        """Apply a function to each row in turn, and stack the results: [n, ...].

        With ``sparse``, fn may get only the entries that were sent, in any order.
        """

        def run(read):
            return lax.map(lambda k: fn(read(k)[1]), jnp.arange(self.number))

        return self._reading(run, sparse)

    def sum(self, fn: Callable[[Any, jax.Array], Any], *, sparse: bool = False) -> Any:
        """Add up ``fn(index, row)``, a tree of arrays, over the workers.

        With ``sparse``, fn must be elementwise and keep zeros, because it may get only
        the entries that were sent.
        """

        def run(read):
            def add(k, total):
                places, values = read(k)
                terms = fn(k, values)
                if places is None:
                    return jax.tree.map(jnp.add, total, terms)
                return jax.tree.map(
                    lambda t, x: add_entries(t, places, x), total, terms
                )

            after = jax.tree.leaves(self.source)[0]
            return in_turn(add, self.number, jax.eval_shape(fn, 0, self.like), after)

        return self._reading(run, sparse)

    def _reading(self, run: Callable[..., Any], sparse: bool) -> Any:
        """Call ``run`` with a function: index -> (places or None for all, values).

        CPUs read whole rows, so that their sums round as in stored runs.
        """
        entries = self.entries

        def whole(k):
            return None, self.decode(self.source, k)

        if entries is None or not sparse:
            return run(whole)

        def sent(k):
            places, values = entries(self.source, k)
            values = jnp.where(places < self.like.shape[0], values, 0)
            return places, values.astype(self.like.dtype)

        return lax.platform_dependent(cpu=lambda: run(whole), default=lambda: run(sent))

    def by_element(self, fn: Callable[[jax.Array], jax.Array]) -> jax.Array:
        """Reduce over the workers with ``fn``, one block of columns at a time.

        ``fn`` maps b columns of all n rows, [n, b], to [b]. There are about n/4 blocks,
        and every row is decoded again for each block.
        """
        (length,) = self.like.shape
        width = -(-length // max(self.number // _VECTORS_PER_BLOCK, 1))

        def block(start):
            return fn(self.each(lambda x: lax.dynamic_slice(x, (start,), (width,))))

        if width == length:
            return block(0)

        def write(k, out):
            # The last block overlaps the previous one.
            start = jnp.minimum(k * width, length - width)
            return lax.dynamic_update_slice(out, block(start), (start,))

        after = jax.tree.leaves(self.source)[0]
        start = zeros_after((length,), self.like.dtype, after, on="cpu")
        return lax.fori_loop(0, -(-length // width), write, start)


class Aggregator(NamedTuple):
    """A function that combines the decoded messages of all workers.

    Attributes:
        combine: maps the vectors of n workers to one vector [d] that is equal on all
            workers. It is called for each bucket, with :class:`Rows` or with an array
            [n, d], so begin with ``Rows.of(rows)``. docs/federated.md has an example.
        name: as in ``aggregators.REGISTRY``, with its parameters.
        breakdown: maps n to the largest number of workers that can send arbitrary
            values without moving the result far from the other workers' vectors.
    """

    combine: Callable[[Any], jax.Array]
    name: str
    breakdown: Callable[[int], int]


def median() -> Aggregator:
    """Take the median of every coordinate; for even n, the mean of the middle two.

    It tolerates arbitrary values from fewer than half of the workers. Values that are
    not finite count as extreme. If workers' data differ, a median is biased, and
    training converges to another point.

    References:
        Yin et al., `Byzantine-Robust Distributed Learning: Towards Optimal Statistical
        Rates`, 2018 (arXiv 1803.01498).

    Example:
        >>> median().combine(jnp.array([[1.0], [2.0], [1e9]])).tolist()
        [2.0]
    """

    def block_median(block):
        n = block.shape[0]
        ordered = jnp.sort(block, axis=0)  # NaN last
        return (ordered[(n - 1) // 2] + ordered[n // 2]) / 2

    def combine(rows):
        return Rows.of(rows).by_element(block_median)

    return Aggregator(combine, "median", lambda n: (n - 1) // 2)


def trimmed_mean(trim: float = 0.25) -> Aggregator:
    """Average every coordinate without its largest and smallest values.

    It tolerates arbitrary values from as many workers as it removes at each end.

    Args:
        trim: share of workers to remove at each end, rounded down, in [0, 0.5).

    Raises:
        ValueError: if trim is out of range. Its ``combine`` raises one if a positive
            trim removes none of three or more workers, since that is the plain mean.

    References:
        Yin et al., 2018 (arXiv 1803.01498).

    Example:
        >>> rows = jnp.array([[1.0], [2.0], [6.0], [1e9]])
        >>> trimmed_mean(0.25).combine(rows).tolist()
        [4.0]
    """
    if not 0 <= trim < 0.5:
        raise ValueError(
            f"trimmed_mean: trim must be in [0, 0.5), got {trim!r}. This fraction is "
            "removed at each end; median() keeps only the middle."
        )

    def count(n: int) -> int:
        return math.floor(trim * n + 1e-9)

    def block_mean(block):
        n = block.shape[0]
        return jnp.mean(jnp.sort(block, axis=0)[count(n) : n - count(n)], axis=0)

    def combine(rows):
        rows = Rows.of(rows)
        n = rows.number
        if trim and n > 2 and not count(n):
            enough = math.ceil(1e6 / n) / 1e6
            raise ValueError(
                f"trimmed_mean: a trim of {trim} removes none of {n} workers, so it is "
                "the plain mean, and tolerates no faulty one. Use "
                f"trimmed_mean({enough}), which tolerates one, or median()."
            )
        return rows.by_element(block_mean)

    return Aggregator(combine, f"trimmed_mean({trim})", count)


def centered_clip(radius: float = 10.0, rounds: int = 3) -> Aggregator:
    r"""Move from the median towards the workers' vectors, in clipped steps.

    .. math:: v \leftarrow v + \tfrac1n \sum_i (x_i - v) \min(1, \tau / \|x_i - v\|)

    x_i is the vector (row) of worker i, n is the number of workers, and v is the
    current result.

    Args:
        radius: tau > 0, an absolute distance. Choose about the distance of honest rows
            from their mean.
        rounds: number of iterations, from 1 to 100; static.

    Raises:
        ValueError: if an argument is out of range.

    A row with arbitrary values moves the result by at most ``radius * rounds / n``.
    Rows that are not finite do not move it.

    Differences from the paper:
        It starts from the median of every coordinate instead of the last step's result,
        and so needs no state.

    References:
        Karimireddy et al., `Learning from History for Byzantine Robust Optimization`,
        2021 (arXiv 2012.10333).

    Example:
        >>> rows = jnp.array([[1.0], [2.0], [3.0], [1e9]])
        >>> centered_clip(1.0, rounds=1).combine(rows).tolist()
        [2.5]
    """
    if not radius > 0 or rounds not in range(1, _MOST_ROUNDS + 1):
        raise ValueError(
            "centered_clip: radius must be > 0 and rounds an integer from 1 to "
            f"{_MOST_ROUNDS}, got {radius!r} and {rounds!r}. To move further from the "
            "median, raise the radius."
        )

    def clipped_move(row, center):
        move = row - center
        length = numerics.length(move)
        move = jnp.where(length > radius, move * (radius / length), move)
        return jnp.where(length < jnp.inf, move, 0)  # 0 also for NaN

    def combine(rows):
        rows = Rows.of(rows)
        center = median().combine(rows)
        for _ in range(rounds):
            moves = rows.sum(lambda k, row, center=center: clipped_move(row, center))
            center = center + moves / rows.number
        return center

    name = f"centered_clip({radius}, rounds={rounds})"
    return Aggregator(combine, name, lambda n: (n - 1) // 2)


def median_norm_clip(senders: bool = False) -> Aggregator:
    r"""Average the workers' vectors (rows x_i), each clipped to the median norm.

    .. math:: \tfrac1n \sum_i x_i \min(1, \mathrm{median}_j \|x_j\| / \|x_i\|)

    Args:
        senders: if true, average every coordinate only over the rows in which it is not
            zero. SparseLoCo does this for its sparse messages.

    For an even number of rows the median is the smaller one of the middle two.
    Rows with arbitrary values are not removed, but they weigh no more than others. If
    fewer than half of the rows have such values, they change the mean by less than its
    length. NaN and infinity are not removed.

    References:
        After Sarfi et al., `Communication Efficient LLM Pre-training with SparseLoCo`,
        2025 (arXiv 2508.15706).

    Example:
        >>> rows = jnp.array([[1.0], [2.0], [1e9]])
        >>> print(f"{median_norm_clip().combine(rows)[0]:.3f}")
        1.667
    """

    def combine(rows):
        rows = Rows.of(rows)
        length = rows.each(numerics.length, sparse=True)
        middle = jnp.sort(length)[(rows.number - 1) // 2]
        share = jnp.where(length > middle, middle / length, 1)
        if not senders:
            return rows.sum(lambda k, row: share[k] * row, sparse=True) / rows.number
        counter = index_dtype(rows.number + 1)
        total, sent = rows.sum(
            lambda k, row: (share[k] * row, (row != 0).astype(counter)), sparse=True
        )
        return total / jnp.maximum(sent, 1).astype(total.dtype)

    return Aggregator(
        combine, f"median_norm_clip(senders={senders})", lambda n: (n - 1) // 2
    )


REGISTRY: dict[str, Callable[..., Aggregator]] = {
    "median": median,
    "trimmed_mean": trimmed_mean,
    "centered_clip": centered_clip,
    "median_norm_clip": median_norm_clip,
}
"""Every aggregator by the name that configs use."""
