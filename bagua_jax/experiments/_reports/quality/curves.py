"""Curves of runs: smoothing, thinning, and their names."""

import itertools
import math
from collections.abc import Sequence

import numpy as np

from bagua_jax.experiments._costs.finished_run import cumulative as cumulative
from bagua_jax.experiments._costs.finished_run import seconds as seconds
from bagua_jax.experiments._reports.quality import direction
from bagua_jax.experiments._store import series
from bagua_jax.experiments._store.folders import OWN_MODELS
from bagua_jax.experiments.runs.finished import Finished

IN_PAPERS = {
    "auc": "AUC",
    "f1": "F1",
    "accuracy client min": "worst client's accuracy",
    "accuracy client p10": "10th percentile of the clients' accuracy",
    "loss client max": "worst client's loss",
    "loss client p90": "90th percentile of the clients' loss",
}
"""The usual names of some metrics."""
_SPELLED_OUT = IN_PAPERS | {
    "accuracy": "test accuracy",
    "loss": "test loss",
    "consensus distance sq": "consensus distance²",
}


def trailing_median(
    values: np.ndarray, share: float = 0.05, *, at: np.ndarray | None = None
) -> np.ndarray:
    """Smooth a curve with a median over past values.

    Each value becomes the median of the last ``share`` of all values so far. The window
    grows with the number of steps, so the fast decrease at the beginning is kept.

    Args:
        values: [k], one per step, from the first step on.
        share: size of the window relative to the number of steps so far, in (0, 1].
        at: the indices of the medians to return; by default all. Each costs a sort.

    Example:
        >>> trailing_median(np.array([8.0, 4.0, 9.0, 2.0]), share=0.75).tolist()
        [8.0, 6.0, 6.5, 4.0]
    """
    ends = 1 + (np.arange(len(values)) if at is None else at)
    medians = []
    for end in ends.tolist():  # np.median takes 30 µs for even the shortest window
        size = max(1, round(share * end))
        window = np.sort(values[end - size : end])
        middle = (window.item(size // 2) + window.item((size - 1) // 2)) / 2
        medians.append(math.nan if math.isnan(window[-1]) else middle)
    return np.array(medians)


def thinned(count: int, most: int = 400) -> np.ndarray:
    """Choose which of many points to plot: more at the beginning, evenly spaced later.

    Args:
        count: number of points.
        most: approximate number of points to keep.

    Returns:
        Their indices in ascending order, with the first and the last point.

    Example:
        >>> thinned(5).tolist(), len(thinned(100_000)) <= 400
        ([0, 1, 2, 3, 4], True)
    """
    if count <= most:
        return np.arange(count)
    even = np.linspace(0, count - 1, most // 2)
    early = np.geomspace(1, count, most // 2) - 1
    return np.unique(np.round(np.concatenate([even, early])).astype(int))


def visible(values: np.ndarray, columns: int = 1000) -> np.ndarray:
    """Choose the points that give a long curve its outline, with every spike.

    They are the lowest and the highest point between each two that :func:`thinned`
    keeps, so they suit linear and logarithmic axes.

    Args:
        values: [k], or [curves, k] for curves that share their points. NaN is a gap.
        columns: about the number of such stretches. Twice as many points are all kept.

    Returns:
        Their indices in ascending order, with the first and the last point.

    Example:
        >>> kept = visible(1.0 * (np.arange(100_000) == 77_777))
        >>> len(kept) <= 2000, 77_777 in kept
        (True, True)
    """
    count = values.shape[-1]
    if count <= 2 * columns:
        return np.arange(count)
    starts = thinned(count, columns)
    lengths = np.diff(starts, append=count)
    kept = [np.array([0, count - 1])]
    for curve, extreme in itertools.product(np.atleast_2d(values), (np.fmin, np.fmax)):
        is_extreme = curve == extreme.reduceat(curve, starts).repeat(lengths)
        places = np.where(is_extreme, np.arange(count), count - 1)
        kept.append(np.minimum.reduceat(places, starts))
    return np.unique(np.concatenate(kept))


def words(metric: str, runs: Sequence[Finished] = ()) -> str:
    """Return the name of a metric as shown in tables and figures.

    For ``runs`` of a problem from ``from_loss``, the loss is not that of a test set.

    >>> words("eval/accuracy"), words("distance_to_optimum")
    ('test accuracy', 'distance to optimum')
    """
    name = metric.removeprefix("eval/").replace("_", " ")
    if name.endswith(" worker mean"):
        return f"{words(name.removesuffix(' worker mean'), runs)}, mean of own models"
    if name == "loss" and any("from_loss" in run.summary for run in runs):
        return name
    return _SPELLED_OUT.get(name, name)


def ended_above(run: Finished) -> str:
    """Describe a run whose loss is higher at the end than at the beginning.

    The mean of the last ten training losses is compared with the first loss. Batches
    are noisy, so if the run has an evaluation loss or distance, that metric must have
    grown as well.

    Args:
        run: a finished run.

    Returns:
        A clause with both losses and a suggested fix; empty if the loss fell, or if the
        run is marked as diverged.

    Example:
        >>> lines = [{"step": k, "train/loss": x} for k, x in enumerate([2, 9, 7])]
        >>> ended_above(Finished(None, {}, {"diverged": False}, lines, [], None))
        'ended above its first loss (8, first 2): lower the learning rate'
    """
    _, losses = series.curve(run.metrics, "train/loss")
    if run.summary.get("diverged") or len(losses) < 2:
        return ""
    first, last = losses[0], float(np.mean(losses[1:][-10:]))
    evals = series.evaluations(run.metrics)
    errors = [k for r in evals[:1] for k in r if "eval/" in k and direction.sign(k) < 0]
    tested = [r[errors[0]] for r in evals if errors and errors[0] in r]
    if last <= first or (len(tested) > 1 and tested[-1] <= tested[0]):
        return ""
    is_exact = run.settings.get("algorithm.compressor") in (None, "identity()")
    advice = "lower the learning rate" + ("" if is_exact else ", or compress less")
    return f"ended above its first loss ({last:.3g}, first {first:.3g}): {advice}"


def have_own_models(runs: Sequence[Finished]) -> bool:
    """Return whether workers train different models, as in gossip or local steps."""
    return any(
        run.summary.get("consensus/distance_sq")
        or run.settings.get("local_epochs")
        or run.settings.get("algorithm.local_steps") not in (None, 1)
        for run in runs
    )


def scored_model(runs: Sequence[Finished]) -> str:
    """Name the model that the metrics of some runs are of."""
    are_own = {OWN_MODELS in run.summary for run in runs}
    if are_own == {True}:
        return "the clients' own models"
    if True in are_own:
        return "the shared model, or the clients' own"
    return "the averaged or outer model"
