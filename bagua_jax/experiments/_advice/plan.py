"""Plan an experiment's algorithms on a cluster by ahead-of-time compilation."""

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax import planning
from bagua_jax.experiments._advice import baseline
from bagua_jax.experiments._advice.lowering import Place, lower_each
from bagua_jax.experiments._config import ExperimentConfig, Run
from bagua_jax.experiments._reports.drawing.figures import drawable, styled, subplots
from bagua_jax.experiments._reports.terminal import Table, human_bytes
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.network import Network, communication_time
from bagua_jax.planning import Cluster, Plan


class Planned(NamedTuple):
    """The plan of one algorithm on one network."""

    label: str
    network: str
    plan: Plan


class Usual(NamedTuple):
    """The usual all-reduce on one network, by the network's model.

    Attributes:
        inside: bytes that a worker sends inside its node.
        between: bytes that a worker sends to other nodes.
        seconds: its time.
    """

    inside: float
    between: float
    seconds: float


def usual(config: ExperimentConfig, networks: Sequence[Network]) -> dict[str, Usual]:
    """Predict the usual all-reduce of an experiment's model, by network."""
    found = {}
    for there in networks:
        sent = baseline.count(inputs.size_of(config), there)
        sizes = sent.bytes_inside(there.nodes), sent.bytes_between(there.nodes)
        found[there.name] = Usual(*sizes, communication_time(sent, there).seconds)
    return found


def usual_seconds(rows: Sequence[Planned], usual: Usual) -> float:
    """Return the step with the usual all-reduce, and the least compute of any row."""
    return usual.seconds + min(row.plan.compute_seconds or 0.0 for row in rows)


def gain(row: Planned, rows: Sequence[Planned], usual: Usual) -> float | None:
    """Return how many times faster a step is than the usual one, without overlap."""
    seconds = _TIMING_MODELS["network"](row.plan)
    return usual_seconds(rows, usual) / seconds if seconds else None


Say = Callable[[str, bool], None]
"""Progress callback: takes a message, and whether a plan is finished."""


def make(
    config: ExperimentConfig, place: Place, networks: Sequence[Network], say: Say
) -> tuple[list[Planned], list[str]]:
    """Compile the training step of each algorithm for a cluster, and plan it.

    Each algorithm is lowered once and compiled for each network, because XLA's
    scheduler uses the speed of the links. If XLA predicts no times, the algorithm is
    compiled only once.

    Args:
        config: an experiment; the cluster determines the number of workers.
        place: a cluster.
        networks: networks between the cluster's nodes.
        say: called with progress messages.

    Returns:
        Rows by algorithm, and an error message for each algorithm that failed.

    Raises:
        ConfigError: if the config does not support that many workers.
        RunError: if the task fails, or the compiler is not installed.
    """
    rows: list[Planned] = []

    def plan(run: Run, lowered: jax.stages.Lowered) -> None:
        assert place.cluster is not None
        for network in networks:
            name = f"{run.label}, {network.name}"
            say(f"{name}: compiling", False)
            begin = time.perf_counter()
            found = planning.plan_lowered(lowered, place.cluster, network=network)
            took = f"compiled in {time.perf_counter() - begin:.1f} s"
            if found.compiled.from_cache:
                took = "compiled before"
            say(f"{name}: {took}", True)
            rows.append(Planned(run.label, network.name, found))

    failures = lower_each(
        config, place, plan, lambda label: say(f"{label}: lowering", False)
    )
    return rows, failures


def are_timed(rows: Sequence[Planned], cluster: Cluster) -> bool:
    """Return whether XLA predicts times; it does not for a step that sends nothing."""
    return cluster.has_timeline and any(row.plan.timeline for row in rows)


def table(
    rows: Sequence[Planned], cluster: Cluster, usual: Mapping[str, Usual] | None = None
) -> Table:
    """Tabulate plans, with one row for each algorithm and network.

    Args:
        rows: the result of :func:`make`.
        cluster: cluster of the plans.
        usual: the result of :func:`usual`, for the first rows and the gains.

    Returns:
        A table; ``*`` marks the fastest algorithm on a network according to each timing
        model.
    """
    timed = are_timed(rows, cluster)
    columns = ["inside", "between", "memory"]
    columns += ["XLA: step ms", "XLA: exposed", "network: step ms"] * timed
    columns += ["network: ms", "async"] * (not timed)
    columns += ["gain"] * bool(timed and usual)
    shown = []
    for name, own in (usual or {}).items():
        cells = [human_bytes(own.inside), human_bytes(own.between), ""]
        ms = f"{_format_ms(usual_seconds(rows, own))} "
        cells += ["", "", ms, "1.00"] if timed else [ms, ""]
        shown.append([baseline.NAME * (not shown), name, *cells])
    best = {(r.network, m): r for m in _TIMING_MODELS for r in _fastest(rows, m)}
    last = ""
    for row in rows:
        plan, facts = row.plan, row.plan.facts()
        own = [human_bytes(plan.bytes_inside), human_bytes(plan.bytes_between)]
        own += [human_bytes(facts["memory_bytes"])]
        cells = own if row.label != last else [""] * 3
        for model in ("xla", "network") if timed else ("communication",):
            star = "*" if best.get((row.network, model)) is row else " "
            cells.append(f"{_format_ms(_TIMING_MODELS[model](plan))}{star}")
            if model == "xla":
                cells.append(_format_ms(facts["xla_exposed_seconds"]))
        if not timed:
            sent = [c.asynchronous for c in plan.wire.collectives if c.weight]
            cells.append(f"{sum(sent)} of {len(sent)}")
        elif usual:
            times = gain(row, rows, usual[row.network])
            cells.append("-" if times is None else f"{times:.2f}")
        shown.append([row.label if row.label != last else "", row.network, *cells])
        last = row.label
    return Table(["algorithm", "network", *columns], shown, keys=2)


