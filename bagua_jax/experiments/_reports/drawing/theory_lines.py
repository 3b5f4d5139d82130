"""The predictions and proved bounds that ``compare --theory`` draws next to runs."""

import contextlib
import dataclasses
import decimal
import itertools
import math
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._reports.time_and_bytes.costs import Aligned
from bagua_jax.experiments.config.messages import ConfigError

if TYPE_CHECKING:
    from bagua_jax.experiments.runs._proved import Proved

MEASURED = {"linestyle": "-", "linewidth": 2.4, "alpha": 0.4}
"""The look of a run's curve, on which its dashes must be visible."""

_DASHED = {"linestyle": (0, (3, 1.5)), "linewidth": 1.0, "zorder": 3}
_DOTTED = {"linestyle": (0, (1, 1.2)), "linewidth": 1.4, "zorder": 3}
_CONSENSUS = "consensus/distance_sq"
_DISTANCE = "eval/distance_to_optimum"
_ERROR_BARS = 12


@dataclasses.dataclass(frozen=True, kw_only=True)
class RareEvents:
    """The numbers of a line that is far above its runs, because they missed rare draws.

    Attributes:
        step: at which the line is farthest above them.
        predicted: the line's value there.
        measured: the mean of the seeds there.
        highest: the largest absolute value of any seed in any step.
    """

    step: int
    predicted: float
    measured: float
    highest: float


@dataclasses.dataclass(frozen=True, kw_only=True)
class Line:
    """The theory of a setting's mean over its seeds.

    Attributes:
        steps: [k].
        values: [k].
        errors: [k], the standard errors of an estimate; ``None`` if it is exact.
        rounding: where the run levels off while the theory falls on; 0 if it does not.
        compute: the precision of the run.
        rare: ``None`` if the seeds follow the line.
        proved: ``None`` for a prediction; otherwise the line is this upper bound.
        formula: of a bound, in words, with its constant and its rate.
    """

    steps: np.ndarray
    values: np.ndarray
    errors: np.ndarray | None
    rounding: float
    compute: str
    rare: RareEvents | None
    proved: "Proved | None" = None
    formula: str = ""

    def ceiling(self, layout: Layout) -> float:
        """Return the height at which a figure ends the line, to keep runs readable."""
        if not self.rare or layout.ylim:
            return math.inf
        return self.rare.highest * (2 if layout.yscale == "linear" else 10) or math.inf

    def shows_rounding(self, layout: Layout) -> bool:
        """Return whether a figure shows where the run and its theory part."""
        is_cut_off = layout.ylim and layout.ylim[0] > 2 * self.rounding
        return bool(self.rounding) and layout.yscale != "linear" and not is_cut_off


def of(setting: Aligned, key: str) -> Line | str:
    """Return the line of a metric, or a sentence that says why there is none."""
    results = [(x.folder, x.summary.get("time/steps_per_s")) for x in setting.runs]
    name = key, *results
    known: dict[tuple, Line | str] = caches.command().theory_lines
    if name not in known:
        try:
            known[name] = _line(setting, key)
        except ConfigError as error:
            known[name] = str(error)
    return known[name]


def _line(setting: Aligned, key: str) -> Line:
    from bagua_jax.experiments.runs import _theory

    try:
        records = _theory.of(setting.runs)
    except _theory.OnlyBounded:
        return _bound(setting, key)
    except ConfigError as unpredicted:
        with contextlib.suppress(ConfigError):  # its reason would not help
            return _bound(setting, key)
        raise unpredicted from None
    return _prediction(setting, key, records)


