"""The costs of runs as axes of comparisons, with predicted seconds."""

import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from bagua_jax.experiments._costs import peer_traffic, totals
from bagua_jax.experiments._costs.finished_run import STEP_UNIT
from bagua_jax.experiments._reports.quality import direction, rounding
from bagua_jax.experiments._reports.settings.question import Machine
from bagua_jax.experiments._reports.settings.seeds import (
    BASELINE,
    grouped,
)
from bagua_jax.experiments._reports.time_and_bytes import (
    rounds,
    simulated,
    traffic,
    work,
)
from bagua_jax.experiments._reports.time_and_bytes.clock import Clock
from bagua_jax.experiments._store import series
from bagua_jax.experiments.runs._listed import Listed
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network import ShiftedExponential

Axis = totals.Axis

AXES = {
    "steps": "optimizer steps",
    "epochs": "epochs",
    "bytes": "bytes that a worker sends",
    "seconds": "seconds, measured",
    "predicted": "seconds, predicted",
    "uplink": "uplink per worker",
    "downlink": "downlink per worker",
    "uplink+downlink": "uplink + downlink per worker",
    "rounds": "communication rounds",
    "samples": "samples of all workers",
}
"""Axes on which runs can be compared. Uplink and downlink are in bits."""
USUAL_AXES = tuple(axis for axis in AXES if axis not in traffic.COUNTS)
PACES = {
    "time": "predicted seconds per step",
    "throughput": "predicted samples per second",
    "efficiency": "predicted scaling efficiency",
}
"""Means over a run. Samples are of all workers; efficiency is compute over time."""
COMPUTE = "compute"
"""An axis for the part of the predicted seconds in which workers compute."""
SPANS = {"end": "", "epoch": "epochs", "round": "rounds", "step": "steps"}
"""The words of ``--until``, and the axis by which each divides the costs of a run."""
UNITS = {"bytes": "B", "seconds": "s", "predicted": "s", "time": "s"}
UNITS |= dict.fromkeys(traffic.LINKS, "bit")

_LEAST_PROGRESS = 0.05  # share of the way from a run's start to the best value of all


class Aligned(NamedTuple):
    """The runs of one setting.

    Attributes:
        name: label, and the settings that differ from those of other runs.
        runs: one for each seed.
        axes: for each run, the available :data:`AXES`.
    """

    name: str
    runs: list[Finished]
    axes: list[dict[str, Axis]]


# --- axes ---


def align(
    runs: Sequence[Finished],
    between: str = "",
    compute: float | ShiftedExponential = 0.0,
) -> list[Aligned]:
    """Compute the axes of runs, and group runs that differ only in their seed.

    Args:
        runs: at least one run.
        between: the network for predicted seconds; empty for none.
        compute: compute time of a step in seconds, without communication. It is that
            of the setting with the fewest samples; the others take longer.

    Raises:
        ConfigError: as in :func:`network_of`.
    """
    # Curves that all count the same unit have it in place of steps.
    shared = {"steps": np.asarray} if rounds.shared_unit(runs) else {}
    aligned = [
        Aligned(name, own, [shared | totals.axes(run) for run in own])
        for name, own in grouped(runs).items()
    ]
    if not isinstance(compute, ShiftedExponential):
        compute = ShiftedExponential(compute, 0.0)
    return timed(aligned, between, compute) if between else aligned


def on_machine(runs: Sequence[Finished], machine: Machine) -> list[Aligned]:
    """Put runs on the stated nodes, scale their messages, and :func:`align` them."""
    placed = []
    for network in machine.networks or ("",):
        there = [x for x in runs if x.settings.get("network", network) == network]
        there.sort(key=lambda x: not isinstance(x, Listed) and x.label != BASELINE)
        there = traffic.with_links_of_other_seeds(there)
        there = traffic.on_same_nodes(there, machine.cluster, network)
        if machine.parameters:
            there = traffic.for_parameters(there, machine.parameters)
        placed += there
    return align(placed, next(iter(machine.networks), ""), machine.compute)


def work_of(settings: Iterable[Aligned]) -> work.Work:
    """Compare the samples in a step of some settings."""
    return work.of_runs({setting.name: setting.runs[0] for setting in settings})


