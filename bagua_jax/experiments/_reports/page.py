"""Write a self-contained HTML page about finished runs."""

import functools
import gzip
import html
import json
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np

import bagua_jax
from bagua_jax import network, wire
from bagua_jax.experiments._reports import (
    colors,
    direction,
    percent,
    ranking,
    rounds,
    traffic,
)
from bagua_jax.experiments._reports.clock import USUAL_NETWORKS, Clock
from bagua_jax.experiments._reports.curves import (
    cumulative,
    ended_above,
    seconds,
    thinned,
    trailing_median,
    words,
)
from bagua_jax.experiments._reports.seeds import (
    by_task,
    differences,
    experiments_of,
    grouped,
    over_seeds,
    used_settings,
    written,
)
from bagua_jax.experiments.config import _server
from bagua_jax.experiments.runs import _timetable
from bagua_jax.experiments.runs._files import origin
from bagua_jax.experiments.runs._training import sameness
from bagua_jax.experiments.runs._training.links import in_words
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished


def write(
    runs: Sequence[Finished], path: Path, between: str = "", better: str = "auto"
) -> None:
    """Write the page: summary, table, interactive curves, settings, environment.

    The page contains all data and Vega-Lite, which draws the curves, so it works
    offline. Each task has its own summary, table and curves.

    Args:
        runs: at least one run.
        path: path of the HTML file.
        between: a network for predicted seconds, besides the presets; empty for none.
        better: "higher" or "lower" ranks by each task's first metric in this direction.

    Raises:
        ConfigError: if there is no such network.
    """
    most = max((late for run in runs for late in _staleness_counts(run)), default=0)
    runs = traffic.on_same_nodes(
        traffic.with_links_of_other_seeds(runs), network=between
    )
    tasks, shown = by_task(runs), []
    parts = dict.fromkeys(["summary", "table", "links", "settings", "environment"], "")
    for task, members in tasks.items():
        groups = grouped(members)
        replicas = {
            name: [_chart_data(run, name, most, between) for run in own]
            for name, own in groups.items()
        }
        lead = _main_metric(members, better)
        factor = percent.factor(lead, members)
        costs = traffic.usual_costs(members)
        best = ranking.best_of_each(groups, lead)
        for name, color in colors.of_settings(groups, lead).items():
            look = {"light": color, "dark": colors.on_dark(color)}
            for run in replicas[name]:
                run |= {"task": task, "lead": lead, "best": name in best, "color": look}
                run |= {"percent": factor, "costs": costs}
        shown += [run for own in replicas.values() for run in own]
        finals = {name: ranking.by_seed(own, lead) for name, own in groups.items()}
        heading = f"<h3>Task {html.escape(task)}</h3>"
        parts["summary"] += heading
        for line in sameness.cautions(members):
            parts["summary"] += f"<p><strong>Warning:</strong> {html.escape(line)}</p>"
        for condition, names in ranking.contests(groups).items():
            means = [_seed_mean(replicas[k]) | {"finals": finals[k]} for k in names]
            opening = [f"With {condition}:"] * bool(condition)
            parts["summary"] += _html_paragraph([*opening, *summary(means)])
        if len(groups) > 1:
            rule = f"Ranked by {words(lead)}; {direction.said(lead)}."
            parts["summary"] += _html_paragraph([rule, *ranking.edges(groups, lead)])
        heading *= len(tasks) > 1
        parts["table"] += heading + _results_table(replicas, groups, lead)
        if links := _links_table(groups):
            parts["links"] += heading + links
        parts["settings"] += heading + _settings_tables(groups)
        parts["environment"] += heading + "".join(
            map(_environment_section, groups, groups.values())
        )
    parts |= {
        "title": html.escape(experiments_of(runs)),
        **{x: rounds.worded(x, runs) for x in ("step", "steps", "optimizer steps")},
        "links": parts["links"] and f"<h2>Uplink and downlink</h2>{parts['links']}",
        "claims": _claims_table(runs),
        "data": json.dumps(shown, allow_nan=False).replace("<", "\\u003c"),
        "vega": gzip.decompress(_read_resource("vega.js.gz")).decode(),
        "version": bagua_jax.__version__,
    }
    page = _read_resource("page.html").decode()
    for name, part in parts.items():
        page = page.replace(f"<!--{name}-->", part)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(page, encoding="utf-8")


