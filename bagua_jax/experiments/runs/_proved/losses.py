"""The workers' losses of a run: their constants, their optimum, and the start.

A method rests at the optimum of the workers' mean loss. The task has that in the run's
precision, so it is refined here in float64. The norm of its gradient bounds how far the
result is from the true one.
"""

import dataclasses
import hashlib
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from bagua_jax._internal.patches.numpy_constants import enable_x64
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup.data import inputs, objective
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step import gradients, program
from bagua_jax.experiments.tasks import Task, _curvature, _from_loss
from bagua_jax.theory._bounds.chain import Start
from bagua_jax.theory._proofs.period import Problems

DISTANCE = "eval/distance_to_optimum"

_GAPS = "gap", "excess_loss"
_MARGIN = 1e-9  # on eigenvalues, relative to the largest; for their rounding
_MAX_NEWTON_STEPS = 50
_MAX_PRODUCTS = 2_000  # with the Hessian, in one Newton step
_EPS = float(np.finfo(float).eps)

_Oracle = Callable[[np.ndarray], tuple[np.ndarray, np.ndarray]]
"""``x [d] ->`` the workers' losses [n] and gradients [n, d]."""


class Metric(NamedTuple):
    """Within r of the optimum, a metric is at most (offset + slope r)^power."""

    offset: float
    slope: float
    power: int


@dataclasses.dataclass(frozen=True, kw_only=True)
class Losses:
    """What a bound needs of a run's problem.

    Attributes:
        problems: a class that has each worker's loss.
        start: of the run.
        metrics: by their keys in the records.
        size: the loss at the optimum, if the task subtracts it for the gap; else 0.
        is_single: whether the loss computes in float32 at best.
    """

    problems: Problems
    start: Start
    metrics: dict[str, Metric]
    size: float
    is_single: bool


def require_covered(task: Task, batches: Feed) -> None:
    """Raise a ``ValueError`` unless a run has exact gradients and known constants."""
    curvature = _curvature.of(task)
    if problem := _from_loss.problem_of(task):
        if isinstance(reason := problem._hessians, str):
            raise ValueError(
                f"its task has no L_max and mu, as {reason}. For logistic regression, "
                "use the task libsvm"
            )
    elif curvature is None:
        raise ValueError(
            "its task has no L_max and mu. Use libsvm, logistic, quadratic, "
            "breast_cancer, adult, or a quadratic loss in theory.from_loss"
        )
    elif curvature.smallest is None:
        raise ValueError("its loss is not convex. Use nonconvex=0")
    elif not _curvature.is_intact(task):
        raise ValueError(
            "its task has another evaluate or weight than the one that its constants "
            "are for. Replace only init or data"
        )
    if batches.run.sharding == "balanced":
        raise ValueError(
            "sharding: balanced deals the samples again in each step, and a proof "
            "needs fixed losses. Use sharding: iid"
        )
    if batches.draw:
        raise ValueError(
            "it trains on minibatches, and a proof needs exact gradients. Use "
            "batch_size: full"
        )


def of(run: Run, given: inputs.Inputs, batches: Feed) -> Losses:
    """Measure the losses of a covered run.

    Raises:
        ValueError: if one of them is not strongly convex.
    """
    first = _wide(program.initial_params(run, given.task))
    digest = hashlib.sha256()
    for array in batches.sizes, *batches.members, *jax.tree.leaves(first):
        digest.update(array.tobytes())
    key = given.task.loss, given.exact, digest.digest()
    known: dict[tuple, Losses] = caches.command().measured_losses
    if key not in known:
        with enable_x64(True):
            known[key] = _measure(run, given, batches, first)
    return known[key]