def _bound(setting: Aligned, key: str) -> Line:
    from bagua_jax.experiments.runs import _proved

    first = setting.runs[0]
    proved = _proved.of(setting.runs)
    if key not in proved.records[0]:
        known = [x.removeprefix("eval/") for x in proved.records[0] if "/" in x]
        raise ConfigError(
            f"{first.label} has no proved bound of {key.removeprefix('eval/')}. Choose "
            f"{' or '.join(known)} as the metric."
        )
    recorded = [set(costs.curve(run, key)[0]) for run in setting.runs]
    records = [x for x in proved.records if key in x]
    records = [x for x in records if all(x["step"] in own for own in recorded)]
    return Line(
        steps=np.array([x["step"] for x in records]),
        values=np.array([x[key] for x in records]),
        errors=None,
        rounding=proved.rounding.get(key, 0.0),
        compute=first.run.compute,
        rare=None,
        proved=proved,
        formula=_formula(setting, key, proved),
    )


def _formula(setting: Aligned, key: str, proved: "Proved") -> str:
    """State a bound, rounded so that it still holds, and whether it tells anything."""

    def rounded(number: float, way: str) -> float:
        return float(decimal.Context(3, way).create_decimal(number))

    constant = proved.records[0][key]
    speed = proved.speeds[key]
    text = (
        f"{key.removeprefix('eval/')} <= {rounded(constant, decimal.ROUND_UP):g} "
        f"* (1 - {rounded(-math.expm1(-speed), decimal.ROUND_DOWN):g})^t"
    )
    curves = [costs.curve(run, key) for run in setting.runs]
    start = np.mean([values[0] for _, values in curves])
    end = min(steps[-1] for steps, _ in curves)
    if start > 0 and (useful := math.ceil(math.log(constant / start) / speed)) > end:
        text += (
            f". This stays above the run's start, {start:.3g}, in all its {end:,.0f} "
            f"steps; it reaches that after {useful:,}"
        )
    return text


def _prediction(setting: Aligned, key: str, records: list[dict[str, Any]]) -> Line:
    from bagua_jax.experiments.runs import _theory

    first = setting.runs[0]
    is_consensus = key == "eval/consensus_distance_sq"
    is_consensus &= "method/consensus_distance_sq" not in first.summary
    name = _CONSENSUS if is_consensus else key
    if name not in records[0]:
        known = [x for x in records[0] if "/" in x and not x.endswith(_theory.ERROR)]
        known = [re.sub("eval/|/.*", "", x) for x in known]
        raise ConfigError(
            f"{first.label} has no theory of {key.removeprefix('eval/')}"
            f"{', because it has noise' * (key == _DISTANCE)}. Choose one of "
            f"{', '.join(known)} as the metric."
        )
    recorded = [dict(zip(*costs.curve(run, key), strict=True)) for run in setting.runs]
    records = [x for x in records if all(x["step"] in each for each in recorded)]
    steps = np.array([x["step"] for x in records])
    values = np.array([x[name] for x in records])
    errors = np.array([x.get(name + _theory.ERROR, np.nan) for x in records])
    seeds = np.array([[each[t] for t in steps] for each in recorded])
    measured = seeds.mean(0)
    rounding = _rounding(values, measured, 0.5 if key == _DISTANCE else 1)
    # Below these bounds the theory has only its own rounding, which would stretch axes.
    is_zero = (measured == 0) & (values < 1e-24 * max(1, values.max(initial=0)))
    values = np.where(is_zero, 0, values)
    kept = values >= 1e-2 * rounding
    rare = None
    if records and _DISTANCE not in records[0]:  # the runs are random
        least = records[0][name] - records[0]["eval/gap"] if name == "eval/loss" else 0
        # Right after an average, the consensus has only rounding errors of the models.
        size = costs.curve(first, _DISTANCE)[1].max() ** 2 if name == _CONSENSUS else 0
        rare = _rare_events(steps, values, seeds, least, size)
    return Line(
        steps=steps[kept],
        values=values[kept],
        errors=None if np.isnan(errors).all() else errors[kept],
        rounding=rounding,
        compute=first.run.compute,
        rare=rare,
    )


