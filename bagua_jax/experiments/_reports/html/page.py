"""Write a self-contained HTML page about finished runs."""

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
from bagua_jax import network
from bagua_jax._internal.system import redaction
from bagua_jax.experiments._config import secrets as _secrets
from bagua_jax.experiments._config.names import is_own
from bagua_jax.experiments._costs import peer_traffic, pooled, totals
from bagua_jax.experiments._costs.finished_run import Total
from bagua_jax.experiments._costs.links import in_words
from bagua_jax.experiments._reports.drawing import colors
from bagua_jax.experiments._reports.html import opening, page_curves
from bagua_jax.experiments._reports.html.page_curves import is_plotted, rounded
from bagua_jax.experiments._reports.quality import (
    direction,
    metrics,
    percent,
    rounding,
    stalled,
)
from bagua_jax.experiments._reports.quality.curves import (
    ended_above,
    seconds,
    thinned,
    trailing_median,
    words,
)
from bagua_jax.experiments._reports.results import earlier, effects, fairness, ranking
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings.object_names import spoken
from bagua_jax.experiments._reports.settings.seeds import (
    by_task,
    differences,
    experiments_of,
    grouped,
    over_seeds,
    used_settings,
)
from bagua_jax.experiments._reports.tables import columns, effect_tables, result_tables
from bagua_jax.experiments._reports.time_and_bytes import (
    costs,
    origins,
    rounds,
    simulated,
    traffic,
)
from bagua_jax.experiments._reports.time_and_bytes.clock import (
    USUAL_NETWORKS,
    Clock,
    all_reduce_note,
)
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments._setup import server
from bagua_jax.experiments._setup.plans import chosen_plan
from bagua_jax.experiments._store import origin, series
from bagua_jax.experiments._store.folders import OWN_MODELS
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished

_Seconds = dict[str, Total]
"""The predicted communication of a run, by network."""

_COUNTS = "rounds", *traffic.LINKS  # as in page.html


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
    runs = pooled.without_links(traffic.with_links_of_other_seeds(runs))
    runs = traffic.on_same_nodes(runs, network=between)
    tasks = by_task(runs)
    shown = []
    swept = []
    timed: dict[str, _Seconds] = {}
    parts = dict.fromkeys(["summary", "table", "links", "settings", "environment"], "")
    for task, members in tasks.items():
        members, lead = _with_main_metric(members, better)
        table = Standings.of(costs.align(members, between), lead)
        groups = table.groups
        replicas = {}
        for name, own in groups.items():
            steps = page_curves.visible_steps(own)
            replicas[name] = [
                _chart_data(run, name, most, between, timed, steps) for run in own
            ]
        common = {"task": task, "lead": lead, "percent": table.factor}
        tuned = table.with_subjects()
        color = colors.of_settings(groups)
        tuned_color = colors.of_settings(table.only(tuned.best).groups)
        work = costs.work_of(table.settings.values())
        common["work note"] = work.note
        for name, of_seeds in replicas.items():
            of_seeds[0]["means"] = page_curves.of_setting(of_seeds)
            if simulated.has_clock(groups[name]):
                setting = table.settings[name]
                of_seeds[0]["in time"] = page_curves.in_time(
                    setting, of_seeds[0]["means"]
                )
            for run in of_seeds:
                run |= common | {
                    "best": name in table.best,
                    "without steps": not rounds.has_steps(groups[name][0], members),
                    "work": work.factors.get(name, 1),
                    "color": _look(color[name]),
                }
                run["tuned"] = _look(tuned_color[name]) if name in tuned.best else None
        shown += [run for own in replicas.values() for run in own]
        heading = f"<h3>Task {html.escape(task)}</h3>"
        parts["summary"] += heading + _opening(table, between)
        swept += [_effect_data(effect, task) for effect in effects.of_sweep(table)]
        heading *= len(tasks) > 1
        parts["table"] += heading + _results_table(replicas, table)
        notes = simulated.notes(members) + origins.notes(members, costs.AXES)
        if notes := notes + rounds.other_units(members):
            parts["table"] += f'<p class="note">{html.escape(" ".join(notes))}</p>'
        if links := _links_table(groups):
            parts["links"] += heading + links
        parts["settings"] += heading + _settings_tables(groups)
        parts["environment"] += spoken(heading) + "".join(
            map(_environment_section, groups, groups.values())
        )
    for name in "summary", "table", "links", "settings":
        parts[name] = spoken(parts[name])
    parts |= {
        "title": html.escape(experiments_of(runs)),
        **{x: rounds.worded(x, runs) for x in ("step", "steps", "optimizer steps")},
        "links": parts["links"] and f"<h2>Uplink and downlink</h2>{parts['links']}",
        "scored": _scored_models(runs),
        "all-reduce": html.escape(
            all_reduce_note([between, *USUAL_NETWORKS], [x.run for x in runs])
        ),
        "claims": _claims_table(runs),
        "data": _in_script(shown),
        "effects": _in_script(swept),
        "vega": gzip.decompress(_read_resource("vega.js.gz")).decode(),
        "version": bagua_jax.__version__,
    }
    page = _read_resource("page.html").decode()
    for name, part in parts.items():
        page = page.replace(f"<!--{name}-->", part)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(page, encoding="utf-8")


