r"""Carry the noise of sampled rows through fixed steps, exactly.

A batch's gradient is its mean plus noise that is independent between workers and steps.
The covariance N of that noise is linear in the second moments S of z, so a step is

.. math:: S' = A S A^\top + B\, N(S)\, B^\top
"""

import contextlib
import functools
from collections.abc import Callable
from typing import cast

import numpy as np

from bagua_jax.theory._derived.matrices import Closed
from bagua_jax.theory._derived.rows import Rows
from bagua_jax.theory._derived.stability import Spread
from bagua_jax.theory._derived.step import NoPredictionError


def sparse_if_faster(matrix: np.ndarray) -> np.ndarray:
    """Return a large matrix with few entries in a form that multiplies faster."""
    if len(matrix) > 128 and 20 * np.count_nonzero(matrix) < matrix.size:
        with contextlib.suppress(ImportError):  # the core does not need SciPy
            from scipy.sparse import csr_array

            return cast(np.ndarray, csr_array(matrix))
    return matrix


def product(runs: list[tuple[Closed, int]]) -> np.ndarray:
    """Return the matrix of steps, each with the number of its repetitions."""
    matrices = [a for step, k in runs for a in [sparse_if_faster(step.matrix)] * k]
    return functools.reduce(
        lambda whole, a: whole @ a, matrices[-2::-1], runs[-1][0].matrix
    )


def step_noise(
    rows: Rows, push: np.ndarray, mean: np.ndarray, covariance: np.ndarray
) -> np.ndarray:
    """Return B N(S) B' for one step, from the mean and the covariance of z."""
    n, d, _ = rows.mean.shape
    errors = _errors(rows, mean[:, None])
    second = errors @ errors.mT
    second[:, :d, :d] += _diagonal_blocks(covariance[None, : n * d, : n * d], d)
    noise = np.einsum("ij,iab->iajb", np.eye(n), rows.covariance(second))
    return push @ (push @ noise.reshape(n * d, -1)).T


class RoundNoise:
    """The covariance that the batches of a round have added at its end.

    Until the last step it is stored only for the entries that noise reaches. If they do
    not communicate, as in local steps, each worker is a *group* with a small matrix.
    Otherwise all workers are one group.

    Args:
        rows: the problem.
        runs: the round's steps, each with the number of its repetitions.
        owners: [m], the worker of each entry.
    """

    def __init__(self, rows: Rows, runs: list[tuple[Closed, int]], owners: np.ndarray):
        self.rows = rows
        *earlier, (last, count) = runs
        if count > 1:
            earlier.append((last, count - 1))
        params = last.push.shape[1]
        groups = _groups([step for step, _ in earlier], owners, params)
        steps = sum(count for _, count in earlier)
        if steps * len(groups) * groups.shape[1] ** 3 > 2**32:
            raise NoPredictionError(
                f"it is too large. Before the last step of a period, {steps:,} step(s) "
                f"mix {len(groups)} group(s) of k = {groups.shape[1]:,} numbers. The "
                "limit is 2^32 for steps x groups x k^3. Use fewer workers or features"
            )
        gradients = np.arange(params).reshape(len(groups), 1, -1)
        self._groups = groups
        self._last = Closed(last.matrix[:, groups.ravel()], last.push)
        self._matrices: list[np.ndarray] = []
        self._inner: list[Closed] = []
        for (matrix, push), count in earlier:
            within = matrix[groups[..., None], groups[:, None]]
            self._inner += [Closed(within, push[groups[..., None], gradients])] * count
            self._matrices += [sparse_if_faster(matrix)] * count

    def reach(self) -> np.ndarray:
        """Return the covariance [m + 1, m + 1] for noise of size 1."""
        n, d, _ = self.rows.mean.shape
        return self._added(self._last, lambda *_: np.tile(np.eye(d), (n, 1, 1)))

    def views(self, columns: np.ndarray) -> list[np.ndarray]:
        """Return the mean (x - optimum, 1) [n, d + 1, k] of each step, for k starts."""
        views = [_errors(self.rows, columns)]
        for matrix in self._matrices:
            columns = matrix @ columns
            views.append(_errors(self.rows, columns))
        return views

    def between(self, left: np.ndarray, right: np.ndarray) -> Spread:
        """Return the map from the second moments of u to the noise in ``left @ z``.

        The round begins at ``z = right @ u``.
        """
        n, d, _ = self.rows.mean.shape
        last = Closed(left @ self._last.matrix, left @ self._last.push)
        views = self.views(right)

        def noise(second: np.ndarray, t: int, added: np.ndarray) -> np.ndarray:
            view = views[t]
            moved = view.reshape(n * (d + 1), len(second)) @ second
            moments = moved.reshape(view.shape) @ view.mT
            moments[:, :d, :d] += added
            return self.rows.covariance(moments)

        return lambda second: self._added(last, functools.partial(noise, second))

    def _added(
        self, last: Closed, noise: Callable[[int, np.ndarray], np.ndarray]
    ) -> np.ndarray:
        """Run the round; ``noise(t, covariances of the models)`` is N [n, d, d]."""
        n, d, _ = self.rows.mean.shape
        count, size = self._groups.shape
        params = np.s_[:, : n * d // count, : n * d // count]
        added = np.zeros((count, size, size))
        for t, (matrix, push) in enumerate(self._inner):
            new = noise(t, _diagonal_blocks(added[params], d)).reshape(count, -1, d, d)
            added = matrix @ added @ matrix.mT + _around_blocks(push, new)
        new = noise(len(self._inner), _diagonal_blocks(added[params], d))
        total = _around_blocks(last.push, new)
        return total + _around_blocks(last.matrix, added) if self._inner else total


def _groups(steps: list[Closed], owners: np.ndarray, params: int) -> np.ndarray:
    """Return the entries [groups, size] that noise reaches, with parameters first."""
    m = len(owners)
    reads = np.eye(m, dtype=bool)
    for matrix, push in steps:
        reads |= matrix[:m, :m] != 0
        reads[:, :params] |= push[:m] != 0
    reached = np.arange(params)
    while len(more := np.flatnonzero(reads[:, reached].any(1))) > len(reached):
        reached = more
    workers = owners[reached]
    crosses = reads[np.ix_(reached, reached)] & (workers[:, None] != workers)
    if crosses.any() or np.ptp(np.bincount(workers)):
        return reached[None]
    return reached[np.argsort(workers, kind="stable")].reshape(workers.max() + 1, -1)


def _errors(rows: Rows, columns: np.ndarray) -> np.ndarray:
    """Return each worker's (x - optimum, 1) as [n, d + 1, k], for k columns of z."""
    n, d, _ = rows.mean.shape
    ones = np.tile(columns[-1], (n, 1, 1))
    models = columns[: n * d].reshape(n, d, columns.shape[1])
    return np.concatenate([models - rows.optimum[:, None] * ones, ones], 1)


def _diagonal_blocks(matrices: np.ndarray, d: int) -> np.ndarray:
    """Return the blocks [g k, d, d] on the diagonals of matrices [g, k d, k d]."""
    k = matrices.shape[1] // d
    return np.einsum("giaib->giab", matrices.reshape(-1, k, d, k, d)).reshape(-1, d, d)


def _around_blocks(matrix: np.ndarray, blocks: np.ndarray) -> np.ndarray:
    """Return M D M' for M [..., r, k d], if D has the blocks [..., k, d, d]."""
    parts = matrix.mT.reshape(*blocks.shape[:-1], matrix.shape[-2])
    return matrix @ (blocks @ parts).reshape(matrix.mT.shape)