def facts(rows: Sequence[Planned]) -> list[dict[str, Any]]:
    """Return all numbers of all rows as JSON-serializable dicts."""
    return [
        {"algorithm": row.label, "network_name": row.network} | row.plan.facts()
        for row in rows
    ]


def draw(rows: Sequence[Planned], cluster: Cluster, title: str, path: Path) -> None:
    """Plot the predicted times of all algorithms and networks as heat maps.

    Args:
        rows: the result of :func:`make`.
        cluster: cluster of the plans.
        title: title of the figure; "Prediction" is added.
        path: path of the PNG file.
    """
    labels = list(dict.fromkeys(row.label for row in rows))
    networks = list(dict.fromkeys(row.network for row in rows))
    models = {
        "xla": "ms per step, XLA's model",
        "network": "ms per step, network model",
    }
    if not are_timed(rows, cluster):
        models = {"communication": "ms of communication, network model"}
    with styled():
        width = 3.6 + len(models) * max(2.4, 0.95 * len(networks))
        size = (width, 1.6 + 0.42 * len(labels))
        figure, panels = subplots(
            1, len(models), figsize=size, sharey=True, squeeze=False
        )
        for panel, (model, name) in zip(panels[0], models.items(), strict=True):
            at = {(r.label, r.network): _TIMING_MODELS[model](r.plan) for r in rows}
            seconds = np.array(
                [[at.get((a, b)) or np.nan for b in networks] for a in labels]
            )
            slower = seconds / np.fmin.reduce(seconds, axis=0)
            shade = np.log2(slower).clip(0, 5)
            panel.imshow(shade, cmap="Blues", vmin=0, vmax=5, aspect="auto")
            for (i, j), value in np.ndenumerate(seconds):
                if not np.isfinite(value):
                    continue
                first = slower[i, j] == 1
                text = f"{_format_ms(value)}*" if first else _format_ms(value)
                ink = "white" if shade[i, j] > 3 else "black"
                weight = "bold" if first else "normal"
                panel.text(
                    j, i, text, ha="center", va="center", color=ink, weight=weight
                )
            panel.set_title(name)
            panel.set_xticks(range(len(networks)), networks)
            panel.set_yticks(range(len(labels)), labels)
            panel.grid(False)
            panel.tick_params(length=0)
        shades = panels[0, 0].images[0]
        bar = figure.colorbar(shades, ax=list(panels[0]), shrink=0.9, aspect=14)
        bar.set_ticks(range(6), labels=["1", "2", "4", "8", "16", "≥ 32"])
        bar.set_label("times the column's fastest (*)")
        figure.suptitle(f"Prediction, nothing measured: {drawable(title)}")
        figure.savefig(path)


_TIMING_MODELS: dict[str, Callable[[Plan], float | None]] = {
    "xla": lambda plan: plan.xla_seconds,
    "network": lambda plan: plan.network_seconds and plan.network_seconds[1],
    "communication": lambda plan: plan.communication and plan.communication.seconds,
}
"""Predicted seconds of a plan by model; ``None`` if the model has no prediction."""


def _fastest(rows: Sequence[Planned], model: str) -> list[Planned]:
    """Return the fastest algorithm on each network."""
    found: dict[str, Planned] = {}
    for row in rows:
        seconds = _TIMING_MODELS[model](row.plan)
        best = found.get(row.network)
        if seconds is not None and (
            best is None or seconds < (_TIMING_MODELS[model](best.plan) or 0)
        ):
            found[row.network] = row
    return list(found.values())


def _format_ms(seconds: float | None) -> str:
    """Format seconds as milliseconds with three digits.

    >>> _format_ms(0.0123456), _format_ms(1.5e-6), _format_ms(2.0), _format_ms(None)
    ('12.3', '0.0015', '2,000', '-')
    """
    if seconds is None:
        return "-"
    return f"{1e3 * seconds:.3g}" if seconds < 1 else f"{1e3 * seconds:,.0f}"