def _rare_events(
    steps: np.ndarray, values: np.ndarray, seeds: np.ndarray, least: float, size: float
) -> RareEvents | None:
    """Tell whether a line [k] is too far above runs [seeds, k] for Gaussian noise.

    The line is their exact mean, so the rest of it is in runs that are rarely drawn.
    ``least`` is the lowest possible value of the metric. Values that are tiny against
    ``size``, or against the largest one of the runs, count as rounding errors.
    """
    # In one dimension, Gaussian noise puts a point this far below at most 1 time in 40.
    factor = 10 ** (1 + 2 / len(seeds))
    mean = seeds.mean(0)
    predicted = values - least
    measured = np.maximum(mean - least, 1e-12 * max(size, (mean - least).max()))
    is_far = (predicted > factor * measured) & (values - mean > abs(mean))
    is_lasting = is_far.sum() >= max(2, len(steps) / 4)
    if not (is_lasting or (predicted[is_far] > factor * measured.max()).any()):
        return None
    with np.errstate(all="ignore"):
        farthest = np.where(is_far, predicted / measured, 0).argmax()
    return RareEvents(
        step=int(steps[farthest]),
        predicted=float(values[farthest]),
        measured=float(mean[farthest]),
        highest=float(abs(seeds).max()),
    )


def _rounding(values: np.ndarray, measured: np.ndarray, power: float) -> float:
    """Return the level at which a run stays, if its theory has fallen far below that.

    ``power`` is 1 for squared errors, and 0.5 for a distance.
    """
    is_tiny = values < 1e-6**power * values.max(initial=0)
    is_above = is_tiny & (abs(measured) > 10**power * values)
    return float(np.median(abs(measured[is_above]))) if is_above[-4:].any() else 0.0


