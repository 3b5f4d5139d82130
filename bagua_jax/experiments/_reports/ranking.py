"""Find the best of several settings, and how far the others are from it."""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from bagua_jax.experiments._reports import direction, percent, seeds
from bagua_jax.experiments._reports.seeds import over_seeds, short_name, used_settings
from bagua_jax.experiments.runs.finished import Finished

TIE = "=: ties with it, compared seed by seed (paired t-test, 95%)."  # a released name
DIFFERENCE = "difference from the best"
"""Header of the column with :meth:`Difference.text`."""
INTERVAL = (
    "Differences are taken seed by seed, with their 95% interval (paired t-test, not "
    "corrected for many comparisons). If an interval includes 0, more seeds are needed "
    "to tell."
)
"""Footnote that explains that column."""

_ROUNDING = 1e-6  # relative size of differences that float32 cannot resolve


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
        """Return the marker of a setting in tables: * for the best."""
        return " *" * (name == self.best)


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
        digits = 1 - math.floor(math.log10(margin))
        form = f"+.{max(0, digits)}f" if digits <= 5 else "+.1e"
        return f"{mean:{form}} [{mean - margin:{form}}, {mean + margin:{form}}]"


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
    is_same = all(are_same(a, b) for a, b in pairs) and (len(pairs) > 1 or count < 2)
    if count < 2:
        return Difference(gap, math.nan, is_same)
    from scipy.special import stdtrit  # slow to import, and most runs have one seed

    return Difference(gap, float(stdtrit(count - 1, 0.975)) * error, is_same)


def is_tie(first: Mapping[int, float], second: Mapping[int, float]) -> bool:
    """Return whether the interval of a :func:`difference` includes 0.

    Single runs tie only if they are equal.

    >>> is_tie({0: 70, 1: 80, 2: 90}, {0: 71, 1: 81.1, 2: 91})
    False
    >>> is_tie({0: 70, 1: 80, 2: 90}, {0: 73, 1: 78, 2: 92})
    True
    """
    found = difference(first, second)
    return found.is_same or abs(found.mean) <= found.margin


def from_best(
    finals: Mapping[str, Mapping[int, float]], top: Ranking
) -> dict[str, Difference]:
    """Return the difference of each ranked setting from the best, which is left out."""
    return {
        name: difference(own, finals[top.best])
        for name, own in finals.items()
        if own and top.best and name != top.best and name not in top.unranked
    }


def rank(finals: Mapping[str, Mapping[int, float]], metric: str) -> Ranking:
    """Rank settings by their mean; use only shared seeds if at least two exist.

    Args:
        finals: the result of :func:`by_seed` for each setting of one task.
        metric: its name; :func:`.direction.sign` says which values are better.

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
    best, *others = sorted(
        means, key=means.__getitem__, reverse=direction.sign(metric) > 0
    )
    ties = [name for name in others if is_tie(ranked[best], ranked[name])]
    return Ranking(best, ties, [name for name in valid if name not in ranked])


def contests(groups: Mapping[str, Sequence[Finished]]) -> dict[str, list[str]]:
    """Return the settings that are ranked against each other, by their condition.

    If no two settings share a condition, the conditions are what is compared.
    """
    found = seeds.by_value(seeds.conditions(groups))
    return found if len(found) < len(groups) else {"": [*groups]}


def standings(
    groups: Mapping[str, Sequence[Finished]], metric: str
) -> tuple[dict[str, Ranking], dict[str, Difference]]:
    """Rank each of the :func:`contests` that has several settings and seeds.

    Returns:
        Rankings by condition, and each setting's difference from its condition's best.
    """
    tops, behind = {}, {}
    for condition, names in contests(groups).items():
        finals = {name: by_seed(groups[name], metric) for name in names}
        if len(names) > 1 and any(len(own) > 1 for own in finals.values()):
            tops[condition] = rank(finals, metric)
            behind |= from_best(finals, tops[condition])
    return tops, behind


def best_of_each(groups: Mapping[str, Sequence[Finished]], metric: str) -> set[str]:
    """Name the best setting of each label in each condition, unless all diverged."""
    return {
        rank({name: by_seed(groups[name], metric) for name in names}, metric).best
        for names in seeds.by_value(seeds.contenders(groups)).values()
    } - {""}


def edges(
    groups: Mapping[str, Sequence[Finished]], metric: str, chosen: Collection[str] = ()
) -> list[str]:
    """Say for each label if its best learning rate is the largest or smallest tried.

    The best settings are ``chosen``, or else those of :func:`best_of_each`. Those
    are left out if all settings of the label tie, as at an accuracy of 100%.
    """
    lines, who = [], seeds.contenders(groups)
    for name in sorted(chosen or best_of_each(groups, metric), key=list(groups).index):
        best = groups[name][0]
        tried = [groups[other] for other in groups if who[other] == who[name]]
        if not chosen and _all_same([by_seed(runs, metric) for runs in tried]):
            continue
        for key, rate in _rates(best).items():
            rates = {_rates(runs[0]).get(key, rate) for runs in tried}
            if len(rates) > 1 and rate in (min(rates), max(rates)):
                end = "larg" if rate == max(rates) else "small"
                written = best.settings[key]
                is_formula = seeds.computed(best, written) != written
                shown = written if is_formula else f"{rate:g}"
                lines.append(
                    f"{who[name]}: its best {short_name(key)}, {shown}, is the "
                    f"{end}est tried; a {end}er one may be better."
                )
    return [*dict.fromkeys(lines)]  # an algorithm's rate may be its optimizer's


def _all_same(finals: Sequence[Mapping[int, float]]) -> bool:
    """Return whether no setting diverged, and all differ only by rounding."""
    return all(finals) and all(difference(finals[0], x).is_same for x in finals[1:])


def _rates(run: Finished) -> dict[str, float]:
    """Return a run's learning rates by setting; of a schedule, its first number."""
    found = {}
    for key, value in used_settings(run).items():
        value = seeds.computed(run, value)
        number = re.search(r"(?<![\w.])\d*\.?\d+(e[-+]?\d+)?", str(value))
        if key.endswith("learning_rate") and number:
            found[key] = float(number[0])
    return found
