"""The table and the sentences with which ``bagua-jax what-if`` gives its advice."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

from bagua_jax.experiments._advice import advice, baseline, gpu_memory, losses
from bagua_jax.experiments._advice.advice import Question, Row
from bagua_jax.experiments._reports.terminal import Table, human_bytes
from bagua_jax.experiments._reports.time_and_bytes import hosts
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
    """Tabulate the plain step and the options."""
    sent = "bytes between nodes" if question.there.num_nodes > 1 else "bytes per GPU"
    cells = [
        [
            row.option.label,
            human_bytes(row.sent),
            f"{1e3 * row.step:,.{0 if row.step > 0.1 else 1}f}",
            _loss(row.option.loss),
            row.option.loss.basis if row.option.loss else "",
            _times(row.gain),
            _times(row.net_gain) if row.fits else "no room",
        ]
        for row in rows
    ]
    took = "ms /step" if question.compute else "ms of communication"
    headers = ["algorithm", f"{sent} /step", took, "% more loss", "from"]
    headers += ["gain /step", "at equal loss"] * bool(question.compute)
    return Table(headers, [row[: len(headers)] for row in cells], left=["from"])


def memory_table(rows: Sequence[Row], question: Question) -> Table:
    """Tabulate the GB on a GPU."""
    cells = [(x.option.label, question.shards(x.option), x.memory) for x in rows]
    return gpu_memory.table(cells, question.budget)


def memory_caption(question: Question) -> str:
    """State the assumptions of :func:`memory_table`."""
    dtype = "float32 parameters" if question.model.copies > 1 else "the task's dtypes"
    return (
        f"With {dtype}, AdamW and a donated state. {question.budget} shards: the GPUs "
        "that share one model; the times above are of that layout."
    )


def shards_caption(rows: Sequence[Row]) -> str:
    """Name the rows that fit with :func:`bagua_jax.sharded`; empty if none does."""
    labels = [row.option.label for row in rows if row.fits and row.option.is_by_shard]
    return bool(labels) * (
        f"These rows use bagua_jax.sharded(algorithm, shardings): {'; '.join(labels)}. "
        "A node is then one worker, and a GPU exchanges only its shards, and keeps "
        "only their state."
    )


def evidence(rows: Sequence[Row]) -> str:
    """Name the runs behind each cost in loss."""
    labels: dict[str, list[str]] = {}
    for row in rows:
        if row.option.loss and row.option.loss.evidence:
            labels.setdefault(row.option.loss.evidence, []).append(row.option.label)
    return "\n".join(f"{' / '.join(own)}: {text}." for text, own in labels.items())


def caption(rows: Sequence[Row], question: Question) -> str:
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
    if question.compute:
        parts.append(
            "Plain JAX and the rows with bits overlap their messages with compute, as "
            "on accelerators. Algorithms exchange after the backward pass."
        )
        if beside := [row.option.label for row in rows if row.option.background]:
            parts.append(f"These rows use background=True: {'; '.join(beside)}.")
        elif any(row.option.is_local for row in rows):
            least = f"{baseline.MIN_GAIN - 1:.0%}"
            why = f"gains {least}" if question.host.has_room else "fits into a host"
            parts.append(f"No row uses background=True, because none {why} with it.")
        if any(row.option.is_local for row in rows):
            parts.append(hosts.ASSUMPTIONS)
        parts.append(
            f"Gains are over the {rows[0].option.label}. at equal loss: with "
            f"{losses.TOKENS_PER_PERCENT - 1:.0%} more tokens for each 1% of loss, the "
            "upper end of an extrapolated range, and any first steps in lockstep."
        )
    return " ".join(parts)


def verdict(rows: Sequence[Row], question: Question) -> str:
    """Advise an option, or the plain step, which is the first row."""
    plain = "FSDP" if rows[0].option.sharded else "all-reduce"
    if not any(row.fits for row in rows):
        sharded = functools.partial(advice.plain_footprint, question.model)
        return (
            "The model does not fit on these GPUs: even FSDP needs "
            f"{rows[0].memory.total / gpu_memory.GB:,.0f} GB on each. "
            + gpu_memory.gpus_needed(sharded, question.budget, question.per_node)
        )
    if not question.compute:
        return (
            "No advice without a compute time: these times are communication alone, "
            "which overstates every gain. Add --compute with the seconds of a step on "
            f"one GPU. The {plain} takes {rows[0].step:.3g} s."
        )
    chosen = advice.best(rows)
    if chosen is None or chosen.option.loss is None:
        too_large = _gain_with_more_room(rows, question)
        return (
            f"Keep the {plain}. It is predicted to add "
            f"{rows[0].step / question.compute - 1:.0%} to a step, and no algorithm "
            f"with a known loss {'fits and ' if too_large else ''}gains "
            f"{baseline.MIN_GAIN - 1:.0%} at equal loss. "
            + _layout(rows[0])
            + too_large
            + _left_out(rows)
        )
    text = (
        f"Use {chosen.option.label}. A step is predicted to be {chosen.gain:.2f} times "
        f"as fast as with the {rows[0].option.label}"
    )
    if share := question.first_share(chosen.option):
        text += (
            f", and the run {chosen.run_gain:.2f} times: train its first {share:.0%} "
            "as before"
        )
    loss = chosen.option.loss
    text += (
        f". It costs {_loss(loss)}% more loss ({loss.basis or 'exact'}), which leaves "
        f"an estimated gain of {chosen.net_gain:.2f}."
    )
    text += f" {_layout(chosen)}"
    if chosen.option.background:
        memory = human_bytes(question.host.memory)
        text += f" Each host needs up to {memory} of memory for the background."
    if chosen.option.evidence in losses.LOCAL_STEPS:
        text += " The papers tuned their learning rates, and began without lockstep."
    return text + _left_out(rows)


def _left_out(rows: Sequence[Row]) -> str:
    """Say that the table has rows with FSDP, if they were no candidates."""
    if len(advice.candidates(rows)) == len(rows):
        return ""
    return (
        " This advice leaves out the rows with FSDP. If you can shard the model over "
        "all GPUs, add --fsdp."
    )


def _gain_with_more_room(rows: Sequence[Row], question: Question) -> str:
    """Name the smallest row that is not advised only because it does not fit."""
    good = [x for x in rows if advice.best([rows[0], x._replace(fits=True)])]
    if not good:
        return ""
    row = min(good, key=lambda x: x.memory.total)
    text = (
        f" {row.option.label} would gain {row.net_gain:.2f}, but needs "
        f"{row.memory.total / gpu_memory.GB:,.1f} GB."
    )
    if not row.option.sharded:
        return text

    def footprint_on(gpus: int) -> gpu_memory.Footprint:
        plain = advice.plain_footprint(question.model, gpus)
        return dataclasses.replace(plain, temporary=row.memory.temporary)

    needed = gpu_memory.gpus_needed(footprint_on, question.budget, question.per_node)
    return f"{text} {needed}"


def _layout(row: Row) -> str:
    needs = f"needs {row.memory.total / gpu_memory.GB:,.1f} GB, plus activations."
    if row.option.sharded or row.option.in_nodes:
        where = "over all GPUs" if row.option.sharded else "inside each node"
        return f"Shard the model {where}; a GPU then {needs}"
    return f"A GPU {needs}"


def facts(rows: Sequence[Row], question: Question) -> dict[str, Any]:
    """Return the prediction for JSON."""
    chosen = advice.best(rows) if question.compute else None
    advised = chosen or rows[0]
    return {
        "prediction": True,
        "title": title(question),
        "network": str(question.there),
        "advice": advised.option.label if question.compute and advised.fits else None,
        "rows": [
            {key: x for key, x in row._asdict().items() if key != "memory"}
            | gpu_memory.facts(row.memory, question.budget)
            | {"shards": question.shards(row.option)}
            | {"option": row.option.label, "net_gain": row.net_gain}
            | {"loss_percent": row.option.loss and row.option.loss.likely}
            | {"loss": row.option.loss and row.option.loss._asdict()}
            | {"background": row.option.background}
            for row in rows
        ],
    }


def _loss(cost: losses.Cost | None) -> str:
    if cost is None or not cost.basis:
        return "none" if cost else "unknown"
    ends = (f"{round(x, 1) + 0:.1f}" for x in (cost.low, cost.high))
    return " to ".join(dict.fromkeys(ends))


def _times(gain: float | None) -> str:
    return "" if gain is None else f"{gain:.2f}"