def draw(
    panel: Any,
    line: Line,
    setting: Aligned,
    axis: str,
    look: dict,
    is_log: bool,
    layout: Layout,
) -> None:
    """Plot a line against a setting's costs, with error bars if it is an estimate."""
    color = look["color"]
    at = np.mean([axes[axis](line.steps) for axes in setting.axes], 0)
    (kept,) = np.nonzero(at > 0 if is_log else at >= 0)
    ceiling = line.ceiling(layout)
    x, y, exits = _below(ceiling, at[kept], line.values[kept])
    panel.plot(x, y, color=color, **_DOTTED if line.proved else _DASHED)
    if len(exits):
        panel.plot(exits, [ceiling] * len(exits), "^", color=color, markersize=4)
    if line.errors is not None:
        kept = kept[line.values[kept] <= ceiling]
        bars = kept[:: -(len(kept) // _ERROR_BARS + 1)]
        low = line.values[bars] - line.errors[bars]
        high = np.minimum(line.values[bars] + line.errors[bars], ceiling)
        panel.vlines(at[bars], low, high, color, linewidth=0.8, zorder=3)


def _below(
    ceiling: float, at: np.ndarray, values: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the points of a line up to a ceiling, and the costs at which it leaves."""
    is_above = values > ceiling
    (before,) = np.nonzero(is_above[:-1] != is_above[1:])
    # Between two points, the mean square changes by a constant factor per step.
    with np.errstate(all="ignore"):
        first, second = (np.log(values[k] / ceiling) for k in (before, before + 1))
        shares = np.nan_to_num(first / (first - second), nan=0.5)
    crossings = at[before] + shares * (at[before + 1] - at[before])
    x = np.insert(at, before + 1, crossings)
    y = np.insert(np.where(is_above, np.nan, values), before + 1, ceiling)
    return x, y, np.r_[at[:1][is_above[:1]], crossings[~is_above[before]]]


def explain(panel: Any, lines: Sequence[Line], layout: Layout) -> None:
    """Add a legend's entry for each kind of line, and say why runs leave them."""
    if not all(line.proved for line in lines):
        panel.plot([], [], color="black", label="theory", **_DASHED)
    if any(line.proved for line in lines):
        panel.plot([], [], color="black", label="proved bound", **_DOTTED)
    said = []
    if rare := [line.rare.predicted for line in lines if line.rare]:
        said.append(f"rare draws lift the true mean to {max(rare):.2g}")
    if stopped := [line for line in lines if line.shows_rounding(layout)]:
        first = max(stopped, key=lambda line: line.rounding)
        said.append(f"{first.compute} rounding stops a run at {first.rounding:.0e}")
    if note := "\n".join(said):
        panel.set_title(note, loc="right", fontsize="small", color="#555555", pad=3)


def refusals(sentences: Iterable[str]) -> list[str]:
    """Join the sentences of :func:`of` that give the same reason.

    >>> refusals(f"{x} has no theory: it is odd." for x in "aba")
    ['a and b have no theory: it is odd.']
    """
    labels: dict[str, dict[str, None]] = {}
    for sentence in sentences:
        label, found, reason = sentence.partition(" has no ")
        labels.setdefault(found + reason, {})[label] = None
    return [
        " and ".join(own) + (rest.replace("has", "have", 1) if len(own) > 1 else rest)
        for rest, own in labels.items()
    ]


def notes(lines: dict[str, Line], layout: Layout) -> Iterator[str]:
    """Yield sentences on bounds, estimates, rare events and rounding, by name."""
    if bounds := {name: x.proved for name, x in lines.items() if x.proved}:
        lead = "A dotted line is a proved upper bound, not a prediction. After t steps:"
        yield _listed(lead, (f"{name}: {lines[name].formula}" for name in bounds))
        yield _assumptions(bounds)
    if estimates := [name for name, x in lines.items() if x.errors is not None]:
        yield (
            f"The theory of {' and of '.join(estimates)} is an estimate from samples "
            "of random steps; its bars are ± 1 standard error."
        )
    far = [
        f"{name} ({rare.predicted:.2g} against {rare.measured:.2g} at step "
        f"{rare.step:,})"
        for name, line in lines.items()
        if (rare := line.rare)
    ]
    if far:
        is_cut = any((x.values > x.ceiling(layout)).any() for x in lines.values())
        cut = " In the figure, a triangle ends such a line; --ylim shows the rest."
        yield (
            f"The theory is far above the runs of {' and of '.join(far)}. It is the "
            "mean of all possible runs, and rare batches or draws that these seeds "
            "have missed carry most of it. With a smaller learning rate or a larger "
            f"batch they matter less.{cut * is_cut}"
        )
    for compute, is_proved in itertools.product(("float32", "float64"), (False, True)):
        levels = [
            f"{name} at {line.rounding:.0e}"
            for name, line in lines.items()
            if (line.compute, bool(line.proved)) == (compute, is_proved)
            and line.shows_rounding(layout)
        ]
        if levels:
            cure = " Use compute: float64 to see more." * (compute == "float32")
            line = "the bound ends" if is_proved else "the theory goes on falling"
            stops = f"Rounding to {compute} stops {' and '.join(levels)}"
            yield f"{stops}, where {line}.{cure}"


def _assumptions(bounds: dict[str, "Proved"]) -> str:
    """List what the bounds assume; each sentence once, with the lines that need it."""

    def span(values: Sequence[float]) -> str:
        return " to ".join(
            dict.fromkeys(f"{x:.3g}" for x in (min(values), max(values)))
        )

    problems = [each for proved in bounds.values() for each in proved.problems]
    smoothness = span([each.smoothness for each in problems])
    mu = span([each.strong_convexity for each in problems])
    said = [
        "gradients and arithmetic are exact",
        f"each worker's loss is L-smooth and mu-strongly convex, with L = {smoothness} "
        f"and mu = {mu}",
    ]
    users: dict[str, list[str]] = {}
    for name, proved in bounds.items():
        for assumption in proved.assumptions:
            users.setdefault(assumption, []).append(name)
    said += [f"{' and '.join(names)}: {text}" for text, names in users.items()]
    return _listed("Assumptions:", said)


def _listed(lead: str, texts: Iterable[str]) -> str:
    items = (textwrap.fill(f"- {text}", 88, subsequent_indent="  ") for text in texts)
    return "\n".join([lead, *items])
