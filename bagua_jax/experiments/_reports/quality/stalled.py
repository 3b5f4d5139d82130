"""Name the runs that have ended no better than they began."""

from collections.abc import Mapping, Sequence

import numpy as np

from bagua_jax.experiments._reports.quality import direction, percent
from bagua_jax.experiments._reports.quality.curves import ended_above, words
from bagua_jax.experiments._store import series
from bagua_jax.experiments._store.folders import OWN_MODELS
from bagua_jax.experiments.runs.finished import Finished

_KEPT_SHARE = 0.1  # of the best progress; a run that keeps less has collapsed
_BY_CHANCE = 0.05  # share of the distance to 100 % that an untrained model may gain
_ZERO = 1e-9  # a first gap below this share of the largest one is a rounding error
_MOST_NAMED = 3


def describe(run: Finished, metric: str = "") -> str:
    """Say that a run's loss has risen, or that it has not learned; else nothing.

    Args:
        run: a finished run. One that has diverged is marked as that, and not here.
        metric: the metric that counts. By default it is the first one whose name tells
            its direction, or else the training loss.

    Returns:
        A clause with the first and the last value, and what to try.

    Example:
        >>> lines = [{"step": k, "eval/loss": x} for k, x in enumerate([2, 1, 2])]
        >>> describe(Finished(None, {}, {}, lines, [], None)).partition(":")[0]
        'ended no better than it began (test loss 2, first 2)'
    """
    return ended_above(run) or without_progress(run, metric)


def of_settings(groups: Mapping[str, Sequence[Finished]], metric: str) -> list[str]:
    """Return a sentence on the settings of a sweep that have such a run, if any."""
    counts = {
        name: sum(bool(describe(run, metric)) for run in runs)
        for name, runs in groups.items()
    }
    names = [
        name + f" ({count} of {len(groups[name])} seeds)" * (count < len(groups[name]))
        for name, count in counts.items()
        if count
    ]
    if len(names) > _MOST_NAMED + 1:
        names[_MOST_NAMED:] = [f"and {len(names) - _MOST_NAMED} more settings"]
    sentence = f"These ended no better than they began, or hardly: {'; '.join(names)}."
    return [sentence] if names else []


def without_progress(run: Finished, metric: str) -> str:
    """Return the part of :func:`describe` that does not need a risen loss."""
    if run.run and run.run.resume_from:  # its training began in another run
        return ""
    tested = (x for x in series.names(run.metrics) if x.startswith("eval/"))
    metric = next(filter(direction.sign, [metric, *tested]), "train/loss")
    _, values = series.curve(run.metrics, metric)
    if len(values) < 2 or run.summary.get("diverged"):
        return ""
    if direction.sign(metric) < 0 and abs(values[0]) <= _ZERO * abs(values).max():
        return ""  # it began at the optimum
    if metric == "train/loss":  # batches are noisy
        values = np.array([values[0], values[1:][-10:].mean()])
    gains = direction.sign(metric) * (values - values[0])
    factor = percent.factor(metric, [run])
    has_collapsed = gains[-1] <= _KEPT_SHARE * gains.max()
    is_by_chance = (
        factor is not None
        and factor * gains[-1] < _BY_CHANCE * (100 - factor * values[0])
        and _has_risen(run, "eval/loss")
    )
    if not (has_collapsed or is_by_chance):
        return ""
    name = "training loss" if metric == "train/loss" else words(metric, [run])
    first, last = (percent.text(x, factor) for x in (values[0], values[-1]))
    advice = "try another learning rate"
    if has_collapsed and gains.max() > abs(values[0]) / 2:
        advice = "it was better in between, so lower the learning rate or the momentum"
    if run.settings.get("algorithm.compressor") not in (None, "identity()"):
        advice += ", or compress less"
    own_models = run.summary.get(OWN_MODELS)
    if own_models and not own_models["by_client"] and _has_learned(run):
        advice = "the clients' own models fit their own data, and are scored on all"
    degree = "hardly" if gains[-1] > 0 else "no"
    return (
        f"ended {degree} better than it began ({name} {last}, first {first}): {advice}"
    )


def _has_learned(run: Finished) -> bool:
    _, losses = series.curve(run.metrics, "train/loss")
    return len(losses) > 1 and losses[1:][-10:].mean() < losses[0]


def _has_risen(run: Finished, metric: str) -> bool:
    _, values = series.curve(run.metrics, metric)
    return len(values) > 1 and values[-1] >= values[0]
