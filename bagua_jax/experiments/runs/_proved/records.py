"""Turn a bound on the distance into a run's metrics, and hold them against the run.

The proof assumes exact arithmetic, and it trusts what a task and a compressor state of
themselves. A bound ends where rounding stops the run. A run that is above it by more
has broken an assumption, and is refused.
"""

import math
import warnings
from collections.abc import Callable

import jax
import numpy as np

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step import float64, needs
from bagua_jax.experiments.runs._proved.losses import Losses, Metric
from bagua_jax.experiments.runs._theory import Records
from bagua_jax.experiments.tasks import Task
from bagua_jax.theory._bounds.proof import Bound

BROKEN = (
    "so an assumption is false. Check that a custom loss is quadratic everywhere, and "
    "test a custom compressor with bagua_jax.testing.check_compressor"
)

# By Markov's inequality, a random distance is k times its bound at most once in k^2.
_UNLIKELY = 10
_IMPOSSIBLE = 1000
_VISIBLE = 1e-3  # share of a bound from which rounding ends it
_UNREPORTED_SHIFT = 1e-9  # a proof does not state a smaller one


def of(
    metrics: Records,
    losses: Losses,
    bound: Bound,
    precision: Callable[[], float],
    step_of_model: Callable[[np.ndarray], np.ndarray] = np.asarray,
) -> tuple[Records, dict[str, float]]:
    """Return the bound at the start and at a run's evaluations.

    ``precision`` is called only if the run is above it; see :func:`precision_of`. The
    second result has the level at which rounding stops each metric, if it does. Records
    from that step on lack the metric. ``step_of_model`` says of which step the model is
    that an evaluation has scored.

    Raises:
        ValueError: if the run is above the bound by more than rounding can explain.
    """
    first = next(iter(losses.metrics))
    evaluated = {0: {}} | {x["step"]: x for x in metrics if first in x}
    steps = np.array([*evaluated])
    distances = math.sqrt(bound.constant) * np.exp(
        -bound.speed * step_of_model(steps) / 2
    )
    columns = {}
    rounding = {}
    for key, metric in losses.metrics.items():
        # Roots of a gap add up like distances.
        falling = metric.slope * distances
        roots = metric.offset + falling
        values = np.array([abs(x.get(key) or 0.0) for x in evaluated.values()])
        excess = values ** (1 / metric.power) - roots
        is_by_chance = bound.is_random & ~_has_stopped(steps, values, bound.speed)
        is_above = excess > is_by_chance * _UNLIKELY * falling
        end = len(steps)
        if is_above.any():
            is_explained = excess <= _rounding(
                steps, metric, losses, bound, precision()
            )
            is_far = excess > bound.is_random * _IMPOSSIBLE * falling
            for k in np.flatnonzero(is_far & ~is_explained)[:1]:
                proved = roots[k] ** metric.power
                raise ValueError(
                    f"its {key.removeprefix('eval/')} is {values[k]:.3g} at step "
                    f"{steps[k]:,}, and the proof gives {proved:.3g}, {BROKEN}"
                )
            is_rounded = is_above & is_explained & (excess > _VISIBLE * falling)
            if is_rounded.any():
                end = max(1, is_rounded.argmax())
                rounding[key] = float(excess[is_rounded].max() ** metric.power)
        columns[key] = roots[:end] ** metric.power
    records = [
        {"step": step} | {key: float(x[k]) for key, x in columns.items() if k < len(x)}
        for k, step in enumerate([*evaluated][: max(map(len, columns.values()))])
    ]
    return records, rounding


def _has_stopped(steps: np.ndarray, values: np.ndarray, speed: float) -> np.ndarray:
    """Return where a metric has not halved while the distance's bound fell tenfold."""
    since = steps - 2 * math.log(_UNLIKELY) / speed
    earlier = np.searchsorted(steps, since, side="right") - 1
    return (earlier > 0) & (2 * values > values[earlier])


def precision_of(run: Run, task: Task, batches: Feed, losses: Losses) -> float:
    """Return the relative rounding error of the narrowest floats of a run's step."""
    leaves = jax.tree.leaves(needs.model_shapes(run, task))
    is_single = losses.is_single or any(x.dtype != np.float64 for x in leaves)
    with warnings.catch_warnings(action="ignore"):  # the run has shown them
        is_single = is_single or float64.narrow_parts(run, task, batches.whole())
    return float(np.finfo(np.float32 if is_single else np.float64).eps)


def _rounding(
    steps: np.ndarray, metric: Metric, losses: Losses, bound: Bound, precision: float
) -> np.ndarray:
    """Estimate generously what rounding can add to a metric's root after some steps."""
    _, smoothness, mu, _ = losses.problems
    size = math.sqrt(losses.start.optimum) + math.sqrt(bound.constant)
    spread = math.sqrt(losses.start.gradients) * smoothness / mu
    # Errors of the model decay at the rate. Those of a conserved sum add up for ever.
    of_model = 4 * np.minimum(steps + 1, 1 + 2 / bound.speed) * size
    distance = precision * (of_model + steps * spread)
    distance += 4 * max(bound.shift, _UNREPORTED_SHIFT) * (size + spread)
    of_difference = math.sqrt(16 * precision * losses.size) * (metric.power == 2)
    return metric.slope * distance + of_difference