def _read_resource(name: str) -> bytes:
    return (resources.files("bagua_jax.experiments._reports") / name).read_bytes()


# --- data ---


def _chart_data(run: Finished, name: str, most: int, between: str) -> dict[str, Any]:
    """Return the data of a run for the page's script.

    Args:
        run: the run.
        name: name of its setting.
        most: the largest staleness in any run.
        between: as in :func:`write`.
    """
    late = _staleness_counts(run)
    trained = [r for r in run.metrics if r.get("train/loss") is not None]
    losses = np.array([r["train/loss"] for r in trained], float)
    kept = thinned(len(losses))
    steps = np.array([r["step"] for r in trained], int)[kept]
    evals = [r for r in run.metrics if any(k.startswith("eval/") for k in r)]
    has_server = bool(run.run and _server.has_server(run.run))
    # A server has the only model, so these would repeat its metrics.
    repeats = [
        k for k in run.summary if has_server and re.search("_worker_|^consensus/", k)
    ]
    keys = (k for r in evals for k in r if k not in repeats)
    metrics = dict.fromkeys(filter(_is_plotted, keys))
    at = np.array([r["step"] for r in evals], int)
    drawn = np.unique([0, *steps, *at])
    return {
        "name": name,
        "summary": {
            k: v for k, v in run.summary.items() if k not in (*_LARGE_KEYS, *repeats)
        },
        "server": has_server,
        "in rounds": rounds.are_counted([run]),
        "costs": traffic.usual_costs([run]),
        "rose": ended_above(run),
        "workers": run.settings.get("workers", 1),
        "simulated": run.settings["where"] == "simulate",
        "sent": _only_at(drawn, traffic.sent(run)),
        "bytes": traffic.axis([run]),
        **{cost: _only_at(drawn, traffic.count(run, cost)) for cost in traffic.COUNTS},
        "networks": {
            k: _only_at(drawn, x) for k, x in _seconds_by_network(run, between).items()
        },
        "loss": {
            "step": steps.tolist(),
            "seconds": _rounded(seconds(run.timing, steps)) if run.timing else None,
            "raw": _rounded(losses[kept]),
            "value": _rounded(trailing_median(losses)[kept]),
        },
        "judged": {
            "step": at.tolist(),
            "seconds": _rounded(seconds(run.timing, at)) if run.timing else None,
            "metrics": {k: [r.get(k) for r in evals] for k in metrics},
        },
        "staleness": _staleness_cdf(late, most) if late and most else None,
        "median staleness": float(np.median([*late.elements()])) if late else None,
    }


_LARGE_KEYS = ("wire", "staleness", "link_parts", _timetable.KEY)


def _only_at(steps: np.ndarray, cost: dict[str, Any] | None) -> dict[str, Any] | None:
    """Keep a cost's totals only at the steps that the page draws, if they are fewer."""
    if not cost or "corners" not in cost or len(cost["corners"][0]) <= len(steps):
        return cost
    return cost | {"corners": [steps.tolist(), cumulative(steps, cost).tolist()]}


def _staleness_counts(run: Finished) -> Counter[int]:
    """Count the exchanges of a run by staleness.

    The staleness of a synchronous run is an argument of its algorithm. The result is
    empty if the algorithm has none.
    """
    if "staleness" in run.summary:  # measured for each asynchronous worker
        counts: Counter[int] = Counter()
        for own in run.summary["staleness"]:
            counts.update({int(steps): count for steps, count in own.items()})
        return counts
    stated = run.settings.get("algorithm.staleness")
    return Counter() if stated is None else Counter(np.ravel(stated).tolist())


def _staleness_cdf(late: Counter[int], most: int) -> dict[str, list[float]]:
    steps = thinned(most + 2)
    counts = np.array([late[step] for step in range(most + 2)], float)
    return {
        "step": steps.tolist(),
        "share": _rounded((counts.cumsum() / counts.sum())[steps]),
    }


def _is_plotted(key: str) -> bool:
    of_one_worker = key.endswith(("_worker_min", "_worker_max"))
    return key.startswith(("eval/", "consensus/")) and not of_one_worker


