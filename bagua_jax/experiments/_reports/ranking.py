"""Find the best of several settings, and those that tie with it, seed by seed."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from bagua_jax.experiments._reports.seeds import over_seeds
from bagua_jax.experiments.runs.finished import Finished

TIE = "=: ties with it, compared seed by seed (paired t-test, 95%)."
"""Footnote that explains the marker of ties in a table."""


class Ranking(NamedTuple):
    """The best setting of a comparison, and its ties.

    Attributes:
        best: name of the best setting; empty if all diverged.
        ties: settings that do not differ significantly from it.
        unranked: settings with a single run, if others have several seeds.
    """

    best: str
    ties: list[str]
    unranked: list[str]

    def mark(self, name: str) -> str:
        """Return the marker of a setting in tables: * for the best, = for a tie."""
        return " *" if name == self.best else " =" * (name in self.ties)


def by_seed(runs: Sequence[Finished], metric: str) -> dict[int, float]:
    """Return the final metric of a setting by seed; empty if a run diverged."""
    if any(run.summary.get("diverged") or metric not in run.summary for run in runs):
        return {}
    return {run.settings["seed"]: run.summary[metric] for run in runs}


def is_tie(first: Mapping[int, float], second: Mapping[int, float]) -> bool:
    """Test whether the difference of two settings may be due to their seeds.

    A seed also determines the test set, which shifts all settings alike. The test is
    therefore a paired, two-sided t-test at 95% on the common seeds. With fewer than two
    common seeds it is unpaired. Single runs tie only if they are equal.

    >>> is_tie({0: 70, 1: 80, 2: 90}, {0: 71, 1: 81.1, 2: 91})
    False
    >>> is_tie({0: 70, 1: 80, 2: 90}, {0: 73, 1: 78, 2: 92})
    True
    """
    gaps = [first[seed] - second[seed] for seed in first if seed in second]
    if (count := len(gaps)) > 1:
        gap, error = over_seeds(gaps)
    else:
        means, errors = zip(
            *(over_seeds([*own.values()]) for own in (first, second)), strict=True
        )
        gap, error = means[0] - means[1], math.hypot(*errors)
        count = min(len(first), len(second))
    if gap == 0 or count < 2:
        return gap == 0
    from scipy.special import stdtrit  # slow to import, and most runs have one seed

    return abs(gap) <= float(stdtrit(count - 1, 0.975)) * error


def rank(finals: Mapping[str, Mapping[int, float]], metric: str) -> Ranking:
    """Rank settings by their mean; use only shared seeds if at least two exist.

    Args:
        finals: the result of :func:`by_seed` for each setting of one task.
        metric: accuracies are better if higher, all other metrics if lower.

    Example:
        >>> rank({"a": {0: 2, 1: 4}, "b": {0: 3, 1: 3.5}, "lucky": {0: 1}}, "loss")
        Ranking(best='a', ties=['b'], unranked=['lucky'])
    """
    valid = {name: own for name, own in finals.items() if own}
    ranked = {name: own for name, own in valid.items() if len(own) > 1} or valid
    if not ranked:
        return Ranking("", [], [])
    common = set.intersection(*map(set, ranked.values()))
    means = {
        name: fmean(own[seed] for seed in (common if len(common) > 1 else own))
        for name, own in ranked.items()
    }
    best, *others = sorted(means, key=means.__getitem__, reverse="accuracy" in metric)
    ties = [name for name in others if is_tie(ranked[best], ranked[name])]
    return Ranking(best, ties, [name for name in valid if name not in ranked])


def best_of_each(groups: Mapping[str, Sequence[Finished]], metric: str) -> set[str]:
    """Name the best setting of each label, except for labels that always diverged."""
    finals: dict[str, dict[str, dict[int, float]]] = {}
    for name, runs in groups.items():
        finals.setdefault(runs[0].label, {})[name] = by_seed(runs, metric)
    return {rank(own, metric).best for own in finals.values()} - {""}