def timed(
    settings: Sequence[Aligned], between: str, compute: ShiftedExponential
) -> list[Aligned]:
    """Add the axis ``predicted``; a field ``network`` replaces ``between``."""
    factors = work_of(settings).factors
    predicted = []
    for setting in settings:
        clock = Clock(setting.runs[0].settings.get("network", between), compute)
        predicted.append(_timed(setting, clock.scaled(factors.get(setting.name, 1))))
    return predicted


def _timed(setting: Aligned, clock: Clock) -> Aligned:
    axes = [dict(of_run) for of_run in setting.axes]
    for run, of_run in zip(setting.runs, axes, strict=True):
        ends = clock.seconds(run.summary, run.run)
        if ends is None and peer_traffic.has_no_peers(run.run):
            of_run["predicted"] = totals.undefined
        elif ends is not None:
            steps = np.arange(len(ends))
            of_run["predicted"] = functools.partial(np.interp, xp=steps, fp=ends)
            alone = clock.compute.asynchronous * steps
            # Random times may fall short of their mean, and sums are rounded.
            alone = np.where(alone < (1 - 1e-9) * ends, alone, ends)
            of_run[COMPUTE] = functools.partial(np.interp, xp=steps, fp=alone)
    return setting._replace(axes=axes)


def paces(run: Finished, whole: Mapping[str, float]) -> dict[str, float]:
    """Return :data:`PACES`, and each :func:`of_compute`, from a run's whole costs."""
    if "predicted" not in whole:
        return {}
    steps = whole["steps"] or math.nan
    samples = totals.batches(run, steps) * work.samples(run.run, math.nan)
    compute = whole.get(COMPUTE, math.nan)

    def within(seconds: float) -> dict[str, float]:
        return {
            "time": seconds / steps,
            "throughput": samples / (seconds or math.nan),
            "efficiency": compute / (seconds or math.nan),
        }

    alone = {of_compute(pace): x for pace, x in within(compute).items()}
    return within(whole["predicted"]) | alone


def of_compute(cost: str) -> str:
    """Name predicted seconds, or a pace, without communication and waiting."""
    return f"{cost} of {COMPUTE}" if cost in PACES else COMPUTE


def headers(runs: Sequence[Finished]) -> dict[str, str]:
    """Name each axis in a table of these runs."""
    names = {axis: axis for axis in AXES}
    names["steps"] = rounds.worded("steps", runs)
    names["bytes"] = traffic.header(runs)
    names["samples"] = sample_unit(runs)
    names |= {link: f"{link} bits" for link in traffic.LINKS}
    return names | {
        "seconds": "measured s",
        "predicted": simulated.worded("predicted s", runs),
    }


def is_undefined(setting: Aligned, axis: str) -> bool:
    """Return whether a cost has no meaning for the runs of a setting."""
    return any(axes.get(axis) is totals.undefined for axes in setting.axes)


def is_ever_spent(setting: Aligned, axis: str) -> bool:
    """Return whether a setting has a cost above 0; one worker sends no bytes."""
    return any(
        axes[axis](np.array([record["step"]]))[0] > 0
        for run, axes in zip(setting.runs, setting.axes, strict=True)
        for record in run.metrics[-1:]
        if axis in axes
    )


def sample_unit(runs: Iterable[Finished]) -> str:
    """Name what the axis ``samples`` counts for these runs."""
    counted = (run for run in runs if totals.of(run, "samples"))
    return " or ".join(sorted({*map(totals.sample_unit, counted)})) or "samples"


def known_axes(aligned: Sequence[Aligned]) -> list[str]:
    """Return the axes that all seeds of at least one setting have."""
    known = [x for x in AXES if any(all(x in a for a in own.axes) for own in aligned)]
    if traffic.has_server([own.runs[0] for own in aligned]):  # its links come first
        known.sort(key=lambda axis: axis == "bytes")
    return known


# --- reaching a target ---


