"""The objective that a run minimizes: the weighted mean of its clients' losses.

It differs from the loss of all samples if clients of unequal sizes have equal weight,
or if the split leaves out or repeats samples. A task with a known optimum then measures
its gap, its distance and its gradient from this objective.
"""

from typing import Any

import numpy as np

from bagua_jax._internal.jaxprs import digests
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments.tasks import Data, Task, _curvature, _fingerprint


def sample_weights(feed: Feed, samples: int) -> np.ndarray:
    """Return the weight of each sample in a run's objective: [samples], with mean 1."""
    sizes = feed.sizes
    by_client = np.ones(len(sizes)) if feed.run._is_by_size else sizes.min() / sizes
    used = np.concatenate(feed.members)
    weights = np.bincount(used, by_client.repeat(sizes), minlength=samples)
    return weights / weights.mean()


def test_data(task: Task, feed: Feed, data: Data) -> Any:
    """Return the argument of a task's ``evaluate`` for the run that has this feed."""
    curvature = _curvature.of(task)
    if not (curvature and curvature.reweighted and _curvature.is_intact(task)):
        return data.test
    weights = sample_weights(feed, len(data.labels))
    if not np.ptp(weights):
        return data.test
    key = task.loss, _fingerprint.of(data), digests.of_array(weights)
    known: dict[tuple, Any] = caches.command().reweighted_tests  # for further rates
    if key not in known:
        known[key] = curvature.reweighted(data, weights)
    return known[key]
