"""A finished run as the accounts see it, and the form in which they give a cost."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np

from bagua_jax.experiments._config import Run

FROM_FILE = "file"
"""Value of the setting ``where`` for learning curves of other programs."""

STEP_UNIT = "step_unit"
"""Such a curve has this key if it counts epochs, samples or entries, and not steps."""

SAMPLE_UNIT = "sample_unit"
"""A summary has this key if its ``samples`` are tokens."""
SAMPLE_STEPS = "samples_by_step"
"""It has this one if its steps differ in their samples."""

PHASES = "", "warmup_"
"""The prefixes of the stored means: after the warm-up, and within it."""


class Stored(Protocol):
    """What ``Finished`` has read from a run's folder."""

    @property
    def settings(self) -> dict[str, Any]: ...  # noqa: D102
    @property
    def summary(self) -> dict[str, Any]: ...  # noqa: D102
    @property
    def metrics(self) -> list[dict[str, Any]]: ...  # noqa: D102
    @property
    def timing(self) -> list[dict[str, Any]]: ...  # noqa: D102
    @property
    def run(self) -> Run: ...  # noqa: D102


@dataclasses.dataclass(frozen=True, eq=False)
class Total:
    """A cost that adds up over the steps of a run.

    Attributes:
        steady: its mean in a step after the warm-up.
        warmup: its mean in a step of the warm-up.
        warmup_steps: the length of the warm-up.
        exact: [steps + 1] the totals after 0, 1, 2, ... steps, if steps differ.

    Example:
        >>> Total(steady=1.0, warmup=4.0, warmup_steps=2)(np.array([1, 2, 4])).tolist()
        [4.0, 8.0, 10.0]
    """

    steady: float
    warmup: float = 0.0
    warmup_steps: int = 0
    exact: np.ndarray | None = None

    def __call__(self, steps: np.ndarray) -> np.ndarray:
        """Return the totals after some numbers of steps, [k]."""
        if self.exact is None:
            return cumulative(steps, self._means)
        return np.interp(steps, np.arange(len(self.exact)), self.exact)

    def times(self, factor: float) -> "Total":
        """Return the cost in another unit."""
        exact = None if self.exact is None else factor * self.exact
        means = factor * self.steady, factor * self.warmup
        return Total(*means, self.warmup_steps, exact)

    def as_dict(self) -> dict[str, Any]:
        """Return the short form for :func:`cumulative`, which pages store."""
        if self.exact is None:
            return self._means
        steps = np.arange(len(self.exact))
        rounding = 1e-10 * self.exact[-1]
        by_means = cumulative(steps, self._means)
        if np.allclose(by_means, self.exact, rtol=0, atol=rounding):
            return self._means
        corners = steps[np.r_[True, abs(np.diff(self.exact, 2)) > rounding, True]]
        totals = self.exact[corners]
        return self._means | {"corners": [corners.tolist(), totals.tolist()]}

    @property
    def _means(self) -> dict[str, Any]:
        means = {"steady": self.steady, "warmup": self.warmup}
        return means | {"warmup_steps": self.warmup_steps}


def cumulative(steps: np.ndarray, facts: Mapping[str, Any]) -> np.ndarray:
    """Return the total cost after each given number of steps.

    Args:
        steps: [k] numbers of steps.
        facts: cost per step during (``warmup``) and after (``steady``) the warm-up, and
            its length, ``warmup_steps``. If these miss the true totals, ``corners`` has
            steps and their totals, between which the cost grows evenly.

    Example:
        >>> facts = {"warmup": 4.0, "steady": 1.0, "warmup_steps": 2}
        >>> cumulative(np.array([1, 2, 4]), facts).tolist()
        [4.0, 8.0, 10.0]
    """
    if "corners" in facts:
        return np.interp(steps, *facts["corners"])
    warm = np.minimum(steps, facts["warmup_steps"])
    return warm * facts["warmup"] + (steps - warm) * facts["steady"]


def seconds(timing: Sequence[Mapping[str, Any]], steps: np.ndarray) -> np.ndarray:
    """Interpolate the elapsed time at the given steps from timed intervals.

    Args:
        timing: ``{"step": last step, "seconds": duration}`` of each interval, in order.
        steps: [k] numbers of steps.

    Example:
        >>> timing = [{"step": 2, "seconds": 1.0}, {"step": 4, "seconds": 3.0}]
        >>> seconds(timing, np.array([0, 1, 4])).tolist()
        [0.0, 0.5, 4.0]
    """
    ends = np.array([0, *(stretch["step"] for stretch in timing)])
    took = np.cumsum([0.0, *(stretch["seconds"] for stretch in timing)])
    return np.interp(steps, ends, took)