def _scored_models(runs: Sequence[Finished]) -> str:
    """Name the models that the metrics of a page are of."""
    own = "the clients' own models"
    shared = "the averaged model, or of the outer or the server's model if there is one"
    are_own = {OWN_MODELS in run.summary for run in runs}
    if len(are_own) > 1:
        return f"{own} if they keep any, and otherwise of {shared}"
    return own if True in are_own else shared


def displacements(runs: Sequence[Finished], better: str) -> list[earlier.Displacement]:
    """Return the earlier settings that the page of these runs calls the best."""
    found = []
    for members in by_task(runs).values():
        members, lead = _with_main_metric(members, better)
        table = Standings.of_groups(grouped(members), lead)
        found += earlier.displacements(table, table.best)
    return found


def _in_script(data: object) -> str:
    return spoken(json.dumps(data, allow_nan=False)).replace("<", "\\u003c")


def _look(color: str) -> dict[str, str]:
    return {"light": color, "dark": colors.on_dark(color)}


def _read_resource(name: str) -> bytes:
    return (resources.files("bagua_jax.experiments._reports.html") / name).read_bytes()


# --- data ---


def _chart_data(
    run: Finished,
    name: str,
    most: int,
    between: str,
    timed: dict[str, _Seconds] | None = None,
    chosen: Mapping[str, np.ndarray] | None = None,
) -> dict[str, Any]:
    """Return the data of a run for the page's script.

    Args:
        run: the run.
        name: name of its setting.
        most: the largest staleness in any run.
        between: as in :func:`write`.
        timed: predictions for earlier runs. Seeds and learning rates share them.
        chosen: the steps that each long curve keeps; all seeds have the same.
    """
    timed = {} if timed is None else timed
    networks = {}
    counted = peer_traffic.of(run.summary, run.run)
    if counted and not simulated.has_clock([run]):  # no other time fits a clock
        if (key := counted.key) not in timed:
            timed[key] = _seconds_by_network(run, between)
        networks = timed[key]
    late = _staleness_counts(run)
    chosen = dict(chosen or page_curves.visible_steps([run]))
    steps, losses = series.curve(run.metrics, "train/loss")
    kept = page_curves.places(steps, [chosen.pop("train/loss", steps)])
    steps = steps[kept].astype(int)
    evals = series.evaluations(run.metrics)
    evaluated = np.array([record["step"] for record in evals])
    evals = [evals[i] for i in page_curves.places(evaluated, chosen.values())]
    has_server = bool(run.run and server.has_server(run.run))
    # A server has the only model, so these would repeat its metrics.
    repeats = [
        k for k in run.summary if has_server and re.search("_worker_|^consensus/", k)
    ]
    keys = (k for r in evals for k in r if k not in repeats)
    plotted = dict.fromkeys(filter(is_plotted, keys))
    at = np.array([r["step"] for r in evals], int)
    drawn = np.unique([0, *steps, *at])
    return {
        "name": name,
        "summary": {
            k: v
            for k, v in totals.without_details(run.summary).items()
            if k not in ("staleness", *repeats)
        },
        "server": has_server,
        "in rounds": rounds.are_counted([run]),
        "rose": ended_above(run),
        "workers": run.settings.get("workers", 1),
        "simulated": run.settings["where"] == "simulate",
        "sent": _only_at(drawn, totals.of(run, "bytes")),
        "bytes": traffic.axis([run]),
        **{cost: _only_at(drawn, totals.of(run, cost)) for cost in _COUNTS},
        "networks": {k: _only_at(drawn, x) for k, x in networks.items()},
        "loss": {
            "step": steps.tolist(),
            "seconds": rounded(seconds(run.timing, steps)) if run.timing else None,
            "raw": rounded(losses[kept]),
            "value": rounded(trailing_median(losses, at=kept)),
        },
        "judged": {
            "step": at.tolist(),
            "seconds": rounded(seconds(run.timing, at)) if run.timing else None,
            "metrics": {k: [r.get(k) for r in evals] for k in plotted},
        },
        "staleness": _staleness_cdf(late, most) if late and most else None,
        "median staleness": float(np.median([*late.elements()])) if late else None,
    }


