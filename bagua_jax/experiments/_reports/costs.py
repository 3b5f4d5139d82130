"""The costs of runs: steps, epochs, rounds, bytes, bits on a link, and seconds."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from bagua_jax.experiments._reports import (
    direction,
    rounds,
    traffic,
)
from bagua_jax.experiments._reports.clock import Clock
from bagua_jax.experiments._reports.curves import cumulative, seconds
from bagua_jax.experiments._reports.seeds import (
    grouped,
)
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network import ShiftedExponential

Axis = Callable[[np.ndarray], np.ndarray]
"""Maps numbers of steps, [k], to their cost, [k]."""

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
        compute: compute time of a step in seconds, without communication.

    Raises:
        ConfigError: as in :func:`network_of`.
    """
    aligned = [
        Aligned(name, own, [*map(_available_axes, own)])
        for name, own in grouped(runs).items()
    ]
    return [timed(x, between, compute) for x in aligned] if between else aligned


def timed(
    setting: Aligned, between: str, compute: float | ShiftedExponential
) -> Aligned:
    """Give a setting the axis ``predicted``; the arguments are as in :func:`align`."""
    if not isinstance(compute, ShiftedExponential):
        compute = ShiftedExponential(compute, 0.0)
    clock = Clock(between, compute)
    axes = [dict(of_run) for of_run in setting.axes]
    for run, of_run in zip(setting.runs, axes, strict=True):
        if (ends := clock.seconds(run.summary, run.run)) is not None:
            steps = np.arange(len(ends))
            of_run["predicted"] = functools.partial(np.interp, xp=steps, fp=ends)
            alone = compute.asynchronous * steps
            # Random times may fall short of their mean, and sums are rounded.
            alone = np.where(alone < (1 - 1e-9) * ends, alone, ends)
            of_run[COMPUTE] = functools.partial(np.interp, xp=steps, fp=alone)
    return setting._replace(axes=axes)


def after(setting: Aligned, axis: str, steps: Sequence[float]) -> list[float]:
    """Return the cost of each seed after its steps; empty if one is unknown."""
    if not all(axis in axes for axes in setting.axes) or np.isnan(steps).any():
        return []
    pairs = zip(setting.axes, steps, strict=True)
    return [float(axes[axis](np.array([step], float))[0]) for axes, step in pairs]


def total(setting: Aligned, axis: str, per: str = "") -> list[float]:
    """Return each seed's whole cost, or its ratio to another; empty if unknown."""
    steps = [run.summary["steps"] for run in setting.runs]
    totals = after(setting, axis, steps)
    if not (per and totals):
        return totals
    units = after(setting, per, steps)
    return np.divide(totals, units).tolist() if units and all(units) else []


def pace(setting: Aligned, kind: str, clock: str = "predicted") -> list[float]:
    """Return one of :data:`PACES` for each seed, in seconds of the axis ``clock``."""
    if kind == "time":
        return total(setting, clock, "steps")
    if kind == "efficiency":
        return total(setting, COMPUTE, clock)
    speeds = total(setting, "steps", clock)
    run = setting.runs[0].run
    if not speeds or isinstance(run.batch_size, str) or run.local_epochs:
        return []
    return [run.taking * run.batch_size * run.accumulate * speed for speed in speeds]


def headers(runs: Sequence[Finished]) -> dict[str, str]:
    """Name each axis in a table of these runs."""
    names = {axis: axis for axis in AXES}
    names["steps"] = rounds.worded("steps", runs)
    names["bytes"] = traffic.header(runs)
    names |= {link: f"{link} bits" for link in traffic.LINKS}
    return names | {"seconds": "measured s", "predicted": "predicted s"}


def known_axes(aligned: Sequence[Aligned]) -> list[str]:
    """Return the axes that all seeds of at least one setting have."""
    known = [x for x in AXES if any(all(x in a for a in own.axes) for own in aligned)]
    if traffic.has_server([own.runs[0] for own in aligned]):  # its links come first
        known.sort(key=lambda axis: axis == "bytes")
    return known


def _available_axes(run: Finished) -> dict[str, Axis]:
    axes: dict[str, Axis] = {"steps": lambda steps: steps}
    if run.summary.get("epochs") is not None:
        each = run.summary["epochs"] / max(1, run.summary["steps"])
        axes["epochs"] = lambda steps: each * steps
    if sent := traffic.sent(run):
        axes["bytes"] = lambda steps: cumulative(steps, sent)
    for cost in traffic.COUNTS:
        if facts := traffic.count(run, cost):
            axes[cost] = functools.partial(cumulative, facts=facts)
    if run.timing:
        axes["seconds"] = lambda steps: seconds(run.timing, steps)
    return axes


# --- reaching a target ---


def curve(run: Finished, metric: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the steps at which a run recorded a number, and its values; [k] each."""
    points = [(r["step"], r[metric]) for r in run.metrics if metric in r]
    steps, values = np.array(points, float).reshape(-1, 2).T
    return steps, values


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
    sign = direction.sign(metric)
    curves = [curve(run, metric) for run in runs]
    if target is None:
        ends = [
            np.max(sign * v)
            for (_, v), r in zip(curves, runs, strict=True)
            if len(v) and not r.summary["diverged"]
        ]
        target = sign * float(min(ends)) if ends else math.nan
    found = []
    for steps, values in curves:
        hits = np.flatnonzero(sign * values >= sign * target)
        found.append(float(steps[hits[0]]) if len(hits) else math.nan)
    return target, found
