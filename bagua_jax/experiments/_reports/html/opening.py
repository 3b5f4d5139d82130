"""The sentences that open a report: which setting was best, and by which measure."""

from collections.abc import Iterable, Mapping, Sequence

from bagua_jax.experiments._reports.quality import direction, percent
from bagua_jax.experiments._reports.quality.curves import words
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.time_and_bytes import simulated, traffic


def sentences(
    table: Standings,
    rose: Mapping[str, str],
    networks: Mapping[str, str] | None = None,
) -> list[str]:
    """Summarize the settings of one contest.

    Args:
        table: the settings.
        rose: :func:`.curves.ended_above` of each.
        networks: for each network that was asked about, the axis with its seconds.
    """
    valid = table.valid
    if not valid:
        return ["No run ended with finite numbers."]
    best = table.best_of(valid)
    unranked = table.unranked(valid)
    metric = words(table.metric, table.runs)
    if valid[1:] and not direction.sign(table.metric):
        return []
    if not best:
        return [f"No run ended with a {metric}."]
    ends = {name: _value(table, table.result(name)[0]) for name in valid}
    warnings = [f"{_inline(table, name)} {rose[name]}." for name in valid if rose[name]]
    runs = table.groups[best]
    if len(table.settings) == 1:
        settings = runs[0].settings
        place = "simulated workers" if settings["where"] == "simulate" else "workers"
        count = settings.get("workers", 1)
        return [f"On {count} {place}: {metric} {ends[best]}.", *warnings]
    gaps = table.behind_best(valid)
    equals = best, *table.same_as(best, gaps)
    winners = [x for x in valid if x in equals or (x in gaps and ends[x] == ends[best])]
    mean = f" (mean of {len(runs)} seeds)" * (len(runs) > 1)
    lines = [
        f"Of {len(table.settings)} settings, {_listed(table, winners)} ended with "
        f"the best {metric}, {ends[best]}{mean}."
    ]
    gaps = {name: gap for name, gap in gaps.items() if name not in winners}
    if len(runs) > 1 and gaps:
        name, gap = min(gaps.items(), key=lambda pair: abs(pair[1].mean))
        unit = " points" if table.factor else ""
        size = gap.text(table.metric, table.factor or 1)
        verdict = f"differs by {size}{unit} (95 % interval, seed by seed)"
        lines.append(f"The next, {_inline(table, name)}, {verdict}.")
    if unranked:
        lines.append(f"Not ranked, with only one seed: {_listed(table, unranked)}.")
    ranked = table.only({*valid} - {*unranked})
    return [*lines, *warnings, *_costs(ranked, networks or {})]


def _costs(table: Standings, networks: Mapping[str, str]) -> list[str]:
    """Say which of the leading settings reached their common value most cheaply."""
    leaders = table.leaders()
    if leaders is None:
        return []
    lines = []
    if behind := [name for name in table.settings if name not in leaders.settings]:
        lines.append(f"Too far behind to compare costs: {_listed(table, behind)}.")
    needed = [leaders.result(name, "steps")[0] for name in leaders.settings]
    if len(needed) < 2 or not all(needed):
        return lines
    has_server = traffic.has_server(table.runs)
    on_links = has_server or traffic.records_links(table.runs)
    sent = "uplink+downlink" if on_links else "bytes"
    if fewest := _cheapest(leaders, sent):
        lines.append(
            f"To a {words(table.metric, table.runs)} that "
            f"{'the others' if behind else 'all'} "
            f"reach ({_value(table, leaders.target)}), {fewest} sent the fewest bytes"
            f"{_of_senders(leaders, sent)}."
        )
    target = _value(table, leaders.target)
    unranked = {"the bytes": _candidates(leaders, sent)}
    if simulated.has_clock(table.runs):
        unranked["the simulated times"] = _candidates(leaders, "predicted")
        if first := _cheapest(leaders, "predicted"):
            lines.append(f"In simulated time, {first} reached {target} first.")
    lines += [
        f"The evaluations are too far apart to rank {what} that "
        f"{_listed(table, names)} needed to reach {target}; lower eval_every."
        for what, names in unranked.items()
        if names[1:]
    ]
    fastest = {network: _cheapest(leaders, axis) for network, axis in networks.items()}
    wins = [f"{k} on {_joined(x)}" for k, x in seeds.by_value(fastest).items() if k]
    if wins and not has_server:  # the predictions are of exchanges between peers
        scope = _of_senders(leaders, next(iter(networks.values())))
        lines.append(
            f"Predicted communication alone is shortest for {'; '.join(wins)}{scope}."
        )
    return lines


def _of_senders(table: Standings, axis: str) -> str:
    """Name the settings that are not ranked, because their cost is 0."""
    paying = table.paying(table.settings, axis)
    silent = [name for name in table.settings if name not in paying]
    return f", apart from {_listed(table, silent)}, which sent none" if silent else ""


def _candidates(table: Standings, axis: str) -> list[str]:
    """Name the cheapest setting, and then those whose ranges overlap with its own.

    The list is empty if some cost is unknown.
    """
    names = table.paying(table.settings, axis)
    if len(names) < 2 or any(table.result(name, axis)[2] for name in names):
        return []
    best = table.best_of(names, table.column(axis))
    return [best, *table.overlapping(best, names, table.column(axis))]


def _cheapest(table: Standings, axis: str) -> str:
    """List the cheapest setting and its equals; empty if the records do not tell."""
    candidates = _candidates(table, axis)
    if len(candidates) != 1:
        return ""
    means = {name: table.result(name, axis)[0] for name in table.settings}
    return _listed(table, [x for x in means if means[x] == means[candidates[0]]])


def _value(table: Standings, value: float) -> str:
    return percent.text(value, table.factor, " %")


def _inline(table: Standings, name: str) -> str:
    """Name a setting inside a sentence, as in ``bytegrad (rate 0.1)``."""
    label = table.grid.labels[name]
    settings = name.removeprefix(f"{label}, ")
    if settings == name:
        return name
    if "(" in settings:
        return f"{label} with {settings}"
    return f"{label} ({settings})"


def _listed(table: Standings, names: Iterable[str]) -> str:
    """List the first few settings in a sentence."""
    shown = [_inline(table, name) for name in names]
    return _joined(
        shown if len(shown) < 4 else [*shown[:2], f"{len(shown) - 2} others"]
    )


def _joined(parts: Sequence[str]) -> str:
    return " and ".join(filter(None, [", ".join(parts[:-1]), parts[-1]]))
