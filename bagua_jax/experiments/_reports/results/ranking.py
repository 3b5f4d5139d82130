"""Find the best of several settings, and how far the others are from it."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

import numpy as np

from bagua_jax.experiments._reports.quality import digits, percent
from bagua_jax.experiments._reports.settings.seeds import over_seeds
from bagua_jax.experiments.runs.finished import Finished

DIFFERENCE = "difference from the best"
"""Header of the column with :meth:`Difference.text`."""
INTERVAL = "In brackets: the 95% interval, seed by seed."
"""Footnote that explains that column."""

_ROUNDING = 1e-6  # relative size of differences that float32 cannot resolve


class Difference(NamedTuple):
    """The mean difference of two settings.

    Attributes:
        mean: first minus second.
        margin: half the width of its 95% interval; NaN if a setting has a single run.
        is_same: whether they differ only by rounding.
    """

    mean: float
    margin: float
    is_same: bool

    def text(self, metric: str, scale: int | None = None) -> str:
        """Format it with its interval; accuracies are in percentage points.

        ``scale`` is the factor that gives those, if the metric is not a share.

        >>> Difference(-0.06, 0.081, False).text("eval/accuracy")
        '-6.0 [-14.1, +2.1]'
        """
        if self.is_same:
            return "same"
        scale = scale or percent.factor(metric) or 1
        mean, margin = scale * self.mean, scale * self.margin
        if not margin > 1e-3 * abs(mean):
            return f"{mean:+.3g}"
        numbers = mean, mean - margin, mean + margin
        return "{} [{}, {}]".format(*(digits.up_to(x, margin, "+") for x in numbers))

    @property
    def is_tie(self) -> bool:
        """Whether the interval includes 0; single runs tie only if they are the same.

        >>> difference({0: 70, 1: 80, 2: 90}, {0: 71, 1: 81.1, 2: 91}).is_tie
        False
        >>> difference({0: 70, 1: 80, 2: 90}, {0: 73, 1: 78, 2: 92}).is_tie
        True
        """
        return self.is_same or abs(self.mean) <= self.margin


SAME = Difference(0.0, 0.0, True)
"""The difference of results that differ only by rounding."""


def by_seed(runs: Sequence[Finished], metric: str) -> dict[int, float]:
    """Return the final metric of a setting by seed; empty if a run has none."""
    if any(x.summary.get("diverged") or x.summary.get(metric) is None for x in runs):
        return {}
    return {run.settings["seed"]: run.summary[metric] for run in runs}


def are_same(first: float, second: float) -> bool:
    """Return whether two results of float32 arithmetic differ only by rounding."""
    return math.isclose(first, second, rel_tol=_ROUNDING)


def difference(first: Mapping[int, float], second: Mapping[int, float]) -> Difference:
    """Compare the final metrics of two settings, by seed.

    A seed also determines the test set, which shifts all settings alike. The interval
    is therefore that of a paired t-test on the common seeds. With fewer than two common
    seeds it is unpaired.
    """
    pairs = [(first[seed], second[seed]) for seed in first if seed in second]
    if (count := len(pairs)) > 1:
        gap, error = over_seeds([a - b for a, b in pairs])
    else:
        means, errors = zip(
            *(over_seeds([*own.values()]) for own in (first, second)), strict=True
        )
        gap, error, pairs = means[0] - means[1], math.hypot(*errors), [means]
        count = min(len(first), len(second))
    if all(are_same(a, b) for a, b in pairs) and (len(pairs) > 1 or count < 2):
        return SAME
    if count < 2:
        return Difference(gap, math.nan, False)
    from scipy.special import stdtrit  # slow to import, and most runs have one seed

    return Difference(gap, float(stdtrit(count - 1, 0.975)) * error, False)


def of_seeds(values: np.ndarray) -> dict[int, float]:
    """Return a point's ``by_seed`` in the form that :func:`difference` takes."""
    return {k: x for k, x in enumerate(values.tolist()) if not math.isnan(x)}


def are_ranked(merits: np.ndarray) -> np.ndarray:
    """Return which rows of [settings, seeds] compete: means, or else single runs."""
    counts = (~np.isnan(merits)).sum(1)
    return counts > (counts.max(initial=0) > 1)


def order(merits: np.ndarray) -> list[int]:
    """Sort the rows that compete, the best first, by at least two shared seeds or all.

    Args:
        merits: [settings, seeds]. Higher is better, and a missing value is NaN.
    """
    return _by_means(merits, np.flatnonzero(are_ranked(merits)).tolist(), shared=2)


def tuned(merits: np.ndarray) -> list[int]:
    """Return the best row of one algorithm's settings; empty if none has values.

    People often give further seeds to one setting only. A single run therefore
    replaces the best mean if it is better with the same seed.
    """
    singles = np.flatnonzero((~np.isnan(merits)).sum(1) == 1).tolist()
    return _by_means(merits, [*order(merits)[:1], *singles], shared=1)[:1]


def _by_means(merits: np.ndarray, rows: list[int], shared: int) -> list[int]:
    is_known = ~np.isnan(merits)
    if (is_common := is_known[rows].all(0)).sum() >= shared:
        is_known &= is_common
    return sorted(rows, key=lambda row: -fmean(merits[row, is_known[row]]))
