"""Bounds on the curvature of a task's loss, for step sizes and proved bounds."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data

_MAX_GRAM_SIZE = 500  # larger eigenvalue problems are solved iteratively


class Curvature(NamedTuple):
    """Bounds on the eigenvalues of the Hessian of a loss.

    ``of_worker`` and ``of_gap`` are for proofs.

    Attributes:
        largest: the smoothness, given any batch.
        smallest: the strong convexity, given all samples; ``None`` if not convex.
        of_worker: the strong convexity, given one worker's samples.
        evaluate: the task's own. It measures the gap from ``test["optimum"]``.
        of_gap: the smoothness of that gap, given the test data.
        reweighted: given the data and a weight for each sample, [N] with mean 1, the
            test data with which ``evaluate`` measures the weighted mean loss.
    """

    largest: Callable[[Any], float]
    smallest: Callable[[Any], float] | None
    of_worker: Callable[[Any], float] | None = None
    evaluate: Callable[..., Any] | None = None
    of_gap: Callable[[Any], float] | None = None
    reweighted: Callable[[Data, np.ndarray], Any] | None = None


def of_diagonals(evaluate: Callable[..., Any]) -> Curvature:
    """Return the bounds of a quadratic whose samples and test have a ``curvature``."""

    def smallest(batch: Any) -> float:
        return float(batch["curvature"].mean(0).min())

    return Curvature(
        largest=lambda batch: float(batch["curvature"].mean(0).max()),
        smallest=smallest,
        of_worker=smallest,
        evaluate=evaluate,
        of_gap=lambda test: float(test["curvature"].max()),
    )


def declare(loss: Callable[..., Any], curvature: Curvature) -> None:
    """Attach the bounds to a loss, so that a task with another loss has none."""
    vars(loss)["_curvature"] = curvature


def of(task: Task) -> Curvature | None:
    """Return the bounds of a task's loss, if it has any."""
    return getattr(task.loss, "_curvature", None)


def is_intact(task: Task) -> bool:
    """Return whether a task has bounds, and still its own evaluate and weight."""
    curvature = of(task)
    return bool(curvature and task.evaluate is curvature.evaluate and not task.weight)


def gram(rows: Any) -> np.ndarray:
    """Return A^T A as an array, for a dense or sparse matrix A."""
    product = rows.T @ rows
    return product if isinstance(product, np.ndarray) else product.toarray()


def largest_eigenvalue(rows: Any) -> float:
    """Return the largest eigenvalue of A^T A, for a dense or sparse matrix A."""
    tall = rows if rows.shape[0] >= rows.shape[1] else rows.T
    if tall.shape[1] <= _MAX_GRAM_SIZE:
        return float(np.linalg.eigvalsh(gram(tall))[-1])
    from scipy.sparse.linalg import svds

    start = np.random.default_rng(0).normal(size=tall.shape[1])
    if not (tall @ start).any():  # all rows are zero
        return 0.0
    return np.square(svds(tall, k=1, v0=start)[1]).item()