def _main_metric(runs: Sequence[Finished], better: str) -> str:
    """Return the first metric, if possible among those that all runs have."""
    found = [k for k in runs[0].summary if k.startswith("eval/") and _is_plotted(k)]
    found = [k for k in found if all(k in run.summary for run in runs)] or found
    return direction.stated(found[0], better)


def _rounded(values: Iterable[float]) -> list[float]:
    return [float(f"{value:.5g}") for value in values]


sent = traffic.of_worker  # a released name


def _seconds_by_network(run: Finished, between: str) -> dict[str, dict[str, float]]:
    """Predict communication time per step on ``between`` and on all presets."""
    facts = run.summary["wire"]
    if not facts or "collectives" not in facts:
        return {}
    steady, warmup = (
        wire.WireCount.from_records(facts[key])
        for key in ("collectives", "warmup_collectives")
    )
    kinds = [*map(wire.WireCount.from_records, _timetable.records(run.summary))]
    found = {}
    for name in dict.fromkeys([*filter(None, [between]), *USUAL_NETWORKS]):
        net = Clock(name, network.ShiftedExponential(0, 0)).network_for(facts, run.run)
        means = {
            "steady": network.communication_time(steady, net).seconds,
            "warmup": network.communication_time(warmup, net).seconds,
            "warmup_steps": facts["warmup_steps"],
        }
        costs = [network.communication_time(kind, net).seconds for kind in kinds]
        found[name] = traffic.with_corners(means, run.summary, costs)
    return found


