"""Replace the costs that an algorithm states by those of the steps that a run took."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from bagua_jax import wire
from bagua_jax.experiments._costs import links, origins, timetable
from bagua_jax.experiments._step.run_parts import RunParts


def with_timetable(
    stated: Mapping[str, Any],
    text: str | None,
    parts: RunParts,
    counts: Sequence[int],
    coins: bool = False,
) -> dict[str, Any]:
    """Add the costs of each step, and correct the means that do not fit them.

    Args:
        stated: any ``link_facts``, and ``wire_facts`` under the key ``wire``.
        text: the program of the latter.
        parts: of the run.
        counts: for each step, the number of updates before it.
        coins: whether to count what the run's coins have drawn.
    """
    facts = dict(stated)
    if expected := links.expected(parts, counts, coins):
        facts[origins.KEY] = dict.fromkeys(expected, origins.EXPECTED)
    if parts.run.link and "uplink" in links.expected(parts, counts):
        timed = {origins.SIMULATED: origins.EXPECTED}  # before any coin was tossed
        facts[origins.KEY] = facts.get(origins.KEY, {}) | timed
    found = links.timetable(parts, coins)
    if found is None:
        return facts
    order = found.table.order[counts]
    warmup = int(np.searchsorted(counts, found.table.warmup_steps))
    period = found.table.period
    table = {"order": timetable.packed(order), "warmup_steps": warmup}
    table["period"] = period or 1
    # Where the stated shares hold, a mean step stays that of whole periods.
    phases = {"warmup_": order[:warmup], "": [] if period else order[warmup:]}
    shares = {
        prefix: np.bincount(kinds, minlength=len(found.kinds)) / len(kinds)
        for prefix, kinds in phases.items()
        if len(kinds)
    }
    if None not in (rounds := [kind.work[2] for kind in found.kinds]):
        table["rounds"] = rounds
    gradients = [kind.work[:2] for kind in found.kinds]
    if not period and len({*gradients}) > 1 and all(None not in x for x in gradients):
        table["gradients"] = [[*x] for x in gradients]
    for link in "uplink", "downlink":
        sizes = [getattr(kind.links, link) for kind in found.kinds]
        if None in (facts.get(f"{link}_bytes_per_worker"), *sizes):
            continue
        table[f"{link}_bytes"] = sizes
        for prefix, share in shares.items():
            facts[f"{prefix}{link}_bytes_per_worker"] = float(share @ sizes)
        if "" in shares:
            mean_parts = _mean_parts(
                [kind.parts[link] for kind in found.kinds], shares[""]
            )
            facts["link_parts"] = facts["link_parts"] | {link: mean_parts}
    if text and (sent := facts["wire"]):
        records = sent["collectives"]
        weights = found.table.executions(text)
        weights = np.where(np.isnan(weights), [x["weight"] for x in records], weights)
        table["bytes"] = [_weighted(records, row).bytes_per_worker for row in weights]
        table["collectives"] = [
            [[k, x] for k, x in enumerate(row) if x] for row in weights.tolist()
        ]
        sent = facts["wire"] = dict(sent)
        if warmup < len(order):  # a longer warm-up keeps its stated length
            sent["warmup_steps"] = warmup
        for prefix, share in shares.items():
            mean = _weighted(records, share @ weights)
            sent[f"{prefix}collectives"] = mean.records()
            sent[f"{prefix}bytes_per_worker"] = mean.bytes_per_worker
            if not prefix:
                sent["messages_per_worker"] = mean.messages_per_worker
    return facts | {timetable.KEY: table}


def before_training(
    sent: Mapping[str, Any], text: str | None, parts: RunParts
) -> dict[str, Any]:
    """Return the traffic between peers that a summary will have, given its means."""
    summary = {"wire": sent}
    if all(x["weight"] >= 1 for x in sent.get("collectives", ())):
        return summary
    return with_timetable(summary, text, parts, range(parts.run.steps))


def _weighted(records: Sequence[dict[str, Any]], weights: np.ndarray) -> wire.WireCount:
    pairs = zip(records, weights.tolist(), strict=True)
    return wire.WireCount.from_records(x | {"weight": weight} for x, weight in pairs)


def _mean_parts(parts: Sequence[links.Parts], shares: np.ndarray) -> links.Parts:
    lines = dict.fromkeys(line for own in parts for line in own)
    means = {x: float(shares @ [own.get(x, 0) for own in parts]) for x in lines}
    return {line: size for line, size in means.items() if size}
