"""The table and the sentences with which ``bagua-jax what-if`` gives its advice."""

from collections.abc import Sequence
from typing import Any

from bagua_jax.experiments._costs import advice, baseline
from bagua_jax.experiments._costs.advice import Question, Row
from bagua_jax.experiments._reports.report import human_bytes
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.network import GBIT


def title(question: Question) -> str:
    """Describe the model, the cluster and its network."""
    there = question.there
    text = f"{question.parameters:,} parameters on {there.num_nodes} x "
    text += f"{question.per_node} {question.gpu}"
    if there.num_nodes > 1:
        cards = f"{there.ports} card{'s' * (there.ports > 1)}"
        text += f", network {there.name} with {cards} per node"
    return text + f", {question.compute:g} s of compute per step" * bool(
        question.compute
    )


def table(rows: Sequence[Row], question: Question) -> Table:
    """Tabulate the usual all-reduce and the options."""
    sent = "bytes between nodes" if question.there.num_nodes > 1 else "bytes per GPU"
    cells = [
        [
            _label(row),
            human_bytes(row.sent),
            f"{1e3 * row.step:,.{0 if row.step > 0.1 else 1}f}",
            _loss(row),
            *map(_times, (row.gain, row.run_gain, row.net_gain)),
        ]
        for row in rows
    ]
    if not question.compute:
        headers = ["algorithm", f"{sent} /step", "ms of communication", "measured loss"]
        return Table(headers, [row[:4] for row in cells])
    headers = ["algorithm", f"{sent} /step", "ms /step", "measured loss"]
    return Table([*headers, "gain /step", "gain /run", "at equal loss"], cells)


def caption(question: Question) -> str:
    """Explain the columns, and state the assumptions."""
    there, parts = question.there, []
    crosses = there.num_nodes > 1
    if crosses:
        parts.append("Bytes are those of a whole node.")
    if question.has_levels:
        parts.append("Algorithms apply between nodes.")
    if there.nccl and there.nccl.port_limit < there.bandwidth[0, -1] * crosses:
        parts.append(
            f"NCCL's sockets fill {there.nccl.port_limit / GBIT:.0f} Gbit/s of a card; "
            "for RoCE or InfiniBand use --network ib100 and above."
        )
    parts.append(
        "measured loss: above AdamW's at equal tokens, for 8 workers and a transformer "
        "of 30,720 parameters; yours may differ."
    )
    if question.compute:
        parts.append(
            f"Gains are over the {baseline.NAME}, which overlaps with the backward "
            f"pass. gain /run: local steps begin after {question.synchronous:.0%} of "
            "the run (--synchronous). at equal loss: with "
            f"{advice.TOKENS_PER_PERCENT - 1:.0%} more tokens for each 1% of loss."
        )
    return " ".join(parts)


def verdict(rows: Sequence[Row], question: Question) -> str:
    """Advise an option, or the usual all-reduce, which is the first row."""
    if not question.compute:
        return (
            "No advice without a compute time: these times are communication alone, "
            "which overstates every gain. Add --compute with the seconds of a step on "
            f"one GPU. The all-reduce takes {rows[0].step:.3g} s."
        )
    chosen = advice.best(rows)
    if chosen is None or chosen.option is None:
        return (
            "Keep the all-reduce. It is predicted to add "
            f"{rows[0].step / question.compute - 1:.0%} to a step, and no algorithm "
            f"with a measured loss gains {baseline.MIN_GAIN - 1:.0%} at equal loss."
        )
    text = (
        f"Use {_label(chosen)}. A step is predicted to be {chosen.gain:.2f} times as "
        f"fast as with the {baseline.NAME}"
    )
    if chosen.option.is_local and question.synchronous:
        text += (
            f", and the run {chosen.run_gain:.2f} times: train its first "
            f"{question.synchronous:.0%} as before, as our study did"
        )
    return (
        f"{text}. It cost {chosen.option.loss}% of loss where we measured it, which "
        f"leaves an estimated gain of {chosen.net_gain:.2f}."
    )


def facts(rows: Sequence[Row], question: Question) -> dict[str, Any]:
    """Return the prediction for JSON."""
    chosen = advice.best(rows) if question.compute else None
    return {
        "prediction": True,
        "title": title(question),
        "network": str(question.there),
        "advice": _label(chosen or rows[0]) if question.compute else None,
        "rows": [
            row._asdict()
            | {"option": _label(row), "net_gain": row.net_gain}
            | {"loss_percent": row.option.loss if row.option else 0.0}
            for row in rows
        ],
    }


def _label(row: Row) -> str:
    return row.option.label if row.option else baseline.NAME


def _loss(row: Row) -> str:
    loss = row.option.loss if row.option else 0.0
    return "not measured" if loss is None else f"+{loss}%" if loss else "none"


def _times(gain: float | None) -> str:
    return "" if gain is None else f"{gain:.2f}"
