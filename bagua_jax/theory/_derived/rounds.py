r"""Second moments of one block under rounds of steps, with fixed or random matrices.

A round is z' = A z + noise. A random A is its mean plus uncorrelated multiples of a few
matrices D_k, each of variance 1. So the second moments S follow

.. math:: S' = \bar A S \bar A^\top + \sum_k D_k S D_k^\top + Q
"""

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from bagua_jax.theory._derived import directions, stability
from bagua_jax.theory._derived.matrices import BATCHES, Steps
from bagua_jax.theory._derived.minibatches import RoundNoise
from bagua_jax.theory._derived.stability import Spread, sandwich


class Round(NamedTuple):
    """The matrices of a round for one block.

    Attributes:
        matrices: [1 + K, m + 1, m + 1], the mean of A and then the D_k.
        noise: Q [m + 1, m + 1].
        reach: Q for noise of size 1.
        batches: the exact noise of sampled rows, if A is fixed.
    """

    matrices: np.ndarray
    noise: np.ndarray
    reach: np.ndarray
    batches: RoundNoise | None = None


class State(NamedTuple):
    """The mean [m + 1] and the covariance of z."""

    mean: np.ndarray
    covariance: np.ndarray

    def after(self, round: Round) -> "State":
        """Advance by a round."""
        moved = round.matrices @ self.mean
        spread = sandwich(round.matrices, self.covariance) + moved[1:].T @ moved[1:]
        return State(moved[0], spread + round.noise)

    def energy(self, rows: np.ndarray) -> float:
        """Return the expected squared norm of ``rows @ z``."""
        spread = max(float(np.vdot(rows @ self.covariance, rows)), 0.0)
        return float(np.sum((rows @ self.mean) ** 2)) + spread


def exact(steps: Steps) -> list[Round]:
    """Return the round of fixed steps, as a list of one."""
    return [Round(steps.matrix[None], steps.noise, steps.reach)]


def estimated(samples: Steps, with_errors: bool) -> list[Round]:
    """Return the round of N samples; then, for errors, those without each batch."""
    count, mean = len(samples.matrix), samples.matrix.mean(0)
    reach = samples.reach.mean(0)
    weights, patterns = _factors(samples.matrix - mean, abs(mean).max(1))
    batch = np.arange(count) * BATCHES // count
    rounds = []
    for left_out in range(-1, BATCHES if with_errors else 0):
        kept = batch != left_out
        shift = weights[kept].mean(0)
        centred = weights[kept] - shift
        variances, axes = np.linalg.eigh(centred.T @ centred / kept.sum())
        mixture = np.vstack([shift, (axes * np.sqrt(variances.clip(0))).T])
        matrices = np.tensordot(mixture, patterns, 1)
        matrices[0] += mean
        noise = np.tensordot(kept / kept.sum(), samples.noise, 1)
        rounds.append(Round(matrices, noise, reach))
    return rounds


def standard_error(variants: np.ndarray) -> np.ndarray:
    """Return the jackknife's standard error of an estimate, from its variants."""
    spread = np.sqrt(BATCHES - 1) * variants[1:].std(0)
    is_certain = (variants == variants[0]).all(0)
    return np.where(is_certain, 0, np.where(np.isnan(spread), math.inf, spread))


def unbiased(variants: np.ndarray) -> np.ndarray:
    """Return an estimate of squared errors, without the bias of its samples."""
    value = variants[0]
    if len(variants) == 1 or not np.isfinite(variants).all():
        return value
    bias = (BATCHES - 1) * (variants[1:].mean(0) - value)
    return value - bias.clip(-value, 0.9 * value)


