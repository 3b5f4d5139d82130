"""Tell when a metric that falls towards 0 shows only the rounding errors of a run.

Such values rank nothing: with more precision their order may be the reverse.
"""

import math
import re
from collections.abc import Iterable, Sequence

import numpy as np

from bagua_jax.experiments._reports.quality import direction
from bagua_jax.experiments._reports.quality.curves import words
from bagua_jax.experiments._store import series
from bagua_jax.experiments.runs.finished import Finished

_LEAST_ROUNDINGS = 100  # of the model, for a method that converges at once
_MOST_ROUNDINGS = 2**14  # a thousandth of the first distance in float32
_NEAR = 3  # a curve slows down within this factor of its end
_LAST_BITS = 6  # that are left of a difference of two almost equal numbers
_LARGEST_DIFFERENCE = 1e-5  # of that kind, as a share of the first value
_LENGTH = re.compile(r"(dist|distance|norm|rmse|mae|residual)(?!.*sq)")


def level(runs: Iterable[Finished], metric: str) -> float:
    """Return the size of the rounding errors in which some runs end; else 0."""
    return max((_level(run, metric) for run in runs), default=0.0)


def hides_differences(runs: Sequence[Finished], metric: str) -> bool:
    """Return whether runs of one precision all end within the :func:`level`."""
    if len({*map(_precision, runs)}) > 1:  # then the precision is what is compared
        return False
    size = level(runs, metric)
    return size > 0 and all(abs(_final(run, metric)) <= size for run in runs)


def reachable(target: float, runs: Iterable[Finished], metric: str) -> float:
    """Raise a target that only luck reaches to the power of ten above the level."""
    size = level(runs, metric)
    return 10.0 ** math.ceil(math.log10(size)) if 0 < size >= target else target


def decides(target: float, runs: Iterable[Finished], metric: str) -> bool:
    """Return whether a run stalls in rounding errors near a target, or above it."""
    stalled = (run for run in runs if _level(run, metric))
    return any(_NEAR * abs(_final(run, metric)) > target for run in stalled)


def notes(runs: Sequence[Finished], metric: str) -> list[str]:
    """Name the labels that end in rounding errors, and the cure."""
    labels: dict[str, dict[str, None]] = {}
    for run in runs:
        if _level(run, metric):
            labels.setdefault(_precision(run), {})[run.label] = None
    return [
        f"{', '.join(names)}: the {words(metric, runs)} ends as small as the rounding "
        f"errors of {precision}, so differences below about "
        f"{level((x for x in runs if _precision(x) == precision), metric):.0e} are no "
        "result."
        + " To see further, train with `compute: float64`."
        * (precision == "float32")
        for precision, names in labels.items()
    ]


def _precision(run: Finished) -> str:
    """Name the type of the model; it is float32 also for narrower gradients."""
    return "float64" if run.settings.get("compute") == "float64" else "float32"


def _final(run: Finished, metric: str) -> float:
    value = run.summary.get(metric)
    return math.nan if value is None or run.summary.get("diverged") else value


def _level(run: Finished, metric: str) -> float:
    """Estimate a run's rounding errors from its curve, if it ends in them; else 0.

    A step is lost if it is smaller than the rounding error of the model. So a method
    whose distance to the optimum falls by the factor e in T steps stalls at about T
    such errors. A gap or a loss is the square of that distance.
    """
    final = abs(_final(run, metric))
    if run.run is None or direction.sign(metric) >= 0 or not final > 0:
        return 0.0
    steps, values = series.curve(run.metrics, metric)
    if not len(steps):
        return 0.0
    first = values[0]
    if run.run.resume_from or run.run.start_from:  # it may begin at the optimum
        first = max([first, *series.curve(run.metrics, "train/loss")[1][:1]])
    if not final < first:
        return 0.0
    power = 1 if _LENGTH.search(metric) else 2
    needed = steps[np.argmax(abs(values) <= 10 * final)]
    slowness = needed * power / math.log(first / final)
    roundings = min(_LEAST_ROUNDINGS + slowness, _MOST_ROUNDINGS)
    size = first * (roundings * float(np.finfo(_precision(run)).eps) / 2) ** power
    if final <= size:
        return float(size)
    has_few_bits = (math.frexp(final)[0] * 2**_LAST_BITS).is_integer()
    return final if has_few_bits and final < _LARGEST_DIFFERENCE * first else 0.0
