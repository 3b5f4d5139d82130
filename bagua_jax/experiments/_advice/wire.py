"""Traffic of an experiment's algorithms, before and after compilation."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from rich.text import Text

from bagua_jax import planning, wire
from bagua_jax.experiments._advice.lowering import Place, lower_each
from bagua_jax.experiments._config import ExperimentConfig, Run
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments._step.counting import warmup_steps


class Sent(NamedTuple):
    """Traffic of a worker in one step of an algorithm."""

    label: str
    phase: str  # "in the long run" or "warm-up"
    steps: int | None  # length of the phase; None: until the end
    comparison: wire.WireComparison


def make(
    config: ExperimentConfig, place: Place, say: Callable[[str], None]
) -> tuple[list[Sent], list[str]]:
    """Compare the traffic of each algorithm's step before and after compilation.

    Args:
        config: an experiment; ``place`` determines the number of workers.
        place: the devices.
        say: called with the label of the next algorithm.

    Returns:
        Rows by algorithm, with an extra row for a warm-up whose traffic differs, and an
        error message for each algorithm that failed.

    Raises:
        ConfigError: if the config does not support that many workers, or there are too
            few host devices.
        RunError: if the task fails, or the cluster's compiler is not installed.
    """
    rows: list[Sent] = []

    def compare(run: Run, lowered: jax.stages.Lowered) -> None:
        before, sent = lowered.as_text(debug_info=True), _compile_hlo(lowered, place)
        steady = wire.compare(before, sent)
        first = wire.compare(wire.in_warmup(before), wire.in_warmup(sent))
        rows.append(Sent(run.label, "in the long run", None, steady))
        steps = warmup_steps(run.algorithm.arguments)
        if steps and first != steady:
            rows.append(Sent(run.label, "warm-up", steps, first))

    return rows, lower_each(config, place, compare, say)


def _compile_hlo(lowered: jax.stages.Lowered, place: Place) -> str:
    """Return optimized HLO for the cluster or for host devices."""
    if place.cluster:
        return planning.compile_lowered(lowered, place.cluster).as_text()
    # Compile faster; the optimization level does not affect the collectives.
    quick: Any = {"xla_backend_optimization_level": 0}
    return lowered.compile(quick).as_text() or ""


def table(rows: Sequence[Sent], place: Place) -> Table:
    """Tabulate rows of :func:`make`."""
    columns = ["intended messages", "intended bytes"]
    columns += ["compiled messages", "compiled bytes"]
    if place.nodes is not None:
        columns += ["inside a node", "between nodes"]
    shown = []
    for row in rows:
        before, sent = row.comparison.intended, row.comparison.compiled
        numbers = [before.messages_per_worker, before.bytes_per_worker]
        numbers += [sent.messages_per_worker, sent.bytes_per_worker]
        if place.nodes is not None:
            numbers += [sent.bytes_inside(place.nodes), sent.bytes_between(place.nodes)]
        label = f"  its first {row.steps} steps" if row.steps else row.label
        changes = "; ".join(
            name + f" ({more:+,.0f} bytes)" * (abs(more) >= 0.5)
            for name, more in row.comparison.differences.items()
        )
        cells = (f"{x:,.0f}" if x > 999 else f"{x:,.4g}" for x in numbers)
        shown.append([Text(label, "bold"), *cells, changes or "nothing"])
    changed = "changed by the compiler"
    return Table(["algorithm", *columns, changed], shown, words={changed})


def facts(rows: Sequence[Sent], place: Place) -> list[dict[str, Any]]:
    """Return the rows as dicts for JSON output, including every collective."""

    def to_json(counted: wire.WireCount) -> dict[str, Any]:
        found: dict[str, Any] = {
            "bytes_per_worker": counted.bytes_per_worker,
            "messages_per_worker": counted.messages_per_worker,
        }
        if place.nodes is not None:
            found["bytes_inside_node"] = counted.bytes_inside(place.nodes)
            found["bytes_between_nodes"] = counted.bytes_between(place.nodes)
        kept = ("kind", "dtype", "operands", "operand_bytes", "group_size")
        kept += ("bytes_sent", "weight", "asynchronous", "path")
        found["collectives"] = [
            {name: getattr(c, name) for name in kept} for c in counted.collectives
        ]
        return found

    return [
        {
            "algorithm": row.label,
            "phase": row.phase,
            "steps": row.steps,
            "intended": to_json(row.comparison.intended),
            "compiled": to_json(row.comparison.compiled),
            "differences_in_bytes": row.comparison.differences,
        }
        for row in rows
    ]