def _factors(away: np.ndarray, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Write matrices [N, m, m] as weights [N, K] of as few matrices as possible."""
    size = np.sqrt((away**2).mean(0))
    varies = size > 1e-13 * rows[:, None]
    if not np.isfinite(size).all() or not varies.any():
        return np.zeros((len(away), 0)), away[:0]
    table = away[:, varies] / size[varies]
    rng, rank = np.random.default_rng(0), 32
    while True:  # the span of random sums of the samples is theirs, if it has room
        sums = rng.standard_normal((rank, len(table))) @ table
        values, axes = np.linalg.eigh(sums @ sums.T)
        kept = values > 1e-10 * values[-1]
        if kept.sum() <= rank - 4:
            break
        rank *= 2
    basis = np.linalg.qr(sums.T @ axes[:, kept])[0].T
    patterns = np.zeros((len(basis), *size.shape))
    patterns[:, varies] = basis * size[varies]
    return table @ basis.T, patterns


class Limit(NamedTuple):
    """The part of a block that a run can move and that its parameters show.

    A run stays in ``anchors @ w + basis @ u``, where w is constant with the second
    moments of an identity, and u starts at 0. So a conserved sum is a constant in w,
    and no eigenvalue 1.

    Attributes:
        matrices: [1 + K, r, r], the round's matrices for u.
        drives: [1 + K, r, k], the effect of w on u.
        noise: [r, r].
        basis: [m + 1, r].
        anchors: [m + 1, k].
        batches: takes columns of z, and returns the map from the second moments of
            their weights to the noise [r, r] of sampled rows.
    """

    matrices: np.ndarray
    drives: np.ndarray
    noise: np.ndarray
    basis: np.ndarray
    anchors: np.ndarray
    batches: Callable[[np.ndarray], Spread] | None = None

    def factor(self, near: float | None = None) -> float:
        """Return the long-run factor by which a round multiplies the squared error."""
        return stability.factor(self.matrices[0], self._spread(), near)

    def excess(self) -> float:
        """Return a number that is negative if it is stable; faster than the factor."""
        return stability.excess(self.matrices[0], self._spread())

    def _spread(self) -> Spread | None:
        if not len(self.noise):
            return None
        if len(self.matrices) > 1:
            return functools.partial(sandwich, self.matrices[1:])
        return self.batches(self.basis) if self.batches else None

    def centred(self) -> tuple["Limit", np.ndarray]:
        """Measure u from the limit of its mean; return also its start [r, k]."""
        rest = np.linalg.solve(
            np.eye(len(self.noise)) - self.matrices[0], self.drives[0]
        )
        drives = self.drives + self.matrices @ rest
        drives[0] = 0
        anchors = self.anchors + self.basis @ rest
        return self._replace(drives=drives, anchors=anchors), -rest

    def energies(self, *readers: np.ndarray) -> list[float]:
        """Return the limits of the squared norms of ``rows @ z``, if it is stable."""
        centred, _ = self.centred()
        total = self.noise + (centred.drives @ centred.drives.swapaxes(1, 2)).sum(0)
        if self.batches:
            total += self.batches(centred.anchors)(np.eye(self.anchors.shape[1]))
        total = stability.limit(self.matrices[0], self._spread(), total)
        return [
            float(np.sum((rows @ centred.anchors) ** 2))
            + max(float(np.vdot(rows @ self.basis @ total, rows @ self.basis)), 0.0)
            for rows in readers
        ]


def limits(
    rounds: list[Round], states: list[State], other_starts: np.ndarray, params: int
) -> list[Limit]:
    """Reduce the variants of a round to the directions that matter.

    Args:
        rounds: the round, and those for its errors.
        states: for each of them, the state after the warm-up.
        other_starts: columns of z after the warm-up from random starts, so that the
            rate does not depend on a lucky one.
        params: number of parameters, which are the first entries.
    """
    matrices, noise, reach, batches = rounds[0]
    if not all(np.isfinite(a).all() for a in (matrices, noise, reach, *states[0])):
        broken = np.full((1, 1, 1), math.inf)
        return [Limit(broken, broken, broken[0], broken[0], broken[0])] * len(rounds)
    anchors = [_columns(state) for state in states]
    starts = np.column_stack([anchors[0], other_starts])
    left, right = directions.that_matter(matrices, reach, starts, params, batches)
    of_batches = None
    if batches and batches.rows.is_noisy:
        of_batches = functools.partial(batches.between, left)
    return [
        Limit(
            left @ a @ right,
            left @ directions.moves(a, z),
            left @ q @ left.T,
            right,
            z,
            of_batches,
        )
        for (a, q, _, _), z in zip(rounds, anchors, strict=True)
    ]


def _columns(state: State) -> np.ndarray:
    """Return columns [m + 1, k] whose outer products add up to the second moments."""
    if not state.covariance.any():
        return state.mean[:, None]
    values, axes = np.linalg.eigh(state.covariance)
    kept = values > 1e-14 * values[-1]
    return np.column_stack([state.mean, axes[:, kept] * np.sqrt(values[kept])])
