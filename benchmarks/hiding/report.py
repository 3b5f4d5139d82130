"""The table and the figure of stored results."""

import dataclasses
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from bagua_jax import network, planning
from bagua_jax._internal.text.columns import columns
from bagua_jax.experiments import studies
from bagua_jax.experiments._advice import advice
from bagua_jax.experiments._reports.drawing.figures import drawing
from benchmarks.hiding.model import (
    EXCHANGES,
    LAYOUTS,
    PLAIN,
    Case,
    Size,
    parameters,
)

LINKS = (1, 1.5, 2, 3, 4, 6, 9, 12.5, 18, 25, 35, 50, 70, 100, 200, 400)
"""The Gbit/s per GPU for which each schedule is timed again."""

TITLES = {
    "hybrid": "FSDP in a node, replicas between nodes",
    "fsdp": "FSDP over all GPUs",
    "replicated": "replicated parameters",
}


# The rows of `what-if`. It has the same for hybrid and replicated, scanned or not.
_OPTIONS = {option.label: option for option in advice.OPTIONS}
_OPTIONS["bytegrad"] = _OPTIONS["bytegrad"]._replace(arguments={"block": None})
_REPLICAS = {"8 bits": "8-bit gradients", "4 bits": "4-bit gradients"}
_REPLICAS |= {"bytegrad": "bytegrad", "powersgd": "powersgd, rank 4"}
_SHARDS = {"8 bits": "FSDP, 8 bits", "4 bits": "FSDP, 4-bit gradients"}


def what_if(found: Mapping[str, Any], case: Case, gbit: float, compute: float) -> float:
    """Return the seconds that `bagua-jax what-if` predicts, from those of compute."""
    cluster = planning.Cluster.parse(found["cluster"])
    there = network.preset(
        "ib400", *cluster.shape, ports=cluster.per_node, gpu=cluster.chip
    )
    crosses = there.nodes[:, None] != there.nodes
    rates = np.where(crosses, gbit * network.GBIT, there.bandwidth)
    shapes = jax.tree.leaves(parameters(Size(**found["size"]), case)[0])
    model = advice.stand_in(sum(math.prod(x.shape) for x in shapes))
    there = dataclasses.replace(there, bandwidth=rates)
    question = advice.Question(model, there, cluster.chip, compute)
    is_sharded = case.layout == "fsdp"
    usual = advice.usual(question, advice.FSDP if is_sharded else advice.ALL_REDUCE)
    if case.exchange == PLAIN:
        return usual.step
    option = _OPTIONS[(_SHARDS if is_sharded else _REPLICAS)[case.exchange]]
    return advice.predict(option, question, usual).step


def _rows(found: Mapping[str, Any]) -> dict[tuple[Case, float], dict[str, Any]]:
    """Return the rows in order, each with its ratio to plain and `what-if`'s time."""
    rows = {(Case(*row["case"]), row["gbit"]): dict(row) for row in found["rows"]}
    for (case, gbit), row in rows.items():
        plain = rows.get((case.plain, gbit), row)
        row["ratio"] = f"{row['ms'] / plain['ms']:.2f}" * (plain is not row)
        compute = (plain["ms"] - plain["waiting_ms"]) / 1e3
        row["what_if"] = 1e3 * what_if(found, case, gbit, compute)
    return dict(sorted(rows.items(), key=lambda item: _order(*item[0])))


def table(found: Mapping[str, Any]) -> str:
    """Tabulate each step next to the plain step of its layout."""
    head = "case,Gbit/s,ms,waiting,to plain,what-if,GB,GB sent,compile s,flags"
    lines = [head.split(",")]
    for (case, gbit), row in _rows(found).items():
        lines.append(
            [
                str(case),
                f"{gbit:g}",
                *(f"{row[key]:.0f}" for key in ("ms", "waiting_ms")),
                row["ratio"],
                f"{row['what_if']:.0f}",
                *(f"{row[key]:.2f}" for key in ("memory_gb", "between_gb")),
                "cached" if row["compile_s"] is None else f"{row['compile_s']:.0f}",
                row["flags"],
            ]
        )
    return (
        f"PREDICTION of XLA's cost model for {found['cluster']}, jax {found['jax']}\n"
        f"{columns(lines, '<>>>>>>>><')}\n"
        "Link, memory and bytes sent to other nodes are those of one GPU.\n"
        "what-if's ms start from the plain step's time without its waiting.\n"
        "Compiling is in CPU seconds, with the kernels of earlier rows cached."
    )


def markdown(found: Mapping[str, Any]) -> str:
    """Return the table of docs/planning.md, with a row for each step and link."""
    lines = [
        "| step | Gbit/s | ms by XLA | ms by `what-if` | time against plain | GB "
        "| seconds to compile |",
        "|---|" + "--:|" * 6,
    ]
    for (case, gbit), row in _rows(found).items():
        times = f"{row['ms']:.0f}", f"{row['what_if']:.0f}", row["ratio"]
        spent = f"{row['compile_s']:.0f}" if row["compile_s"] else ""
        cells = str(case), f"{gbit:g}", *times, f"{row['memory_gb']:.1f}", spent
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _order(case: Case, gbit: float) -> tuple:
    layout, exchange = [*LAYOUTS].index(case.layout), [*EXCHANGES].index(case.exchange)
    return not case.scanned, layout, -gbit, exchange


def draw(found: Mapping[str, Any], path: Path) -> None:
    """Plot the scanned steps against the speed of the link.

    Dots are compiled for their link. Lines are the best of these schedules on others.
    """
    with drawing() as plt:
        figure, panels = plt.subplots(1, 3, figsize=(10, 3.5), sharex=True, sharey=True)
        for panel, layout in zip(panels, LAYOUTS, strict=True):
            for k, name in enumerate(EXCHANGES):
                rows = [
                    r for r in found["rows"] if Case(*r["case"]) == (layout, name, True)
                ]
                if not rows:
                    continue
                color = "black" if name == PLAIN else f"C{k}"
                best = np.min([row["ms_on_links"] for row in rows], axis=0)
                label = "plain JAX" if name == PLAIN else name
                panel.loglog(LINKS, best, color=color, label=label)
                dots = [[row[key] for row in rows] for key in ("gbit", "ms")]
                panel.plot(*dots, "o", color=color, markersize=3.5)
            panel.set_title(TITLES[layout], fontsize=10)
            panel.set_xlabel("Gbit/s between nodes, per GPU")
            panel.set_xticks(ticks := (1, 4, 12.5, 50, 400), map("{:g}".format, ticks))
            if panel.lines:
                panel.legend()
        for axis in panels[0].xaxis, panels[0].yaxis:
            axis.set_minor_locator(plt.NullLocator())
        panels[0].yaxis.set_major_locator(plt.LogLocator(subs=(1, 2, 5)))
        panels[0].yaxis.set_major_formatter("{x:,g}")
        panels[0].set_ylabel("ms per step")
        figure.suptitle(f"A decoder's step on {found['cluster']}, predicted by XLA")
        studies.write(figure, path)