def _measure(run: Run, given: inputs.Inputs, batches: Feed, first: Any) -> Losses:
    task = given.task
    problem = _from_loss.problem_of(task)
    test = _wide(objective.test_data(task, batches, given.data))
    smoothness, mu, of_gap = _constants(task, batches, test)
    vector, tree = ravel_pytree(first)
    of_worker = gradients.gradient(run, task, jax.value_and_grad)
    rows = jax.device_put(_wide(batches.whole()))

    @jax.jit
    def of_workers(x, rows):
        values, slopes = jax.vmap(of_worker, (None, 0))(tree(x), rows)
        return values, jax.vmap(lambda own: ravel_pytree(own)[0])(slopes)

    def oracle(x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        values, slopes = of_workers(x, rows)
        return np.asarray(values), np.asarray(slopes)

    x = np.asarray(vector)
    best = _minimum(oracle, test["optimum"], smoothness)
    values, slopes = oracle(x)
    least, at_best = oracle(best)
    miss = _norm(at_best.mean(0)) / mu  # the true optimum is at most so far away
    is_single = problem is not None and problem._full.is_single
    precision = float(np.finfo(np.float32).eps) if is_single else _EPS
    size = float(abs(least).mean())
    gap = (values - least).mean() + 64 * precision * (size + abs(values).mean())
    start = Start(
        distance=(_norm(x - best) + miss) ** 2,
        optimum=(_norm(best) + miss) ** 2,
        gradients=(_norm(at_best) / smoothness + miss) ** 2,
        change=(_norm(slopes - at_best) / smoothness + miss) ** 2,
        gap=float(gap + mu / 2 * miss**2) / smoothness,
    )

    # A gap is convex, smooth and not negative, so its root has a bounded slope.
    at_rest = jax.jit(task.evaluate)(tree(jnp.asarray(best)), test)
    away = _norm(best - test["optimum"])
    slope = math.sqrt(of_gap / 2)
    (name,) = at_rest.keys() & _GAPS
    root = min(math.sqrt(max(float(at_rest[name]), 0)), slope * away)
    metrics = {f"eval/{name}": Metric(root + slope * miss, slope, 2)}
    if DISTANCE.removeprefix("eval/") in at_rest:
        metrics[DISTANCE] = Metric(away + miss, 1.0, 1)
    return Losses(
        problems=Problems(run.workers, smoothness, mu, False),
        start=start,
        metrics=metrics,
        size=size if problem else 0.0,
        is_single=is_single,
    )


def _constants(task: Task, batches: Feed, test: Any) -> tuple[float, float, float]:
    """Return the workers' largest L, their smallest mu, and the gap's smoothness."""
    margin = _MARGIN
    if problem := _from_loss.problem_of(task):
        own = problem._pooled() if len(batches.members) < problem.n else problem
        if isinstance(hessians := own._hessians, str):
            raise ValueError(f"its task has no L_max and mu, as {hessians}")
        smallest, largest = np.linalg.eigvalsh(hessians)[:, [0, -1]].T
        of_gap = problem._constant("L")
        margin = 1e-6 if problem._full.is_single else margin
    else:
        curvature = _curvature.of(task)
        assert curvature and curvature.of_worker and curvature.of_gap
        shards = (_wide(batches.take(own)) for own in batches.members)
        smallest, largest = np.transpose(
            [(curvature.of_worker(each), curvature.largest(each)) for each in shards]
        )
        of_gap = curvature.of_gap(test)
    smoothness = float(largest.max())
    mu = float(smallest.min()) - margin * smoothness
    if not mu > 0 or "optimum" not in test:
        raise ValueError(
            f"the loss of worker {smallest.argmin()} is not strongly convex, and a "
            "proof needs that of each worker, not only of their mean. Add an l2 "
            "penalty, as in libsvm(l2=0.01)"
        )
    return smoothness * (1 + margin), mu, of_gap * (1 + margin)


def _minimum(oracle: _Oracle, x: np.ndarray, smoothness: float) -> np.ndarray:
    """Lower the mean gradient by Newton's method, as far as rounding allows.

    The Hessian's products are differences of gradients, because a task's loss need not
    have a second derivative in JAX.
    """
    from scipy.sparse.linalg import LinearOperator, cg

    def gradient(point: np.ndarray) -> np.ndarray:
        return oracle(point)[1].mean(0)

    def newton_step(x: np.ndarray, slope: np.ndarray, size: float) -> np.ndarray:
        def times(v: np.ndarray) -> np.ndarray:
            length = 1e-7 * size / (_norm(v) or 1)
            return (gradient(x + length * v) - slope) / length

        operator: Any = LinearOperator  # its stubs lack these arguments
        hessian = operator((len(x), len(x)), times, dtype=float)
        return cg(hessian, -slope, rtol=1e-4, maxiter=_MAX_PRODUCTS)[0]

    for _ in range(_MAX_NEWTON_STEPS):
        each = oracle(x)[1]
        slope = each.mean(0)
        size = _norm(x) + _norm(each) / smoothness
        if _norm(slope) <= _EPS * smoothness * size:
            break
        step = newton_step(x, slope, size)
        for share in 0.5 ** np.arange(12):
            if _norm(gradient(x + share * step)) < (1 - share / 2) * _norm(slope):
                x = x + share * step
                break
        else:
            break
    return x


def _norm(vectors: np.ndarray) -> float:
    """Return the norm of a vector [d], or the root mean square of those of [n, d]."""
    return math.sqrt(np.square(vectors).sum(-1).mean())


def _wide(tree: Any) -> Any:
    arrays = jax.tree.map(np.asarray, tree)
    return jax.tree.map(lambda x: x.astype(float) if x.dtype.kind == "f" else x, arrays)