def _seed_mean(replicas: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Average the main metric of runs that differ only in their seed."""
    every = [run["summary"] for run in replicas]
    rose = next((run["rose"] for run in replicas if run["rose"]), "")
    first: dict[str, Any] = replicas[0] | {"rose": rose}
    if any(summary.get("diverged") for summary in every):
        return first | {"summary": {"diverged": True}}
    lead = first["lead"]
    if not all(summary.get(lead) is not None for summary in every):
        return first | {"summary": {}}
    curves = [_held_out_curve(run) for run in replicas]
    steps = sorted(set.intersection(*map(set, curves)))
    means = [float(np.mean([curve[step] for curve in curves])) for step in steps]
    return first | {
        "summary": {lead: float(np.mean([summary[lead] for summary in every]))},
        "judged": {"step": steps, "metrics": {lead: means}},
    }


def _held_out_curve(run: Mapping[str, Any]) -> dict[int, float]:
    """Return a run's main metric by step."""
    judged = run.get("judged", {"step": [], "metrics": {}})
    points = zip(judged["step"], judged["metrics"].get(run["lead"], ()), strict=False)
    return {step: value for step, value in points if value is not None}


# --- summary ---


def summary(shown: Sequence[Mapping[str, Any]]) -> list[str]:
    """Summarize in a few sentences which setting was best, and by which measure.

    Args:
        shown: data of each setting of one task, as in the page. ``finals`` is its final
            metric by seed, if it has several seeds.
    """
    valid = [run for run in shown if not run["summary"].get("diverged")]
    if not valid:
        return ["No run ended with finite numbers."]
    lead = valid[0]["lead"]
    factor = _factor_of(valid[0])
    format_value = functools.partial(_format_value, valid[0])
    means = {
        r["name"]: r["summary"][lead]
        for r in valid
        if r["summary"].get(lead) is not None
    }
    if not means:
        return [f"No run ended with a {words(lead)}."]
    seeds = {r["name"]: r.get("finals") for r in valid}
    finals = {name: seeds[name] or {0: mean} for name, mean in means.items()}
    top = ranking.rank(finals, lead)
    best, count = format_value(means[top.best]), len(finals[top.best])
    place = "simulated workers" if valid[0]["simulated"] else "workers"
    rose = [
        f"{_inline_name(run['name'])} {run['rose']}."
        for run in valid
        if run.get("rose")
    ]
    if len(shown) == 1:
        return [f"On {valid[0]['workers']} {place}: {words(lead)} {best}.", *rose]
    winners = [top.best]
    if count == 1:
        winners = [name for name, mean in means.items() if format_value(mean) == best]
    lines = [
        f"Of {len(shown)} settings, {_join_names(winners)} ended with the best "
        f"{words(lead)}, {best}{f' (mean of {count} seeds)' * (count > 1)}."
    ]
    if count > 1 and (gaps := ranking.from_best(finals, top)):
        name, gap = min(gaps.items(), key=lambda pair: abs(pair[1].mean))
        unit = " points" * bool(factor)
        size = gap.text(lead, factor or 1)
        verdict = f"differs by {size}{unit} (95 % interval, seed by seed)"
        verdict = "ended the same" if gap.is_same else verdict
        lines.append(f"The next, {_inline_name(name)}, {verdict}.")
    if top.unranked:
        lines.append(f"Not ranked, with only one seed: {_join_names(top.unranked)}.")
    return [
        *lines,
        *rose,
        *_compare_costs([r for r in valid if r["name"] not in top.unranked]),
    ]


def _factor_of(run: Mapping[str, Any]) -> int | None:
    return run.get("percent", percent.factor(run["lead"]))


def _format_value(run: Mapping[str, Any], value: float) -> str:
    """Format a value of a run's main metric."""
    return percent.text(value, _factor_of(run), " %")


def _inline_name(name: str) -> str:
    label, _, settings = name.partition(", ")
    return f"{label} ({settings})" if settings else label


def _join_names(names: Sequence[str]) -> str:
    """List the first few settings in a sentence.

    >>> _join_names(["a, rate 0.1", "b", "c", "d"])
    'a (rate 0.1), b and 2 others'
    """
    shown = [*map(_inline_name, names)]
    return _join_with_and(
        shown if len(shown) < 4 else [*shown[:2], f"{len(shown) - 2} others"]
    )


def _compare_costs(runs: Sequence[Mapping[str, Any]]) -> list[str]:
    """Compare the bytes and predicted times to reach a value of the main metric.

    The target is the best final value that all good settings have. A setting is good if
    it made nine tenths of the best one's progress; otherwise a setting that hardly
    learns would set the target, and win. Training losses are not used, because workers
    with non-IID data fit their own batches while their average is bad.
    """
    lead = runs[0]["lead"]
    sign = direction.sign(lead)
    scores = {
        run["name"]: {step: sign * value for step, value in curve.items()}
        for run in runs
        if (curve := _held_out_curve(run))
    }
    if len(scores) < 2:
        return []
    ends = {name: own[max(own)] for name, own in scores.items()}
    start, best = min(own[min(own)] for own in scores.values()), max(ends.values())
    if best <= start:
        return []
    target = min(x for x in ends.values() if x >= best - 0.1 * (best - start))
    needed = {  # steps that each run needs to reach the target
        name: min(step for step, score in own.items() if score >= target)
        for name, own in scores.items()
        if ends[name] >= target
    }
    lines = []
    if behind := [name for name in scores if name not in needed]:
        lines.append(f"Too far behind to compare costs: {_join_names(behind)}.")
    if len(needed) < 2 or not all(needed.values()):
        return lines

    def cheapest(cost: Mapping[str, Mapping[str, float] | None]) -> str | None:
        known = {name: facts for name, facts in cost.items() if facts}
        if known.keys() != needed.keys():
            return None
        totals = {k: cumulative(np.array(needed[k]), x) for k, x in known.items()}
        return _join_names([k for k, x in totals.items() if x == min(totals.values())])

    compared = [run for run in runs if run["name"] in needed]
    cost = "uplink+downlink" if any(r.get("server") for r in runs) else "sent"
    if fewest := cheapest({run["name"]: run[cost] for run in compared}):
        lines.append(
            f"To a {words(lead)} that {'the others' if behind else 'all'} reach "
            f"({_format_value(runs[0], sign * target)}), {fewest} sent the fewest "
            "bytes."
        )
    if cost != "sent":  # the predictions are of exchanges between peers
        return lines
    wins: dict[str, list[str]] = {}
    for place in compared[0]["networks"]:
        if winner := cheapest({r["name"]: r["networks"].get(place) for r in compared}):
            wins.setdefault(winner, []).append(place)
    if wins:
        won = (f"{name} on {_join_with_and(places)}" for name, places in wins.items())
        lines.append(f"Predicted communication alone is shortest for {'; '.join(won)}.")
    return lines


def _join_with_and(words: Sequence[str]) -> str:
    """Join words for a sentence.

    >>> _join_with_and(["a", "b", "c"])
    'a, b and c'
    """
    return " and ".join(filter(None, [", ".join(words[:-1]), words[-1]]))


def _html_paragraph(lines: Iterable[str]) -> str:
    return "<p>" + " ".join(html.escape(line) for line in lines) + "</p>"


# --- tables ---


def _html_cells(tag: str, cells: Iterable[Any]) -> str:
    return "".join(f"<{tag}>{html.escape(str(cell))}</{tag}>" for cell in cells)


def _final_row(run: Mapping[str, Any]) -> dict[str, float | str | None]:
    summary, sent = run["summary"], run["sent"]
    found = {words(k): summary[k] for k in summary if _is_plotted(k) and "eval/" in k}
    found["training loss, last 10 steps"] = summary.get("train/loss_last_10")
    costs = {}
    for cost in run["costs"]:
        if cost == "bytes":
            costs[f"{run['bytes']} per step"] = sent and sent["steady"]
        else:
            costs[f"{cost} bytes per step"] = summary.get(f"{cost}_bytes_per_worker")
    if not run["server"]:
        found["consensus distance²"] = summary.get("consensus/distance_sq")
    if summary.get("diverged"):
        found = dict.fromkeys(found, "diverged")
    if run["staleness"]:
        found["median staleness, steps"] = run["median staleness"]
    speed = {"steps/s, measured": summary.get("time/steps_per_s")}
    return found | {"steps": summary["steps"]} | costs | speed


def _results_table(
    replicas: Mapping[str, Sequence[Mapping[str, Any]]],
    groups: Mapping[str, Sequence[Finished]],
    metric: str,
) -> str:
    """Tabulate final metrics; ``data-value`` is the sort key of a cell."""
    finals = {name: [_final_row(run) for run in own] for name, own in replicas.items()}
    columns = dict.fromkeys(k for own in finals.values() for f in own for k in f)
    seeds = max(map(len, finals.values())) > 1
    tops, gaps = ranking.standings(groups, metric)
    best = {top.best for top in tops.values() if gaps}
    headers = [rounds.worded(x, (own[0] for own in groups.values())) for x in columns]
    gap_cells = dict.fromkeys(finals, "<td></td>" * bool(gaps)) | {
        name: f'<td data-value="{gap.mean!r}">{gap.text("")}</td>'
        for name, gap in gaps.items()
    }
    gap_header = [f"{words(metric)}: {ranking.DIFFERENCE}"] * bool(gaps)
    head = "".join(
        f'<th scope="col" aria-sort="none"><button>{html.escape(name)}</button></th>'
        for name in ["run", *["seeds"] * seeds, *headers, *gap_header]
    )
    rose = {name: any(run["rose"] for run in own) for name, own in replicas.items()}
    mark = " <small>ended above its first loss</small>"
    marks = {name: " *" * (name in best) + mark * rose[name] for name in finals}
    rows = (
        f'<tr><th scope="row">{html.escape(name)}{marks[name]}</th>'
        f"{_mean_cell([len(own)]) if seeds else ''}"
        f"{''.join(_mean_cell([final.get(k) for final in own]) for k in columns)}"
        f"{gap_cells[name]}</tr>"
        for name, own in finals.items()
    )
    legend = f"*: the best setting{' in its condition' * any(tops)}. {ranking.INTERVAL}"
    note = f'<p class="note">{legend}</p>' * bool(gaps)
    return (
        '<div class="scroll"><table aria-labelledby="results">'
        f"<thead><tr>{head}</tr></thead><tbody>{''.join(rows)}</tbody></table></div>{note}"
    )


def _mean_cell(values: Sequence[float | str | None]) -> str:
    """Return a cell with a number, or a mean over seeds with its standard error."""
    odd = [value for value in values if value is None or isinstance(value, str)]
    if odd:
        return f"<td>{odd[0] or '–'}</td>"
    mean, error = over_seeds([float(value) for value in values if value is not None])
    text = written(mean, error)
    if re.fullmatch(r"-?\d+\.\d+", text):
        text = f"{mean:#.4g}"  # with trailing zeros, so that decimal points line up
    return f'<td data-value="{mean!r}">{text}</td>'


def _links_table(groups: Mapping[str, Sequence[Finished]]) -> str:
    """Tabulate what each link is made of, for the runs that have recorded it."""
    rows = ""
    for name, runs in groups.items():
        if parts := runs[0].summary.get("link_parts"):
            links = (in_words(parts.get(link)) for link in ("uplink", "downlink"))
            rows += f"<tr>{_html_cells('td', [name, parts['per'], *links])}</tr>"
    head = _html_cells("th", ["run", "per", "uplink", "downlink"])
    return rows and f"<div class=scroll><table><tr>{head}</tr>{rows}</table></div>"


def _settings_tables(groups: Mapping[str, Sequence[Finished]]) -> str:
    """Tabulate the settings that all runs share, and those that differ."""
    settings = []
    for runs in groups.values():
        seeds = sorted(run.settings["seed"] for run in runs)
        own = {"seeds": ", ".join(map(str, seeds))}
        settings.append(used_settings(runs[0]) | own)
    found = dict(zip(groups, differences(settings), strict=True))
    differing = {"seed", *(key for own in found.values() for key in own)}
    shared = {k: v for k, v in settings[0].items() if k not in differing}
    lines = "".join(f"<tr>{_html_cells('td', pair)}</tr>" for pair in shared.items())
    top = f"<h3>Shared by all</h3><div class=scroll><table>{lines}</table></div>"
    if len(groups) == 1:
        return top
    rows = "".join(
        f'<tr><th scope="row">{html.escape(name)}</th><td>{_format_settings(own)}</td>'
        "</tr>"
        for name, own in found.items()
    )
    return f"{top}<h3>Different</h3><div class=scroll><table>{rows}</table></div>"


def _format_settings(settings: Mapping[str, Any]) -> str:
    pairs = (
        (html.escape(key.removeprefix("algorithm.")), html.escape(str(value)))
        for key, value in settings.items()
    )
    return ", ".join(f"{key} <b>{value}</b>" for key, value in pairs)


def _read_json(path: Path) -> dict[str, Any]:
    try:
        return json.loads(path.read_text("utf-8"))
    except (OSError, ValueError):
        return {}


def _environment_section(name: str, runs: Sequence[Finished]) -> str:
    """Describe the commands and machines of a setting, and how to repeat it."""
    if runs[0].settings["where"] == FROM_FILE:
        files = ", ".join(html.escape(run.folder.name) for run in runs)
        return f"<p>{html.escape(name)}: read from {files}.</p>"
    rows: dict[str, list[Any]] = {}  # distinct values of each field over all seeds
    for run in runs:
        found = _read_json(run.folder / "environment.json")
        command = shlex.join(["bagua-jax", *found.pop("command", [])[1:]])
        found.pop(origin.KEY, None)
        versions = found.pop("versions", {})
        for key, value in ({"command": command} | found | versions).items():
            values = rows.setdefault(key.replace("_", " "), [])
            values += [value] if value not in values else []
    made = "".join(f"<code>{html.escape(line)}</code> " for line in rows.pop("command"))
    cells = ((key, ", ".join(map(str, values))) for key, values in rows.items())
    table = "".join(f"<tr>{_html_cells('td', pair)}</tr>" for pair in cells)
    config = html.escape((runs[0].folder / "config.yaml").read_text("utf-8"))
    verb = "async" if runs[0].settings["where"] == "async" else "run"
    others = ", ".join(str(run.settings["seed"]) for run in runs[1:])
    seeds = f" Other runs: <code>--seed</code> {others}." if others else ""
    return (
        f"<details><summary>{html.escape(name)}</summary>"
        f"<p>Command: {made}. To repeat it, save the config below: <code>bagua-jax "
        f"{verb} config.yaml</code>.{seeds}</p><pre>{config}</pre>"
        f"<div class=scroll><table>{table}</table></div></details>"
    )


def _claims_table(runs: Sequence[Finished]) -> str:
    folders = dict.fromkeys(run.folder.parent for run in runs)
    verdicts = [
        v for f in folders for v in _read_json(f / "results.json").get("claims", [])
    ]
    if not verdicts:
        return ""
    lines = (
        (v["claim"], v["measured"], "yes" if v["holds"] else "NO") for v in verdicts
    )
    rows = "".join(f"<tr>{_html_cells('td', line)}</tr>" for line in lines)
    return (
        "<h2>Claims</h2><div class=scroll><table><tr><th>claim</th><th>measured</th>"
        f"<th>holds</th></tr>{rows}</table></div>"
    )
