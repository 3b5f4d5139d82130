"""Tables, figures and documentation of the comparison with public numbers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from bagua_jax.experiments._advice.reproduce import counts, tables
from bagua_jax.experiments._advice.reproduce.cells import Table
from bagua_jax.experiments._advice.reproduce.compare import Comparison, Errors
from bagua_jax.experiments._reports.drawing.figures import drawing
from bagua_jax.experiments._reports.terminal import Table as Grid

if TYPE_CHECKING:
    from rich.console import Console

__all__ = ["TOPOLOGY", "draw", "overview", "show", "to_json", "to_markdown"]

TOPOLOGY = (
    f"{counts.NODES} nodes x {counts.PER_NODE} GPUs, hierarchical: each node averages "
    f"in full precision, then the {counts.NODES} nodes communicate. Bytes are per "
    "node. allreduce, DDP and Horovod use one ring over all GPUs, which enters each "
    "node once."
)

# --- numbers as text ------------------------------------------------------------------


def _format_number(value: float) -> str:
    return f"{value:.3g}" if value < 1000 else f"{value:.0f}"


def _format_cell(predicted: float, published: float) -> str:
    error = round(100 * (predicted / published - 1))
    return f"{_format_number(predicted)} / {published:g} ({error:+d})"


def _format_errors(errors: Errors | None) -> str:
    if errors is None:
        return "not possible: only these cells determine a constant"
    values = (errors.median, errors.mean, errors.percentile_90, errors.maximum)
    parts = (f"{100 * value:.1f}" for value in values)
    return " | ".join(parts) + f" | {errors.cells}"


def _is_listed_exception(table: Table, system: str, row: float) -> bool:
    return bool({(system, row), (system, None)} & set(table.exceptions))


def _describe_constants(table: Table, found: Comparison) -> Iterable[str]:
    for name, value in found.constants.items():
        constant = table.constants[name]
        size = f"{value:.3g} {constant.unit}".strip()
        yield f"{constant.symbol} = {size}: {constant.meaning}"


def _format_points(values: Sequence[float], unit: str) -> str:
    return ", ".join(f"{value:.3g} {unit}" for value in values) or "never"


def _error_rows(table: Table, found: Comparison) -> list[tuple[str, Errors | None]]:
    number = len(found.constants)
    rows: list[tuple[str, Errors | None]] = [
        (f"{number} constants fitted", found.fitted),
        ("one algorithm left out, each predicted from the others", found.algorithm_out),
    ]
    if table.telling != table.rows:
        named = ", ".join(f"{row:g}" for row in table.telling)
        label = f"{number} constants fitted; {named} {table.row_unit}"
        rows.insert(1, (label, found.telling))
    rows += [
        (f"without {label} {table.row_unit}, predicted there", errors)
        for label, errors in found.row_out.items()
    ]
    return rows + [*found.baselines.items()]


# --- the terminal ---------------------------------------------------------------------


def show(table: Table, found: Comparison, console: Console) -> None:
    """Print the cells of a table, its constants, and its errors."""
    from rich.text import Text

    console.rule(Text(table.title, "bold"))
    console.print(f"predicted / published (error in %). {table.note}")
    rows = []
    for j, system in enumerate(table.published):
        cells = []
        for i, row in enumerate(table.rows):
            cell = _format_cell(found.predicted[i, j], table.cells[i, j])
            is_flagged = _is_listed_exception(table, system, row)
            cells.append(Text(f"{cell} *", "dim") if is_flagged else cell)
        rows.append([system, *cells])
    console.print(
        Grid(["", *(f"{row:g} {table.row_unit}" for row in table.rows)], rows)
    )
    for (system, row), reason in table.exceptions.items():
        where = "" if row is None else f" at {row:g} {table.row_unit}"
        console.print(f"* {system}{where}: {reason}", style="dim")
    for line in _describe_constants(table, found):
        console.print(f"fitted: {line}")
    for line in table.stated:
        console.print(f"stated: {line}")

    rows = []
    for label, errors in _error_rows(table, found):
        parts = _format_errors(errors).split(" | ")
        rows.append([label, *parts] if errors else [f"{label}: {parts[0]}"])
    headers = ["relative errors, %", "median", "mean", "90th", "max", "cells"]
    console.print(Grid(headers, rows))
    right, pairs, wrong = found.orders
    console.print(f"order of pairs right: {right} of {pairs}")
    for row, first, second in wrong:
        console.print(
            f"  wrong at {row:g} {table.row_unit}: published {first} below {second}",
            style="dim",
        )
    for pair, (public, own) in found.crossovers.items():
        console.print(
            f"{pair} cross: published {_format_points(public, table.row_unit)}, "
            f"predicted {_format_points(own, table.row_unit)}"
        )


def overview(found: Mapping[str, Comparison], console: Console) -> None:
    """Print the errors of each table: fitted, out of sample, and without a fit."""
    rows = ([name, *_overview_cells(tables.load(name), r)] for name, r in found.items())
    title = "errors in %: fitted; out of sample; without a fit"
    console.print(Grid(_OVERVIEW_HEADERS, rows, title=title))


# --- JSON and figures -----------------------------------------------------------------


def to_json(table: Table, found: Comparison) -> dict[str, Any]:
    """Return all numbers of a comparison as a JSON-serializable dict."""
    exceptions = [
        {"system": system, "row": row, "reason": reason}
        for (system, row), reason in table.exceptions.items()
    ]

    def by_system(values: np.ndarray) -> Mapping[str, list[float]]:
        return dict(zip(table.published, values.T.tolist(), strict=True))

    return {
        "title": table.title,
        "source": tables.published()["source"],
        "topology": TOPOLOGY,
        "unit": table.unit,
        "row_unit": table.row_unit,
        "rows": list(table.rows),
        "published": {k: list(v) for k, v in table.published.items()},
        "predicted": by_system(found.predicted),
        "relative_error": by_system(found.errors),
        "sent": {
            system: table.exchange(system, table.rows[-1])._asdict()
            for system in table.published
        },
        "constants": dict(found.constants),
        "stated": list(table.stated),
        "fitted": found.fitted._asdict(),
        "fitted_where_constants_matter": found.telling._asdict(),
        "one_algorithm_left_out": found.algorithm_out._asdict(),
        "rows_left_out": {k: v and v._asdict() for k, v in found.row_out.items()},
        "nothing_fitted": {k: v._asdict() for k, v in found.baselines.items()},
        "orders": found.orders._asdict(),
        "crossovers": {
            pair: {"published": list(public), "predicted": list(own)}
            for pair, (public, own) in found.crossovers.items()
        },
        "exceptions": exceptions,
        "left_out": dict(table.left_out),
        "choices_after_seeing_the_data": list(table.choices),
        "misses": list(table.misses),
    }


_MARKERS = "osD^vP*Xd"


def draw(table: Table, found: Comparison, path: Path) -> None:
    """Plot published values on predicted curves, and the error of each cell."""
    from bagua_jax.experiments import studies

    names, rows = list(table.published), np.array(table.rows, float)
    with drawing() as plt:
        figure, (left, right) = plt.subplots(1, 2, figsize=(11, 4.6))
        if len(rows) > 2:
            _plot_curves(left, table, found, rows, names)
        else:
            _plot_points(left, table, found, rows, names)
        cells = 100 * found.errors
        height = np.arange(len(names))[::-1]
        for i, row in enumerate(rows):
            shift = 0.28 - 0.56 * i / (len(rows) - 1)
            shade = str(0.0 + 0.62 * i / (len(rows) - 1))
            label = f"{row:g} {table.row_unit}"
            style = {"marker": _MARKERS[i], "color": shade, "linestyle": "none"}
            right.plot(cells[i], height + shift, **style, label=label)
        right.axvspan(-5, 5, color="#e8e8e8", zorder=0)
        right.axvline(0, color="black", linewidth=0.8)
        right.set_yticks(height, names)
        right.set_xlabel("predicted / published - 1, % (band: 5 %)")
        right.set_title("error of every cell")
        right.legend(fontsize=8)
        studies.write(figure, path)


def _plot_curves(axes, table, found, rows, names) -> None:
    spacing = np.linspace if rows.min() == 0 else np.geomspace
    fine = rows if table.row_unit == "GPUs" else spacing(rows.min(), rows.max(), 200)
    for j, name in enumerate(names):
        style = {"marker": _MARKERS[j], "markersize": 6}
        (curve,) = axes.plot(
            fine, [table.predict(found.constants, name, float(row)) for row in fine]
        )
        style["color"] = curve.get_color()
        axes.plot(rows, table.cells[:, j], linestyle="none", **style)
        axes.plot([], [], linestyle=curve.get_linestyle(), label=name, **style)
    axes.legend(fontsize=8, ncols=2)
    if rows.min() > 0:
        axes.set_xscale("log")
        axes.set_xticks(rows, [f"{row:g}" for row in rows])
        axes.minorticks_off()
    axes.set_yscale("log")
    axes.set_xlabel(table.row_unit)
    axes.set_ylabel(table.unit)
    axes.set_title("lines: predicted; marks: published")


def _plot_points(axes, table, found, rows, names) -> None:
    height = np.arange(len(names))[::-1]
    for i, row in enumerate(rows):
        shift = 0.15 - 0.3 * i / (len(rows) - 1)
        style = {"marker": _MARKERS[i], "markersize": 7, "linestyle": "none"}
        face = "black" if i == 0 else "0.55"
        label = f"{row:g} {table.row_unit}"
        axes.hlines(
            height + shift, table.cells[i], found.predicted[i], color=face, linewidth=1
        )
        axes.plot(
            table.cells[i],
            height + shift,
            color=face,
            label=f"{label}, public",
            **style,
        )
        axes.plot(
            found.predicted[i],
            height + shift,
            color=face,
            markerfacecolor="white",
            label=f"{label}, predicted",
            **style,
        )
    axes.set_yticks(height, names)
    axes.set_xlabel(table.unit)
    axes.set_xlim(left=0)
    axes.set_title("filled: published; open: predicted")
    axes.legend(fontsize=8)


# --- the page -------------------------------------------------------------------------

_PAGE = """\
# BAGUA's evaluation, predicted

