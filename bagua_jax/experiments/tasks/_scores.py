"""Metrics that are no mean over samples, computed on the host in float64.

They need only a few numbers of each test sample, which the evaluation's one pass over
the test set returns. So they add no sort to the compiled program.
"""

import math
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.experiments.tasks._owners import Clients, for_json

_UNEQUAL = 4  # the largest class over the smallest, from which an accuracy flatters
_OF_CLIENTS = {"accuracy": {"min": 0, "p10": 10}, "loss": {"max": 100, "p90": 90}}


class Scores(NamedTuple):
    """What a model has made of N test samples; a part that no metric needs is missing.

    Attributes:
        labels: [N, ...] classes, which are negative for padding.
        predicted: [N, ...] the classes with the largest output.
        margins: [N, ...] for two classes, a number that grows with the odds of class 1.
        sums: by ``accuracy`` or ``loss``, the [N] sums over each sample's targets, and
            the [N] numbers of these targets.
    """

    labels: Any = None
    predicted: Any = None
    margins: Any = None
    sums: dict[str, tuple[Any, Any]] | None = None


def names(scores: Scores, clients: Clients | None) -> list[str]:
    """List the metrics of :func:`of_classes` and :class:`ByClient`, without values."""
    found = ["balanced_accuracy", "f1"] * (scores.predicted is not None)
    found += ["auc"] * (scores.margins is not None)
    for name in (scores.sums or ()) if clients else ():
        found += [f"{name}_client_{end}" for end in _OF_CLIENTS[name]]
    return found


def of_classes(scores: Scores) -> dict[str, float]:
    """Return ``balanced_accuracy``, the macro ``f1`` and ``auc``, as in scikit-learn.

    The balanced accuracy is a mean over the classes that occur in the labels, and F1
    over those that occur or are predicted. The AUC of a single class is NaN.

    >>> y, margins = np.array([0, 0, 0, 1]), np.array([-1.0, -1.0, 2.0, 2.0])
    >>> found = of_classes(Scores(y, 1 * (margins > 0), margins))
    >>> {name: round(value, 3) for name, value in found.items()}
    {'balanced_accuracy': 0.833, 'f1': 0.733, 'auc': 0.833}
    """
    if scores.labels is None:
        return {}
    labels = np.asarray(scores.labels, np.int64)
    is_counted = labels >= 0
    labels = labels[is_counted]
    found = {}
    if scores.predicted is not None:
        predicted = np.asarray(scores.predicted, np.int64)[is_counted]
        found |= _of_predictions(labels, predicted)
    if scores.margins is not None:
        found["auc"] = _auc(labels, np.asarray(scores.margins)[is_counted])
    return found


def _of_predictions(labels: np.ndarray, predicted: np.ndarray) -> dict[str, float]:
    if not labels.size:
        return {"balanced_accuracy": math.nan, "f1": math.nan}
    classes = 1 + max(labels.max(), predicted.max())
    actual = np.bincount(labels, minlength=classes)
    either = actual + np.bincount(predicted, minlength=classes)
    correct = np.bincount(labels[labels == predicted], minlength=classes)
    return {
        "balanced_accuracy": float(np.mean(correct[actual > 0] / actual[actual > 0])),
        "f1": float(np.mean(2 * correct[either > 0] / either[either > 0])),
    }


def _auc(labels: np.ndarray, margins: np.ndarray) -> float:
    """Return the share of pairs whose positive has the larger margin; a tie is half."""
    negatives = np.sort(margins[labels == 0])
    positives = np.sort(margins[labels == 1])
    if not (negatives.size and positives.size) or np.isnan(margins).any():
        return math.nan
    below = negatives.searchsorted(positives, "left").sum()
    not_above = negatives.searchsorted(positives, "right").sum()
    return float((below + not_above) / (2 * negatives.size * positives.size))


def are_unequal(labels: np.ndarray) -> bool:
    """Return whether one class is so much larger than another that accuracy flatters.

    >>> are_unequal(np.array([0, 0, 0, 0, 2])), are_unequal(np.array([0, 0, 2, -100]))
    (True, False)
    """
    _, sizes = np.unique(labels[labels >= 0], return_counts=True)
    return bool(sizes.size and sizes.max() >= _UNEQUAL * sizes.min())


class ByClient:
    """Groups the scores of a run's test samples by their clients."""

    def __init__(self, clients: Clients | None):
        self._clients = clients
        self._newest: dict[str, np.ndarray] = {}

    def extremes(self, scores: Scores) -> dict[str, float]:
        """Return the worst client's value, and the one that a tenth of them misses.

        A client without test samples does not count.
        """
        if self._clients is None or scores.sums is None:
            return {}
        names, owners = self._clients.names, self._clients.of_test
        found = {}
        for name, arrays in scores.sums.items():
            sums, counts = (np.bincount(owners, x, len(names)) for x in arrays)
            with np.errstate(invalid="ignore"):
                values = self._newest[name] = sums / counts
                tested = values[counts > 0]
                for end, percent in _OF_CLIENTS[name].items():
                    value = np.percentile(tested, percent) if tested.size else math.nan
                    found[f"{name}_client_{end}"] = float(value)
        return found

    def newest(self) -> dict[str, list[Any]]:
        """Return the ``clients``, and each one's value in the last call, for JSON."""
        if self._clients is None or not self._newest:
            return {}
        values = {
            name: [x if math.isfinite(x) else None for x in array.tolist()]
            for name, array in self._newest.items()
        }
        return {"clients": for_json(self._clients.names), **values}
