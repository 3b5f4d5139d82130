"""Estimate what a method costs in loss, from published runs or from the user's own.

A cost is the percent of loss above that of data-parallel training on equal tokens.
experiments/findings/published_losses.md describes the rows and tests the estimates.
"""

import csv
import functools
import math
from collections.abc import Sequence
from importlib import resources
from typing import NamedTuple

import numpy as np

TOKENS_PER_PERCENT = 4 ** (1 / (100 * (2.67 / 2.52 - 1)))
"""Factor on the tokens that makes up for 1 % of loss.

The baseline of Streaming DiLoCo, with a billion parameters, ends at 2.67, and with four
times the tokens at 2.52.
"""

LOCAL_STEPS = ("diloco", "streaming_diloco")
FOUR_BITS = "quantized gradients"

_MAX_TOKENS = 40  # per parameter; most runs have about 20, and a few have 100 to 2,500
_OFFSET = 2.0  # percent; log(cost + _OFFSET) is nearly linear in the rows' logarithms
# The distance of two runs for each doubling of parameters, workers and local steps, and
# for the other method.
_SCALES = np.array([0.5, 1.5, 1.0, 1.0])
_STEPS = 2  # index of the local steps in these coordinates
_MARGIN = 0.5  # percent; the usual error when one paper is predicted from the others
_WIDER = 0.15  # of log(cost + _OFFSET), for each unit of distance outside of the rows


class Published(NamedTuple):
    """A published run."""

    paper: str
    address: str
    method: str
    parameters: float
    workers: float  # 0 if the paper does not say
    local_steps: float
    cost: float
    is_from_plot: bool = False

    @property
    def place(self) -> np.ndarray:
        """Its coordinates, in doublings."""
        sizes = self.parameters, max(self.workers, 1), self.local_steps
        return np.array([*np.log2(sizes), self.method == LOCAL_STEPS[1]])

    def __str__(self) -> str:
        """Name the paper and the run."""
        run = f"{size(self.parameters)} parameters"
        if self.method in LOCAL_STEPS:
            run = f"{self.method}, {run}, {self.workers:g} workers"
            run += f", {self.local_steps:g} local steps"
        plot = ", read from a plot" * self.is_from_plot
        return f"{self.cost:+.1f}% in {self.paper} ({self.address}; {run}{plot})"


class Cost(NamedTuple):
    """The estimated cost of a method.

    Attributes:
        likely: the estimate.
        low: the lower end of its range.
        high: the upper end.
        basis: ``"papers"``, ``"extrapolated"``, ``"our study"`` or ``"your runs"``;
            empty for an exact method.
        evidence: a sentence that names the runs.
    """

    likely: float
    low: float
    high: float
    basis: str = ""
    evidence: str = ""

    @property
    def charged(self) -> float:
        """The cost that advice assumes: the upper end, if the rows are left."""
        return max(self.high if self.basis == "extrapolated" else self.likely, 0.0)


EXACT = Cost(0.0, 0.0, 0.0)


def of_our_study(low: float, high: float, note: str = "") -> Cost:
    """Return a cost from experiments/findings/side_by_side.md."""
    study = "only our study, with 30,720 parameters and 8 workers"
    return Cost((low + high) / 2, low, high, "our study", study + note)


@functools.cache
def published() -> tuple[Published, ...]:
    """Return the shipped rows that compare one of our methods with data parallelism.

    Rows of local steps must be of like settings: see :func:`_is_usual`.
    """
    file = resources.files("bagua_jax.experiments._advice") / "published_losses.csv"
    rows = [*csv.DictReader(file.read_text("utf-8").splitlines())]
    return tuple(
        Published(
            row["source"].partition(" with ")[0],
            row["address"],
            row["method"],
            float(row["parameters"]),
            float(row["workers"] or 0),
            float(row["local_steps"]),
            float(row["percent_above_baseline"]),
            "plot" in row["read_from"],
        )
        for row in rows
        if row["method"] in (*LOCAL_STEPS, FOUR_BITS)
        and row["parameters"]
        and row["workers"] != "1"
        and "data-parallel" in row["baseline"]
        and (row["method"] == FOUR_BITS or _is_usual(row, rows))
    )