def _only_at(steps: np.ndarray, total: Total | None) -> dict[str, Any] | None:
    """Keep a cost's totals only at the steps that the page draws, if they are fewer."""
    if total is None:
        return None
    cost = total.as_dict()
    if "corners" not in cost or len(cost["corners"][0]) <= len(steps):
        return cost
    return cost | {"corners": [steps.tolist(), total(steps).tolist()]}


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
    if simulated.has_clock([run]):  # the table has the staleness of its jobs
        return Counter()
    stated = run.settings.get("algorithm.staleness")
    return Counter() if stated is None else Counter(np.ravel(stated).tolist())


def _staleness_cdf(late: Counter[int], most: int) -> dict[str, list[float]]:
    steps = thinned(most + 2)
    counts = np.array([late[step] for step in range(most + 2)], float)
    return {
        "step": steps.tolist(),
        "share": rounded((counts.cumsum() / counts.sum())[steps]),
    }


def _with_main_metric(
    runs: Sequence[Finished], better: str
) -> tuple[Sequence[Finished], str]:
    """Return the runs and their first metric, if possible one that all of them have.

    Curves of other programs without any evaluation are ranked by their training.
    """
    evaluated = [*filter(metrics.is_evaluated, runs)]
    if not evaluated:
        metric = metrics.find(runs, "")
        return metric.runs, direction.stated(metric.key, better)
    found = [k for k in evaluated[0].summary if k.startswith("eval/") and is_plotted(k)]
    found = [k for k in found if all(k in run.summary for run in evaluated)] or found
    return runs, direction.stated(found[0], better, evaluated)


def _seconds_by_network(run: Finished, between: str) -> _Seconds:
    """Predict the communication time on ``between`` and on all presets."""
    counted = peer_traffic.of(run.summary, run.run)
    if counted is None:
        return {}

    def on(name: str) -> Total:
        clock = Clock(name, network.ShiftedExponential(0, 0))
        net = clock.network_for(run.run, counted)
        return counted.total(lambda x: network.communication_time(x, net).seconds)

    names = dict.fromkeys([*filter(None, [between]), *USUAL_NETWORKS])
    return {name: on(name) for name in names}


def _effect_data(effect: effects.Effect, task: str) -> dict[str, Any]:
    """Return the effect of a swept field for the page's script."""
    points = effect.points.assign(tick=effect.points["x"].map(effect.ticks.get))
    points = points.reindex(columns=["line", "x", "tick", "mean", "error", "fault"])
    names = {line: effects.named(line, x) for line, x in effect.details.items()}
    lines = points["line"].map(names.get)
    points = points.assign(setting=points.index, line=lines).astype(object)
    color = colors.of_lines(effect.labels, effect.table.runs)
    return {
        "task": task,
        "title": effect.title,
        "measure": effect.measure,
        "scale": effect.scale,
        "ordered": effect.is_ordered,
        "ticks": [*effect.ticks.items()],
        "lines": [[names[line], _look(color[line])] for line in effect.lines],
        "points": points.where(points.notna(), None).to_dict("records"),
        "notes": effect_tables.notes(effect),
    }


# --- summary ---


