"""Count the samples, or the tokens, on which all workers have computed gradients."""

from typing import Any

import numpy as np

from bagua_jax.experiments._costs import origins
from bagua_jax.experiments._costs.finished_run import SAMPLE_STEPS, SAMPLE_UNIT
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step.stepping import Source


def of_steps(source: Source, gradients: np.ndarray) -> np.ndarray:
    """Return the samples of each step, [steps].

    Args:
        source: the run's batches and cohorts.
        gradients: [steps, 2] a worker's gradients on its batch, and on all of its
            samples.
    """
    run = source.run
    data = source.feed
    owned = data.of_clients()
    ends = run._timeline.ends if run._timeline else None

    def in_step(step: int) -> tuple[float, float]:
        who = source.cohort(step)[0] if run.is_sampled else np.arange(run.workers)
        if ends is not None:  # the others are in the middle of a batch
            who = who[ends[step]]
        whole = owned[who].sum()
        if data.draw is None:
            batch = whole
        elif isinstance(data.tokens, np.ndarray):
            batch = data.tokens[data.indices(step, who)].sum() if len(who) else 0
        else:
            batch = len(who) * data.batch_size * (data.tokens or 1)
        return batch, whole

    reads_all = gradients[:, 1].any() or data.draw is None
    has_other_clients = run.is_sampled and reads_all and np.ptp(owned)
    has_other_lengths = data.draw and isinstance(data.tokens, np.ndarray)
    differ = has_other_clients or has_other_lengths or ends is not None
    sizes = np.array([*map(in_step, range(len(gradients) if differ else 1))], float)
    return (gradients * sizes.reshape(-1, 2)).sum(1)


def stored(data: Feed, by_step: np.ndarray | None) -> dict[str, Any]:
    """Return the keys of a summary; ``by_step`` is ``None`` if they are unknown."""
    facts: dict[str, Any] = {"samples": None}
    if data.tokens is not None:
        facts[SAMPLE_UNIT] = "tokens"
    if by_step is not None:
        facts["samples"] = round(float(by_step.sum()), 6)
        if len(np.unique(by_step)) > 1:
            facts[SAMPLE_STEPS] = origins.packed(by_step)
    return facts
