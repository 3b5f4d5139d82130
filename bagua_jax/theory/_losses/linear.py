"""Test that a loss has a linear gradient, and read its matrices for every row."""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.theory._derived import matrices
from bagua_jax.theory._derived.rows import Rows
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._losses.optimum import Curvature
from bagua_jax.theory._losses.traced import Columns, TracedLoss

_MAX_NUMBERS = 2**25  # in the matrices of all rows
_NUMBERS_PER_CALL = 2**22
_SIZES = 10.0 ** np.array([0, 0, 1, -1, 2, -2, 4, -4, 6, -6, 9, -9, 12, -12])


def read(
    full: TracedLoss, batch: TracedLoss, data: Columns, d: int, batch_size: int | None
) -> Rows:
    """Return the matrices of the gradients on all rows and on batches.

    Raises:
        NoPredictionError: if the problem is too large, its gradient is not linear, its
            optimum is not unique, or the rows of a batch depend on each other.
    """
    n, samples = data[0].shape[:2]
    matrices.require_small(1, n * d, is_loss=True)
    point = np.random.default_rng(0).standard_normal(d)
    of_workers = jax.jit(jax.vmap(functools.partial(_matrix, full), (None, 0)))
    whole = np.array(of_workers(point, data))
    if np.isfinite(whole).all():
        if miss := _miss(full, data, whole, point):
            raise NoPredictionError(
                "the gradient of the loss is not linear in the parameters, as it is "
                f"for least squares. {miss}"
            )
    mean = whole.mean(0)
    curvature = Curvature(mean[:, :d], mean[:, d])
    curvature.require_positive(full.is_single)
    shift = -curvature.step()
    whole[..., d] += whole[..., :d] @ shift
    if batch_size is None:
        return Rows(point + shift, whole, whole[:, None], 1)
    if n * samples * d * (d + 1) > _MAX_NUMBERS:
        raise NoPredictionError(
            f"the table is too large. It has {n * samples:,} rows, and with {d} "
            f"parameters the limit is {_MAX_NUMBERS // (d * (d + 1)):,}. Use a sample "
            "of the rows"
        )
    each = _row_matrices(batch, data, point, batch_size)
    each[..., d] += each[..., :d] @ shift
    return Rows(point + shift, whole, each, batch_size)


def _matrix(loss: TracedLoss, point: jax.Array, batch: Columns) -> jax.Array:
    """Return the Hessian, with the gradient as a last column [d, d + 1]."""
    hessian = jax.jacfwd(loss.gradient)(point, batch)
    return jnp.column_stack([hessian, loss.gradient(point, batch)])


def _row_matrices(
    loss: TracedLoss, data: Columns, point: np.ndarray, batch_size: int
) -> np.ndarray:
    """Return the matrices [n, samples, d, d + 1] of batches that repeat one row.

    Those of other batches are their means, whether the loss averages or adds its rows.
    """

    def of_row(row):
        repeated = [jnp.broadcast_to(a, (batch_size, *a.shape)) for a in row]
        return _matrix(loss, jnp.asarray(point), repeated)

    n, samples = data[0].shape[:2]
    table = [a.reshape(n * samples, *a.shape[2:]) for a in data]
    room = max(1, _NUMBERS_PER_CALL // (batch_size * len(point) ** 2))
    of_rows = functools.partial(jax.lax.map, of_row, batch_size=min(room, n * samples))
    each = np.array(jax.jit(of_rows)(table))
    if not np.isfinite(each).all():
        raise NoPredictionError(
            "the gradient is not finite on some batches, as if the loss divides by "
            "weights that are all 0. Divide by the number of rows"
        )
    # Every row is in a tested batch, with others of its worker.
    count = max(4, -(-samples // batch_size))
    order = np.random.default_rng(0).permutation(max(count * batch_size, samples))
    drawn = (samples * np.arange(n)[:, None] + order % samples).reshape(-1, batch_size)
    means = sum(each[rows] for rows in drawn.T) / batch_size
    if miss := _miss(loss, [a[drawn] for a in table], np.asarray(means), point):
        raise NoPredictionError(
            f"the gradient of a batch is not a sum of linear terms for its rows. {miss}"
            ". Normalize weights and features before the call, and not in each batch"
        )
    return each.reshape(n, samples, *each.shape[1:])


def _miss(
    loss: TracedLoss, batches: Columns, expected: np.ndarray, point: np.ndarray
) -> str:
    """Describe how gradients differ from ``expected @ (x - point, 1)``, if they do."""
    gradients = jax.jit(jax.vmap(loss.gradient, (None, 0)))
    tolerance = 1e-4 if loss.is_single else 1e-10
    largest = abs(expected).max(0)
    rng = np.random.default_rng(1)
    for size in _SIZES:
        direction = rng.standard_normal(len(point))
        for x in (size * direction, -size * direction):
            error = np.asarray(gradients(x, batches)) - expected @ np.r_[x - point, 1]
            scale = largest @ np.r_[abs(x) + abs(point), 1]
            if not (abs(error) <= tolerance * scale).all():
                return (
                    f"For parameters of size {size:g}, it misses the linear value by "
                    f"{abs(error).max():.2g}"
                )
    return ""