def _opening(table: Standings, between: str) -> str:
    text = ""
    cautions = decisions.cautions(table.runs)
    if displaced := earlier.displacements(table, table.best):
        cautions.append(earlier.warning(displaced, "bagua-jax report {}"))
    for line in cautions:
        text += f"<p><strong>Warning:</strong> {html.escape(line)}</p>"
    tuned = table.with_subjects()

    def fault_of(run: Finished) -> str:
        return ended_above(run) or stalled.without_progress(run, table.metric)

    rose = {  # a rate that has lost needs no advice
        name: next(filter(None, map(fault_of, runs)), "") if name in tuned.best else ""
        for name, runs in table.groups.items()
    }
    networks = {between: "predicted"} if between else {}
    for condition, names in table.contests.items():
        lines = opening.sentences(table.only(names), rose, networks)
        if lines:
            text += _html_paragraph([f"With {condition}:"] * bool(condition) + lines)
    notes = fairness.other_data(table.runs) + fairness.notes(table) + tuned.edges()
    notes += fairness.scored_models(table.runs)
    notes += fairness.unnamed(table) + rounding.notes(table.runs, table.metric)
    if len(table.settings) > 1 and not direction.is_obvious(table.metric):
        name = words(table.metric, table.runs)
        rule = f"Ranked by {name}; {direction.said(table.metric)}."
        is_ranked = direction.sign(table.metric)
        notes.insert(0, rule if is_ranked else direction.advice(table.metric))
    return text + _html_paragraph(notes) if notes else text


def _html_paragraph(lines: Iterable[str]) -> str:
    return "<p>" + " ".join(html.escape(line) for line in lines) + "</p>"


# --- tables ---


def _html_cells(tag: str, cells: Iterable[Any]) -> str:
    return "".join(f"<{tag}>{html.escape(str(cell))}</{tag}>" for cell in cells)


def _final_row(
    data: Mapping[str, Any],
    run: Finished,
    shown: Sequence[columns.Column],
    among: Sequence[Finished],
) -> dict[str, float | str | None]:
    """Return the first metric, the columns, and then the other metrics."""
    summary = data["summary"]
    finals = [
        (words(key, among), "diverged" if summary.get("diverged") else summary[key])
        for key in summary
        if is_plotted(key) and "eval/" in key
    ]
    row = dict([*finals[:1], *((column.header, column.of(run)) for column in shown)])
    if data["staleness"]:
        row["median staleness, steps"] = data["median staleness"]
    return row | dict(finals[1:])


def _results_table(
    replicas: Mapping[str, Sequence[Mapping[str, Any]]],
    table: Standings,
) -> str:
    """Tabulate final metrics; ``data-value`` is the sort key of a cell."""
    runs = table.runs
    shown = columns.of(runs, "page")
    finals = {
        name: [
            _final_row(data, run, shown, runs)
            for data, run in zip(own, table.groups[name], strict=True)
        ]
        for name, own in replicas.items()
    }
    headers = dict.fromkeys(k for own in finals.values() for row in own for k in row)
    seeds = max(map(len, finals.values())) > 1
    gaps = table.differences
    best = table.winners() if gaps else set()
    plotted = {key for run in table.runs for key in run.summary if is_plotted(key)}
    factors = {words(key): percent.factor(key, table.runs) for key in plotted}
    factors |= {column.header: column.factor for column in shown}
    gap_cells = dict.fromkeys(finals, "<td></td>" if gaps else "") | {
        name: f'<td data-value="{gap.mean!r}">'
        f"{result_tables.difference_cell(table, name)}</td>"
        for name, gap in gaps.items()
    }
    gap_header = (
        [f"{words(table.metric, table.runs)}: {ranking.DIFFERENCE}"] if gaps else []
    )
    head = "".join(
        f'<th scope="col" aria-sort="none"><button>{html.escape(name)}</button></th>'
        for name in ["run", *["seeds"] * seeds, *headers, *gap_header]
    )
    rose = {name: any(run["rose"] for run in own) for name, own in replicas.items()}
    mark = " <small>ended above its first loss</small>"
    marks = {name: " *" * (name in best) + mark * rose[name] for name in finals}
    for name, own in table.groups.items():
        if remark := totals.too_short(own[0]):
            marks[name] += f" <small>{remark}</small>"
    rows = (
        f'<tr><th scope="row">{html.escape(name)}{marks[name]}</th>'
        f"{_mean_cell([len(own)]) if seeds else ''}"
        + "".join(_mean_cell([x.get(k) for x in own], factors.get(k)) for k in headers)
        + f"{gap_cells[name]}</tr>"
        for name, own in finals.items()
    )
    notes = result_tables.ranking_notes(table)
    legend = html.escape(" ".join(notes if gaps else notes[:1]))
    note = f'<p class="note">{legend}</p>' if legend else ""
    return (
        '<div class="scroll"><table aria-labelledby="results">'
        f"<thead><tr>{head}</tr></thead><tbody>{''.join(rows)}</tbody></table></div>{note}"
    )


