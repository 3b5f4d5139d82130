"""The curves of a page: for each setting, the mean over its seeds."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from bagua_jax.experiments._reports.drawing import aligned
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.quality.curves import visible
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._store import series
from bagua_jax.experiments.runs.finished import Finished

_LARGEST = 1e150  # of a diverging run; the square in an error must be finite
_COLUMNS = 250  # of a chart, which is about 500 pixels wide
_Curve = Mapping[str, Any]
"""Lists of one length: ``step``, ``y``, and perhaps ``raw`` and ``seconds``."""


def rounded(values: Iterable[float]) -> list[float]:
    """Keep the digits that a plot can show."""
    return [float(f"{value:.5g}") for value in values]


def visible_steps(runs: Sequence[Finished]) -> dict[str, np.ndarray]:
    """Return, by curve, the steps that give the mean of some seeds its outline."""
    chosen = {}
    for name in {x for run in runs for x in series.names(run.metrics) if _is_curve(x)}:
        curves = (series.curve(run.metrics, name) for run in runs)
        if recorded := [curve for curve in curves if len(curve[0])]:
            steps, values = seeds.on_common_steps(recorded)
            mean = values.clip(-_LARGEST, _LARGEST).mean(0)
            chosen[name] = steps[visible(mean, _COLUMNS)]
    return chosen


def places(steps: np.ndarray, chosen: Iterable[np.ndarray]) -> np.ndarray:
    """Return the indices of a run's points that the page needs for some curves."""
    if len(steps) <= 2 * _COLUMNS:
        return np.arange(len(steps))
    wanted = np.concatenate([steps[[0, -1]], *chosen])
    return np.unique(np.searchsorted(steps, wanted).clip(max=len(steps) - 1))


def is_plotted(key: str) -> bool:
    """Return whether the page has a chart of this number of an evaluation."""
    of_one_worker = key.endswith(("_worker_min", "_worker_max"))
    return key.startswith(("eval/", "consensus/")) and not of_one_worker


def _is_curve(key: str) -> bool:
    return key == "train/loss" or is_plotted(key)


def of_setting(runs: Sequence[Mapping[str, Any]]) -> dict[str, _Curve]:
    """Average the curves in the page's data of some seeds, and add their ``error``."""
    by_run = [*map(_of_run, runs)]
    return {
        key: _mean([curves[key] for curves in by_run])
        for key in by_run[0]
        if all(key in curves for curves in by_run)
    }


def in_time(setting: costs.Aligned, keys: Iterable[str]) -> dict[str, _Curve]:
    """Return mean curves against simulated seconds ``x``, as figures have them."""
    curves = {}
    for key in keys:
        if curve := aligned.by_seed(setting, key, "predicted", Layout()):
            at, values, _ = curve
            mean, error = seeds.band_over_seeds(values.clip(-_LARGEST, _LARGEST))
            curves[key] = {
                "x": rounded(at),
                "y": mean.tolist(),
                "error": rounded(error),
            }
    return curves


def _of_run(run: Mapping[str, Any]) -> dict[str, _Curve]:
    judged = run["judged"]
    curves = {key: judged | {"y": y} for key, y in judged["metrics"].items()}
    curves["train/loss"] = run["loss"] | {"y": run["loss"]["value"]}
    if late := run["staleness"]:
        curves["staleness"] = late | {"y": late["share"]}
    return {k: x for k, x in curves.items() if any(y is not None for y in x["y"])}


def _mean(curves: Sequence[_Curve]) -> _Curve:
    result = {}
    for key in "y", "raw", "seconds":
        if not all(curve.get(key) for curve in curves):
            continue
        steps, values = seeds.on_common_steps([_defined(x, key) for x in curves])
        mean, error = seeds.band_over_seeds(values.clip(-_LARGEST, _LARGEST))
        result[key] = rounded(mean)
        if key == "y":  # a metric may differ only in its last digits
            result = {"step": steps.tolist(), "y": mean.tolist()}
            result["error"] = rounded(error)
    return result


def _defined(curve: _Curve, key: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the steps at which the curve has a value, and another list at these."""
    kept = [y is not None for y in curve["y"]]
    return np.array(curve["step"])[kept], np.array(curve[key], float)[kept]
