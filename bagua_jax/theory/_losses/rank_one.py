"""Write the matrix of each row as a common one plus a product of two vectors.

A linear model with one output has such rows, whatever its loss and its penalty. The
common matrix is found from three rows, and then every row is tested.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.theory._derived.rows import RankOne
from bagua_jax.theory._losses.traced import Columns

Product = Callable[[jax.Array, Columns], jax.Array]
"""(vector [d + 1], row) -> the product [d] of the row's matrix with the vector."""

_TRIALS = 32  # three rows may be dependent, or too flat
_NUMBERS_PER_CALL = 2**18


def read(
    product: Product,
    data: Columns,
    whole: np.ndarray,
    batch_size: int,
    tolerance: float,
) -> RankOne | None:
    """Return the rows as vectors; ``None`` if some row has a higher rank.

    Args:
        product: multiplies by the matrix of a row.
        data: arrays [n, samples, ...].
        whole: [n, d, d + 1], the workers' matrices, whose sizes give the units.
        batch_size: the copies of a row that ``product`` makes.
        tolerance: the relative error of rounding.
    """
    n, samples = data[0].shape[:2]
    d = whole.shape[1]
    units = np.sqrt(whole.mean(0).diagonal())
    slope = np.linalg.norm(whole[..., d] / units, axis=1).max()
    right_units = np.append(units, max(slope, 1.0))
    rng = np.random.default_rng(0)
    probes = rng.standard_normal((2, d + 1))

    def scaled(vector, row):
        return product(vector / right_units, row) / units

    matrices = jax.jit(jax.vmap(functools.partial(jax.jacfwd(scaled), probes[0])))
    factors = jax.jit(jax.vmap(functools.partial(_factors, scaled, probes), (None, 0)))
    size = min(samples, max(1, _NUMBERS_PER_CALL // (batch_size * d)))
    common = np.empty(whole.shape)
    left = np.empty((n, samples, d))
    right = np.empty((n, samples, d + 1))

    def fill(worker: int, candidate: np.ndarray) -> bool:
        """Store a worker's vectors, and return whether they give its matrices."""
        common[worker] = candidate
        for begin in range(0, samples, size):
            at = worker, np.minimum(np.arange(begin, begin + size), samples - 1)
            left[at], right[at], miss, scale = factors(candidate, [a[at] for a in data])
            if not np.asarray(miss).max() <= tolerance * np.asarray(scale).max():
                return False
        return True

    for worker in range(n):
        if worker and fill(worker, common[0]):
            continue
        triples = rng.integers(samples, size=(_TRIALS, 3))
        found = (np.asarray(matrices([a[worker, at] for a in data])) for at in triples)
        if not any(fill(worker, _common(three, tolerance)) for three in found):
            return None
    left *= units
    right *= right_units
    return RankOne(common * np.outer(units, right_units), left, right)


def _common(three: np.ndarray, tolerance: float) -> np.ndarray:
    """Return C from three matrices C + u v' with independent vectors.

    In the bases of these vectors, the differences from the first matrix are
    diag(-1, 1, 0) and diag(-1, 0, 1). So a (a + b)^-1 b is diag(-1/2, 0, 0).
    """
    first, second, third = np.where(np.isfinite(three), three, 0)
    a = second - first
    b = third - first
    return first + 2 * a @ np.linalg.pinv(a + b, tolerance) @ b


def _factors(
    product: Product, probes: np.ndarray, common: jax.Array, row: Columns
) -> tuple[jax.Array, ...]:
    """Return a row's two vectors, their error in a product, and the product's size."""

    def own(vector):
        return product(vector, row) - common @ vector

    first, transposed = jax.vjp(own, probes[0])
    second = own(probes[1])
    left = jnp.where(first @ first > second @ second, first, second)
    left /= jnp.maximum(jnp.linalg.norm(left), 1e-150)
    (right,) = transposed(left)
    results = jnp.stack([first, second])
    miss = abs(results - jnp.outer(probes @ right, left)).max()
    return left, right, miss, abs(results + probes @ common.T).max()