def _mean_cell(values: Sequence[float | str | None], factor: int | None = None) -> str:
    """Return a cell with a number, or a mean over seeds with its standard error."""
    odd = [value for value in values if value is None or isinstance(value, str)]
    if odd:
        return _html_cells("td", ["–" if odd[0] in (None, "-") else odd[0]])
    mean, error = over_seeds([float(value) for value in values if value is not None])
    text = percent.mean_text(factor, mean, error)
    if re.fullmatch(r"-?\d+\.\d+", text):
        text = f"{mean:#.4g}"  # with trailing zeros, so that decimal points line up
    return f'<td data-value="{mean!r}">{text}</td>'


def _links_table(groups: Mapping[str, Sequence[Finished]]) -> str:
    """Tabulate what each link is made of, for the runs that have recorded it."""
    rows = ""
    for name, runs in groups.items():
        if parts := totals.link_parts(runs[0]):
            if any(totals.link_parts(run) != parts for run in runs):
                name += f", seed {runs[0].run.seed}"
            links = (
                in_words(_named_parts(parts.get(link), runs[0]))
                for link in ("uplink", "downlink")
            )
            rows += f"<tr>{_html_cells('td', [name, parts['per'], *links])}</tr>"
    head = _html_cells("th", ["run", "per", "uplink", "downlink"])
    return rows and f"<div class=scroll><table><tr>{head}</tr>{rows}</table></div>"


def _named_parts(
    parts: dict[str, float] | None, run: Finished
) -> dict[str, float] | None:
    """Replace source lines by words, unless the algorithm is the user's own."""
    if not parts or is_own(run.settings["algorithm.name"]):
        return parts
    named: dict[str, float] = {}
    for name, size in parts.items():
        name = re.sub(r"\S+\.py:\d+", "messages", name)
        named[name] = named.get(name, 0) + size
    return named


def _settings_tables(groups: Mapping[str, Sequence[Finished]]) -> str:
    """Tabulate the settings that all runs share, and those that differ."""
    settings = []
    for runs in groups.values():
        seeds = sorted(run.settings["seed"] for run in runs)
        own = {"seeds": ", ".join(map(str, seeds))}
        if plan := chosen_plan(runs[0].settings):
            own["algorithm.plan"] = f"{plan} (chosen)"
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
        words = redaction.hide_in_command(found.pop("command", [])[1:])
        command = shlex.join(["bagua-jax", *words])
        found.pop(origin.KEY, None)
        versions = found.pop("versions", {})
        for key, value in ({"command": command} | found | versions).items():
            values = rows.setdefault(key.replace("_", " "), [])
            values += [value] if value not in values else []
    made = "".join(f"<code>{html.escape(line)}</code> " for line in rows.pop("command"))
    cells = ((key, ", ".join(map(str, values))) for key, values in rows.items())
    table = "".join(f"<tr>{_html_cells('td', pair)}</tr>" for pair in cells)
    config = html.escape(
        _secrets.hidden((runs[0].folder / "config.yaml").read_text("utf-8"))
    )
    verb = "async" if runs[0].settings["where"] == "async" else "run"
    others = ", ".join(str(run.settings["seed"]) for run in runs[1:])
    seeds = f" Other runs: <code>--seed</code> {others}." if others else ""
    return (
        f"<details><summary>{html.escape(spoken(name))}</summary>"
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
