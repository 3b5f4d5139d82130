"""The predicted curves that ``compare --theory`` draws next to the measured ones."""

import dataclasses
import re
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from bagua_jax.experiments._reports import costs
from bagua_jax.experiments._reports.costs import Aligned
from bagua_jax.experiments._reports.layout import Layout
from bagua_jax.experiments.config import _caches
from bagua_jax.experiments.config.messages import ConfigError

MEASURED = {"linestyle": "-", "linewidth": 2.4, "alpha": 0.4}
"""The look of a run's curve, on which its dashes must be visible."""

_DASHED = {"linestyle": (0, (3, 1.5)), "linewidth": 1.0, "zorder": 3}
_CONSENSUS = "consensus/distance_sq"
_DISTANCE = "eval/distance_to_optimum"
_ERROR_BARS = 12


@dataclasses.dataclass(frozen=True, kw_only=True)
class Line:
    """The theory of a setting's mean over its seeds.

    Attributes:
        steps: [k].
        values: [k].
        errors: [k], the standard errors of an estimate; ``None`` if it is exact.
        rounding: where the run levels off while the theory falls on; 0 if it does not.
        compute: the precision of the run.
    """

    steps: np.ndarray
    values: np.ndarray
    errors: np.ndarray | None
    rounding: float
    compute: str

    def shows_rounding(self, layout: Layout) -> bool:
        """Return whether a figure shows where the run and its theory part."""
        is_cut_off = layout.ylim and layout.ylim[0] > 2 * self.rounding
        return bool(self.rounding) and layout.yscale != "linear" and not is_cut_off


_lines: dict[tuple, Line | str] = _caches.new()  # for further panels


def of(setting: Aligned, key: str) -> Line | str:
    """Return the line of a metric, or a sentence that says why there is none."""
    results = [(x.folder, x.summary.get("time/steps_per_s")) for x in setting.runs]
    name = key, *results
    if name not in _lines:
        try:
            _lines[name] = _line(setting, key)
        except ConfigError as error:
            _lines[name] = str(error)
    return _lines[name]


def _line(setting: Aligned, key: str) -> Line:
    from bagua_jax.experiments.runs import _theory

    first = setting.runs[0]
    is_consensus = key == "eval/consensus_distance_sq"
    is_consensus &= "method/consensus_distance_sq" not in first.summary
    name = _CONSENSUS if is_consensus else key
    records = _theory.of(setting.runs)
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
    measured = np.array([[each[t] for each in recorded] for t in steps]).mean(-1)
    rounding = _rounding(values, measured, 0.5 if key == _DISTANCE else 1)
    # Below these bounds the theory has only its own rounding, which would stretch axes.
    is_zero = (measured == 0) & (values < 1e-24 * max(1, values.max(initial=0)))
    kept = values >= 1e-2 * rounding
    return Line(
        steps=steps[kept],
        values=np.where(is_zero, 0, values)[kept],
        errors=None if np.isnan(errors).all() else errors[kept],
        rounding=rounding,
        compute=first.run.compute,
    )


def _rounding(values: np.ndarray, measured: np.ndarray, power: float) -> float:
    """Return the level at which a run stays, if its theory has fallen far below that.

    ``power`` is 1 for squared errors, and 0.5 for a distance.
    """
    is_tiny = values < 1e-6**power * values.max(initial=0)
    is_above = is_tiny & (abs(measured) > 10**power * values)
    return float(np.median(abs(measured[is_above]))) if is_above[-4:].any() else 0.0


def draw(
    panel: Any, line: Line, setting: Aligned, axis: str, look: dict, is_log: bool
) -> None:
    """Plot a line against a setting's costs, with error bars if it is an estimate."""
    color = look["color"]
    at = np.mean([axes[axis](line.steps) for axes in setting.axes], 0)
    (kept,) = np.nonzero(at > 0 if is_log else at >= 0)
    panel.plot(at[kept], line.values[kept], color=color, **_DASHED)
    if line.errors is not None:
        bars = kept[:: -(len(kept) // _ERROR_BARS + 1)]
        ends = (line.values[bars] + sign * line.errors[bars] for sign in (-1, 1))
        panel.vlines(at[bars], *ends, color, linewidth=0.8, zorder=3)


def explain(panel: Any, lines: Iterable[Line], layout: Layout) -> None:
    """Add the one entry of the legend, and a note if runs show their rounding."""
    panel.plot([], [], color="black", label="theory", **_DASHED)
    if stopped := [line for line in lines if line.shows_rounding(layout)]:
        first = max(stopped, key=lambda line: line.rounding)
        note = f"{first.compute} rounding stops a run at {first.rounding:.0e}"
        panel.set_title(note, loc="right", fontsize="small", color="#555555", pad=3)


def notes(lines: dict[str, Line], layout: Layout) -> Iterator[str]:
    """Yield sentences on the estimates and the rounding of lines, given by name."""
    if estimates := [name for name, x in lines.items() if x.errors is not None]:
        yield (
            f"The theory of {' and of '.join(estimates)} is an estimate from samples "
            "of random steps; its bars are ± 1 standard error."
        )
    for compute in "float32", "float64":
        levels = [
            f"{name} at {line.rounding:.0e}"
            for name, line in lines.items()
            if line.compute == compute and line.shows_rounding(layout)
        ]
        if levels:
            cure = " Use compute: float64 to see more." * (compute == "float32")
            yield (
                f"Rounding to {compute} stops {' and '.join(levels)}, where the theory "
                f"goes on falling.{cure}"
            )
