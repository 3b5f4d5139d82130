"""Show an accuracy in percent, whether a task returns it as a share or in percent."""

import math
from collections.abc import Iterable

from bagua_jax.experiments._reports.quality import digits
from bagua_jax.experiments._store import series, undefined
from bagua_jax.experiments.runs.finished import Finished

_ROUNDING = 1.01  # of a share that was summed in a narrow type


def factor(metric: str, runs: Iterable[Finished] = ()) -> int | None:
    """Return the factor that turns a metric into percent; ``None`` if there is none.

    Args:
        metric: a name such as ``eval/accuracy``.
        runs: runs of one task. All their records decide, so a table has one unit.
    """
    if "accuracy" not in metric:
        return None
    largest = 0
    for run in runs:
        _, values = series.curve(run.metrics, metric)
        largest = max(largest, run.summary.get(metric) or 0, values.max(initial=0))
    return next((x for x in (100, 1) if x * largest <= 100 * _ROUNDING), None)


def text(value: float | None, factor: int | None, sign: str = "%") -> str:
    """Format one value of a metric.

    >>> text(0.939, 100), text(93.9, 1), text(0.939, None)
    ('93.9%', '93.9%', '0.939')
    """
    if value is None:
        return undefined.WORD
    return f"{factor * value:.1f}{sign}" if factor else f"{value:.3g}"


def mean_text(
    factor: int | None,
    mean: float,
    error: float = math.nan,
    decimals: int | None = None,
) -> str:
    """Format a mean with its standard error; without one, to some ``decimals``.

    >>> mean_text(100, 0.97123, 0.0021), mean_text(None, 0.5)
    ('97.12 ± 0.21%', '0.5')
    """
    sign = "%" if factor else ""
    mean, error = (factor or 1) * mean, (factor or 1) * error
    if decimals is None or digits.is_known(mean, error):
        return digits.written(mean, error) + sign
    return f"{mean:,.{decimals}f}{sign}"