def curve(run: Finished, metric: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the steps at which a run recorded a number, and its values; [k] each."""
    steps, values = series.curve(run.metrics, metric)
    return steps.astype(float), values.copy()


def reached(
    runs: Sequence[Finished], metric: str, target: float | None = None
) -> tuple[float, list[float]]:
    """Find the first evaluation at which each run reaches a target.

    Args:
        runs: at least one run.
        metric: a name such as ``eval/accuracy``; :func:`.direction.sign` says which
            values are better.
        target: if ``None``, the best value that all runs reach.

    Returns:
        The target, and the step of each run; NaN if it never reaches the target.
    """
    is_stated = target is not None
    target = common_best(runs, metric) if target is None else target
    arrivals = []
    for run in runs:
        steps, values = curve(run, metric)
        hits = steps[reaches(values, metric, target, is_stated)]
        arrivals.append(float(hits[0]) if len(hits) else math.nan)
    return target, arrivals


def earliest(run: Finished, metric: str, arrival: float) -> float:
    """Return the first step at which a run may have reached a target.

    Args:
        run: the run.
        metric: as in :func:`reached`.
        arrival: the step of its first evaluation at the target, or NaN.

    Returns:
        The first step after the evaluation before, that ``eval_every: 1`` evaluates.
    """
    if not math.isfinite(arrival):
        return arrival
    steps, _ = series.curve(run.metrics, metric)
    before = float(steps[steps < arrival].max(initial=0))
    if run.summary.get(STEP_UNIT) == "epochs" or (steps % 1).any():
        return before  # it has no smallest step
    every = _steps_per_model(run)
    return min(arrival, (before // every + 1) * every)


def _steps_per_model(run: Finished) -> int:
    """Return the steps of a round, if only its end has a model to evaluate; else 1."""
    if totals.is_irregular(run):
        return 1
    if run.run and run.run.rounds:
        return run.run._in_steps(1)
    period = run.settings.get("algorithm.local_steps")
    has_rounds = traffic.has_server([run]) and not run.run.local_epochs
    return period if has_rounds and isinstance(period, int) else 1


def bounds(
    run: Finished, axes: Mapping[str, Axis], axis: str, first: float, last: float
) -> tuple[float, float]:
    """Return the least cost of a run's ``first`` steps, and the most of ``last`` ones.

    They also allow for the luck of coins whose results the run has not recorded.
    """
    steps = np.array([first, last])
    spent = axes[axis](steps)
    if axis == "predicted" and COMPUTE in axes:
        sending = spent - axes[COMPUTE](steps)
        margins = sending * totals.luck(run, "bytes", steps)
    else:
        margins = spent * totals.luck(run, axis, steps)
    return max(float(spent[0] - margins[0]), 0.0), float(spent[1] + margins[1])


def common_best(runs: Sequence[Finished], metric: str) -> float:
    """Return the best value that all runs reach, or NaN.

    Diverged runs do not count, nor do those that have hardly left their first model.
    The value is above the runs' rounding errors.
    """
    sign = direction.sign(metric)
    curves = (curve(x, metric) for x in runs if not x.summary.get("diverged"))
    merits = [(steps[0], sign * values) for steps, values in curves if len(steps)]
    top = max((values.max() for _, values in merits), default=math.nan)
    bests = [
        values.max()
        for first, values in merits
        if first or values.max() - values[0] > _LEAST_PROGRESS * (top - values[0])
    ]
    if not (sign and bests):
        return math.nan
    return rounding.reachable(sign * float(min(bests)), runs, metric)


def reaches(
    values: np.ndarray, metric: str, target: float, is_stated: bool = True
) -> np.ndarray:
    """Return which values are at a target, or beyond it.

    A target that a user has stated allows for two roundings in the values' precision.

    >>> reaches(np.float32([0.9499, 0.95]).astype(float), "accuracy", 0.95).tolist()
    [False, True]
    """
    with np.errstate(over="ignore"):
        is_single = values == values.astype(np.float32)
    size = abs(target)
    is_rest = metric.endswith("error") and 1e-3 <= target < 100
    if is_rest:  # an error has the rounding of its accuracy
        size = 1 if target < 1 else 100
    is_single |= is_rest or "accuracy" in metric
    slack = is_stated * size * np.where(is_single, 2.0**-22, 2.0**-51)
    return direction.sign(metric) * (values - target) >= -slack
