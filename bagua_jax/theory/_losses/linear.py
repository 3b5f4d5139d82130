"""Read the matrices of a loss's gradient: exact ones, or those at its optimum."""

import dataclasses
import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.theory._derived import matrices
from bagua_jax.theory._derived.rows import Dense, RankOne, Rows, shifted
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._losses import rank_one
from bagua_jax.theory._losses.optimum import Curvature
from bagua_jax.theory._losses.traced import Columns, TracedLoss

_FEW_NUMBERS = 2**17  # in the matrices of all rows; vectors would save no time
_MAX_NUMBERS = 2**25
_NUMBERS_PER_CALL = 2**22
_SIZES = 10.0 ** np.array([0, 0, 1, -1, 2, -2, 4, -4, 6, -6, 9, -9, 12, -12])


@dataclasses.dataclass(frozen=True)
class Expansion:
    """The workers' gradients near a point.

    Attributes:
        point: [d].
        whole: [n, d, d + 1], each worker's Hessian, with its gradient as a last column.
        miss: how the gradients differ from ``whole @ (x - point, 1)``; empty if they
            are linear.
    """

    point: np.ndarray
    whole: np.ndarray
    miss: str


def expand(full: TracedLoss, data: Columns, d: int) -> Expansion:
    """Expand the gradients at a random point, and test whether they are linear.

    Raises:
        NoPredictionError: if the problem is too large.
    """
    matrices.require_small(1, len(data[0]) * d, is_loss=True)
    point = np.random.default_rng(0).standard_normal(d)
    whole = of_workers(full, data, point)
    if not np.isfinite(whole).all():
        return Expansion(point, whole, "At some parameters it is not finite")
    miss = _miss(full, data, whole.__matmul__, abs(whole).max(0), point)
    return Expansion(point, whole, miss)


def of_workers(full: TracedLoss, data: Columns, point: np.ndarray) -> np.ndarray:
    """Return the workers' matrices [n, d, d + 1] at a point."""
    of_all = jax.jit(functools.partial(_matrices, full, at_once=1))
    return np.array(of_all(point, data))


def read(
    near: Expansion, batch: TracedLoss, data: Columns, batch_size: int | None
) -> Rows:
    """Return the matrices of the gradients on all rows and on batches.

    Raises:
        NoPredictionError: if the table is too large, the optimum is not unique, or the
            rows of a batch depend on each other.
    """
    mean = near.whole.mean(0)
    curvature = Curvature(mean[:, :-1], mean[:, -1])
    curvature.require_positive(batch.is_single)
    shift = -curvature.step()
    whole = shifted(near.whole, shift)
    if batch_size is None:
        return Rows(near.point + shift, whole, Dense(whole[:, None]), 1)
    each = _of_rows(near, batch, data, batch_size)
    _require_sums(near, batch, data, batch_size, each)
    return Rows(
        near.point + shift, whole, each.shifted(shift), batch_size, batch.is_single
    )


def _product(
    loss: TracedLoss, point: np.ndarray, vector: jax.Array, batch: Columns
) -> jax.Array:
    """Return the product [d] of a batch's matrix with a vector [d + 1]."""
    gradient, curved = jax.jvp(
        lambda x: loss.gradient(x, batch), [point], [vector[:-1]]
    )
    return curved + vector[-1] * gradient


def _matrices(
    loss: TracedLoss, point: jax.Array, batches: Columns, at_once: int, copies: int = 0
) -> jax.Array:
    """Return the matrices [k, d, d + 1] of k batches, or of copies of k rows."""

    def matrix(batch):
        batch = _repeated(batch, copies) if copies else batch
        hessian = jax.jacfwd(loss.gradient)(point, batch)
        return jnp.column_stack([hessian, loss.gradient(point, batch)])

    return jax.lax.map(matrix, batches, batch_size=min(at_once, len(batches[0])))


def _repeated(row: Columns, copies: int) -> Columns:
    return [jnp.broadcast_to(a, (copies, *a.shape)) for a in row]