def _is_usual(row: dict[str, str], rows: Sequence[dict[str, str]]) -> bool:
    """Return whether a run has local steps from its start, and the usual length.

    A row that gives no tokens is judged by the other rows of its table.
    """
    table = [x for x in rows if all(x[k] == row[k] for k in ("source", "table"))]
    known = [row] if row["tokens"] else [x for x in table if x["tokens"]]
    lengths = [float(x["tokens"]) / float(x["parameters"]) for x in known]
    is_from_start = "before local steps" not in row["other_settings"]
    return is_from_start and max(lengths, default=math.inf) <= _MAX_TOKENS


def estimate(
    method: str,
    parameters: float,
    workers: int = 0,
    local_steps: int = 1,
    rows: Sequence[Published] | None = None,
) -> Cost:
    """Interpolate the cost of a method between published runs.

    Each run is moved to the question along the trend that the runs have within their
    papers, and weighted by its distance. The range spans the runs with 5 % or more of
    the weight, and at least half a point to each side. Outside of the method's own runs
    it widens, and the trend in the size of the model is not continued.

    More local steps never cost less. The estimate is made for each number of local
    steps that the method's runs have, kept from falling, and interpolated. Fewer steps
    than in any run cost the same as that run's.

    Args:
        method: one of ``LOCAL_STEPS``, which inform each other, or ``FOUR_BITS``.
        parameters: of the model.
        workers: those that take local steps.
        local_steps: between two exchanges.
        rows: the runs; by default :func:`published`.

    Example:
        >>> cost = estimate("diloco", 150e6, 16, 30)
        >>> round(cost.likely, 1), cost.basis
        (5.3, 'papers')
    """
    family = LOCAL_STEPS if method in LOCAL_STEPS else (method,)
    rows = [row for row in rows or published() if row.method in family]
    places = np.array([row.place for row in rows])
    values = np.log([row.cost + _OFFSET for row in rows])
    trend = _trend(rows, places, values)
    asked = Published("", "", method, parameters, workers, local_steps, 0.0).place
    own = places[[row.method == method for row in rows]]
    own = own if len(own) else places
    knots = np.unique(own[:, _STEPS])
    asked[_STEPS] = max(asked[_STEPS], knots[0])
    beyond = _SCALES * (asked - asked.clip(own.min(0), own.max(0)))
    asked[0] = asked[0].clip(places[:, 0].min(), places[:, 0].max())

    def at(steps: float) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the logarithms of estimate and range, weights, and the near runs."""
        apart = np.where(np.arange(len(asked)) == _STEPS, steps, asked) - places
        moved = values + apart @ trend
        weights = (((apart * _SCALES) ** 2).sum(1) + 0.05) ** -2
        weights /= weights.sum()
        near = moved[weights >= min(0.05, weights.max())]
        return np.array([weights @ moved, near.min(), near.max()]), weights, near

    rising = np.maximum.accumulate([at(steps)[0] for steps in knots])
    found = np.array([np.interp(asked[_STEPS], knots, x) for x in rising.T])
    found += max(trend[_STEPS], 0) * max(asked[_STEPS] - knots[-1], 0)
    outside = math.hypot(*beyond)
    found[1] -= _WIDER * math.hypot(*np.delete(beyond, _STEPS))
    found[2] += _WIDER * outside
    likely, low, high = (math.exp(x) - _OFFSET for x in found)
    _, weights, near = at(min(asked[_STEPS], knots[-1]))
    evidence = "extrapolated from " * bool(outside) + str(rows[weights.argmax()])
    more = len(near) - 1
    return Cost(
        likely,
        min(low, likely - _MARGIN),
        max(high, likely + _MARGIN),
        "extrapolated" if outside else "papers",
        evidence + f", and {more} more run{'s' * (more > 1)}" * bool(more),
    )


def _trend(
    rows: Sequence[Published], places: np.ndarray, values: np.ndarray
) -> np.ndarray:
    """Fit slopes to the differences within papers, whose setups differ."""
    papers = np.array([row.paper for row in rows])
    same = papers[:, None] == papers
    centre = np.eye(len(rows)) - same / same.sum(1, keepdims=True)
    return np.linalg.lstsq(centre @ places, centre @ values, rcond=1e-9)[0]


def size(parameters: float) -> str:
    """Abbreviate a number of parameters.

    >>> size(335e6), size(1.3e9)
    ('335M', '1.3B')
    """
    return (
        f"{parameters / 1e9:.3g}B" if parameters >= 1e9 else f"{parameters / 1e6:.3g}M"
    )