*Written by `bagua-jax reproduce --docs experiments`.*

Do the bytes of our compiled programs explain the times that BAGUA published? This page
**predicts** the four tables of its tutorials, each with at most two fitted constants. Bandwidth
is explained to the reading error; latency only in part. Errors are in %:

| {heads} |
|---|---:|---|---:|---:|---:|---:|---:|---:|---:|
{overview}

- Published numbers: {source}; {reading}. A perfect model would therefore have a median
  error of 1.7 %. Cluster: {cluster}. We ran nothing on it.
- Topology: {topology}
- DDP, Horovod and BytePS are not our programs: formulas give their bytes.
- The form of the model was chosen after seeing the data, so the fitted errors are optimistic.
  [reproduce.json](reproduce.json) lists these choices, every cell, the constants and the known misses.
  [counts.json](../bagua_jax/experiments/_advice/reproduce/counts.json) has the traffic of five full-size models.

## The model

$$T = \\max\\Big(\\frac{{V}}{{g B}},\\; c + \\frac{{V}}{{C}} + d\\,\\big(n_b H + \\tfrac{{2 V_c}}{{W}}\\big)\\Big)$$

In each step, $V$ bytes leave a node, $V_c$ of them through the busiest connection, in $n_b$
buckets with $H$ sequential hops each. $B$ is the bandwidth per node, $g$ the share of it
that payloads get, $d$ the added one-way latency, $c$ the compute time, $C$ the rate at which a
host copies data and passes them to TCP, and $W$ the bytes in flight on a connection. Transfers
overlap with compute; host work and latency do not. Compression takes no time;
`tables.CODEC` accepts measured values.
"""  # noqa: E501


def to_markdown() -> str:
    """Return the page of all tables; its figures are in ``figures/``."""
    public = tables.published()
    found = {name: tables.compared(name) for name in tables.TABLES}
    head = _PAGE.format(
        source=public["source"],
        reading=public["reading"],
        cluster=public["cluster"],
        topology=TOPOLOGY,
        heads=" | ".join(_OVERVIEW_HEADERS),
        overview="\n".join(_overview_rows(found)),
    )
    parts = (_table_section(tables.load(name), found[name]) for name in tables.TABLES)
    return head + "".join(parts)


_OVERVIEW_HEADERS = (
    "table",
    "cells",
    "constants",
    "median",
    "mean",
    "90th",
    "max",
    "one algorithm left out: median, max",
    "without a fit: median, max",
    "order of pairs",
)


def _overview_cells(table: Table, result: Comparison) -> list[str]:
    """Return a row of the overview, without the table's name; errors in %."""
    fitted, out = result.fitted, result.algorithm_out
    free = next(iter(result.baselines.values()))
    values = (fitted.median, fitted.mean, fitted.percentile_90, fitted.maximum)
    right, pairs, _ = result.orders
    return [
        f"{fitted.cells}",
        ", ".join(table.constants[key].symbol for key in result.constants),
        *(f"{100 * value:.1f}" for value in values),
        f"{100 * out.median:.1f}, {100 * out.maximum:.0f}",
        f"{100 * free.median:.1f}, {100 * free.maximum:.0f}",
        f"{right} of {pairs}",
    ]


def _overview_rows(found: Mapping[str, Comparison]) -> Iterable[str]:
    for name, result in found.items():
        parts = (f"[{name}](#{name})", *_overview_cells(tables.load(name), result))
        yield f"| {' | '.join(parts)} |"


def _table_section(table: Table, found: Comparison) -> str:
    lines = [
        f"\n## {table.name}",
        f"\n{table.title}. Fitted:\n",
        *(f"- {line}." for line in _describe_constants(table, found)),
        f"\n![{table.title}](figures/reproduce_{table.name}.png)\n",
    ]
    return "\n".join(lines)