def _of_rows(
    near: Expansion, loss: TracedLoss, data: Columns, batch_size: int
) -> Dense | RankOne:
    """Return the matrices of batches that repeat one row.

    Those of other batches are their means, whether the loss averages or adds its rows.
    """

    def product(vector, row):
        return _product(loss, near.point, vector, _repeated(row, batch_size))

    n, samples = data[0].shape[:2]
    d = len(near.point)
    numbers = n * samples * d * (d + 1)
    # A covariance costs samples x d^2 from vectors, and at most d^5 from matrices.
    vectors_help = numbers > (_FEW_NUMBERS if samples < d**3 else _MAX_NUMBERS)
    if vectors_help and n * samples * d <= _MAX_NUMBERS:
        tolerance = 1e-5 if loss.is_single else 1e-12
        if found := rank_one.read(product, data, near.whole, batch_size, tolerance):
            return found
    if numbers > _MAX_NUMBERS:
        raise NoPredictionError(
            f"the table is too large. It has {n * samples:,} rows, and with {d} "
            f"parameters the limit is {_MAX_NUMBERS // (d * (d + 1)):,}; for a linear "
            f"model with one output it is {_MAX_NUMBERS // d:,}. Use a sample of the "
            "rows"
        )
    table = [a.reshape(n * samples, *a.shape[2:]) for a in data]
    room = max(1, _NUMBERS_PER_CALL // (batch_size * d**2))
    of_rows = functools.partial(_matrices, loss, at_once=room, copies=batch_size)
    each = np.asarray(jax.jit(of_rows)(near.point, table))
    if not np.isfinite(each).all():
        raise NoPredictionError(
            "the gradient is not finite on some batches, as if the loss divides by "
            "weights that are all 0. Divide by the number of rows"
        )
    return Dense(each.reshape(n, samples, d, d + 1))


def _require_sums(
    near: Expansion,
    loss: TracedLoss,
    data: Columns,
    batch_size: int,
    each: Dense | RankOne,
) -> None:
    """Test every row in a batch with others of its worker."""
    count = max(4, -(-each.samples // batch_size))
    order = np.random.default_rng(0).permutation(count * batch_size) % each.samples

    def batched(a: np.ndarray) -> np.ndarray:
        return a[:, order].reshape(-1, batch_size, *a.shape[2:])

    def expected(vector: np.ndarray) -> np.ndarray:
        return batched(each.times(vector)).mean(1)

    batches = [batched(np.asarray(a)) for a in data]
    is_expanded = bool(near.miss)
    if miss := _miss(loss, batches, expected, each.largest(), near.point, is_expanded):
        raise NoPredictionError(
            f"the gradient of a batch is not a sum of linear terms for its rows. {miss}"
            ". Normalize weights and features before the call, and not in each batch"
        )


def _miss(
    loss: TracedLoss,
    batches: Columns,
    expected: Callable[[np.ndarray], np.ndarray],
    largest: np.ndarray,
    point: np.ndarray,
    is_expanded: bool = False,
) -> str:
    """Describe how gradients differ from ``expected((x - point, 1))``, if they do.

    Args:
        loss: of one batch.
        batches: arrays [k, rows, ...].
        expected: returns k gradients.
        largest: [d, d + 1], the size of the entries of their matrices.
        point: [d].
        is_expanded: whether to test the expansion at the point instead of the loss.
    """

    def expanded(x, batch):
        return _product(loss, point, jnp.append(x - point, 1), batch)

    gradients = jax.jit(jax.vmap(expanded if is_expanded else loss.gradient, (None, 0)))
    batches = jax.device_put(batches)
    tolerance = 1e-4 if loss.is_single else 1e-10
    rng = np.random.default_rng(1)
    for size in _SIZES[:1] if is_expanded else _SIZES:
        direction = rng.standard_normal(len(point))
        for x in (size * direction, -size * direction):
            error = np.asarray(gradients(x, batches)) - expected(np.r_[x - point, 1])
            scale = largest @ np.r_[abs(x) + abs(point), 1]
            if not (abs(error) <= tolerance * scale).all():
                return (
                    f"For parameters of size {size:g}, it misses the linear value by "
                    f"{abs(error).max():.2g}"
                )
    return ""
