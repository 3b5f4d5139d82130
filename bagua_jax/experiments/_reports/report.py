"""The report of an experiment: tables, figures, a page, and results.json."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console
from rich.text import Text

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import ExperimentConfig, claims
from bagua_jax.experiments._costs import pooled, totals
from bagua_jax.experiments._costs.finished_run import Total
from bagua_jax.experiments._reports.drawing import colors, drawn
from bagua_jax.experiments._reports.drawing.loss_figures import Curve, Figure, draw_all
from bagua_jax.experiments._reports.html import page
from bagua_jax.experiments._reports.quality import percent, rounding
from bagua_jax.experiments._reports.quality.curves import (
    ended_above,
    scored_model,
    trailing_median,
    visible,
    words,
)
from bagua_jax.experiments._reports.results import fairness
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings.comparison import (
    Comparison,
    LeftOut,
    Result,
)
from bagua_jax.experiments._reports.settings.object_names import spoken
from bagua_jax.experiments._reports.settings.seeds import (
    differences,
    said,
    used_settings,
)
from bagua_jax.experiments._reports.tables import columns, result_tables
from bagua_jax.experiments._reports.terminal import Table, print_footnotes
from bagua_jax.experiments._reports.time_and_bytes import clock as clocks
from bagua_jax.experiments._reports.time_and_bytes import (
    origins,
    rounds,
    simulated,
    traffic,
)
from bagua_jax.experiments._reports.time_and_bytes.clock import Clock
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments._setup import own_fields
from bagua_jax.experiments._store import folders, integrity, series
from bagua_jax.experiments.runs.finished import Finished


def write(
    config: ExperimentConfig,
    title: str,
    compared: Comparison,
    failures: Sequence[str],
    console: Console,
    clock: Clock | None = None,
    headline: str = "",
    figures: bool = True,
) -> None:
    """Print the tables, then save the results, a page, and finally the figures.

    Args:
        config: config of the experiment; its folder gets the files.
        title: title of the task.
        compared: finished runs, and the verdicts on the config's claims.
        failures: an error message for each run that did not finish.
        console: prints the tables.
        clock: network and compute time for predicted seconds.
        headline: title in results.json; by default experiment and task.
        figures: whether to draw PNG and SVG files.
    """
    if compared.results:
        headline = headline or f"{config.experiment}: {title}"
        _write_all(config, title, compared, failures, console, clock, headline, figures)
    if compared.unjudged:
        console.print(
            f"{compared.unjudged} claims are not judged: their runs are missing."
        )


def _write_all(
    config: ExperimentConfig,
    title: str,
    compared: Comparison,
    failures: Sequence[str],
    console: Console,
    clock: Clock | None,
    headline: str,
    figures: bool,
) -> None:
    folder = Path(config.output) / config.experiment
    console.print()
    runs = pooled.without_links(result.found for result in compared.results)
    pairs = zip(compared.results, runs, strict=True)
    results = [result._replace(found=run) for result, run in pairs]
    seconds = clocks.of_results(clock, results) if clock else {}
    if simulated.has_clock(runs):
        seconds = {
            result.label: totals.simulated_seconds(result.found) for result in results
        }
    console.print(_table(results, console.width))
    print_footnotes(console, simulated.notes(runs) or _of_a_simulation(config, runs))
    has_times = clock or config.step_seconds is not None
    shown_costs = [*traffic.first_costs(runs), *["predicted"] * bool(has_times)]
    notes = origins.notes(runs, shown_costs)
    notes += _describe_optimizers(results), _describe_own_fields(config, results)
    notes += rounds.other_than_asked(runs, config.rounds)
    notes += fairness.other_data(runs) + fairness.scored_models(runs)
    notes += rounding.notes(runs, f"eval/{_first_metric(results)}")
    groups = {result.label: [result.found] for result in results}
    doubt = fairness.of(Standings.of_groups(groups, f"eval/{_first_metric(results)}"))
    notes += [doubt.text] if doubt and not doubt.is_serious else []
    for line in filter(None, notes):
        console.print(spoken(line), soft_wrap=True)
    if clock:
        console.print(clocks.table(clock, seconds, compared.results))
        console.print(clocks.assumptions(clock, results), style="dim")
    if any(result.earlier for result in results):
        console.print("* from an earlier command with the same settings.")
    for line in _describe_left_out(compared):
        console.print(line)
    for line in decisions.cautions([result.found for result in results]):
        console.print(f"warning: {line}", soft_wrap=True)
    for failure in failures:
        console.print(f"failed: {failure}", soft_wrap=True)
    if compared.verdicts:
        console.print(_claims_table(compared.verdicts))
    own = [
        {"folder": r.run.folder.name, "earlier": r.earlier, **r.found.summary}
        for r in results
    ]
    before = integrity.glance(folder / "results.json")
    others = _other_results(before, own, compared.left_out)
    shown = {result["folder"] for result in before.get("results", [])}
    # If the existing figures show runs that are not in this report, move them aside.
    if shown - {result["folder"] for result in own}:
        moved = [folders.put_aside(path) for path in folder.glob("loss_vs_*.*")]
        if moved:
            where = moved[0].parent
            console.print(
                f"Earlier figures, which show runs that are now left out: {where}"
            )
    content = {
        "title": headline,
        "where": config.where,
        "results": own,
        "not_compared": others,
        "left_out": [
            {"folder": left.folder, "because": left.because}
            for left in compared.left_out
        ],
        "failures": list(failures),
        "claims": [verdict._asdict() for verdict in compared.verdicts],
    }
    if clock:
        ends = {k: None if t is None else float(t[-1]) for k, t in seconds.items()}
        content["virtual_time"] = {"clock": str(clock), "seconds": ends}
    integrity.write_document(folder / "results.json", content, config.experiment)
    everything = [r.found for r in results]
    everything += [left.found for left in compared.left_out if left.found]
    colors.of_labels([r.found for r in results], keep=True)
    files = drawn.Files(folder, everything)  # the page has the claims of results.json
    files.page(lambda path: page.write(everything, path))
    console.print(f"Open {folder / 'report.html'} in a browser.", soft_wrap=True)
    names = ["results.json", "report.html"]
    if figures:
        for line in result_tables.few_evaluations([r.found for r in results]):
            console.print(line, soft_wrap=True)

        def draw() -> list[Path]:
            console.print("Drawing figures (--no-figures skips them) ...", style="dim")
            return _draw_figures(config, title, results, folder, seconds)

        times = [
            x if x is None else integrity.check_of(x.tobytes())
            for x in seconds.values()
        ]
        names += files.figures("losses", draw, title, config.rounds, times)
    console.print(f"In {folder}: {', '.join(names)}", soft_wrap=True)
    if doubt and doubt.is_serious:  # last, because a warning may be an error
        warn(doubt.text)


def _other_results(
    before: Mapping[str, Any],
    compared: Sequence[Mapping[str, Any]],
    left_out: Sequence[LeftOut],
) -> list[dict[str, Any]]:
    """Return the results of the experiment's other runs.

    These are runs that were left out, and runs in an earlier results.json. Their
    numbers are kept even if their folders are gone.
    """
    found = {}
    for name in ("not_compared", "results"):
        for result in before.get(name, []):
            found[result["folder"]] = result
    for left in left_out:
        if left.found:
            found[left.folder] = {"folder": left.folder, **left.found.summary}
    for result in compared:
        found.pop(result["folder"], None)
    return [result | {"earlier": True} for result in found.values()]


# --- the tables ---


def _claims_table(verdicts: Sequence[claims.Verdict]) -> Table:
    rows = (
        (claim, measured, Text("yes") if holds else Text("no", "bold red"))
        for claim, measured, holds in verdicts
    )
    headers = ["claim", "measured", "holds"]
    return Table(headers, rows, left=headers)


def _first_metric(results: Sequence[Result]) -> str:
    return next(
        key.removeprefix("eval/")
        for key in results[0].found.summary
        if key.startswith("eval/")
    )


_SHORT = {"messages /step": "msgs /step", "consensus distance²": "cons. dist.²"}
_WIDE = 98  # columns of a terminal


def _table(results: Sequence[Result], width: int) -> Table:
    runs = [result.found for result in results]
    metric = _first_metric(results)
    factor = percent.factor(f"eval/{metric}", runs)
    has_server = traffic.has_server(runs)
    shown = columns.of(runs, "run")
    has_range = width >= _WIDE and runs[0].settings.get("eval_workers", True)
    has_range = has_range and not (has_server or simulated.has_clock(runs))
    has_range = has_range and not all(
        columns.workers_agree(run.summary, [f"eval/{metric}"]) for run in runs
    )
    rows = []
    for result, run in zip(results, runs, strict=True):
        finals = [percent.text(run.summary[f"eval/{metric}"], factor)]
        if has_range:
            finals.append(_format_worker_range(metric, run.summary, factor))
        if run.summary.get("diverged"):
            finals = ["diverged"] * len(finals)
        rose = "rose to " if ended_above(run) else ""
        cells = (rose * (x.header == columns.LOSS) + x.cell([run]) for x in shown)
        rows.append([Text(result.label, "bold"), *finals, *cells])
    renamed = {columns.LOSS: f"{'clients' if has_server else 'workers'}' training loss"}
    if width < _WIDE and not has_server:
        renamed = _SHORT | {columns.LOSS: "train loss"}
    headers = [words(metric, runs), *["workers' own models"] * has_range]
    headers += [renamed.get(x.header, x.header) for x in shown]
    optional = [renamed.get(x, x) for x in columns.optional(shown, {})]
    return Table(["algorithm", *headers], rows, optional=optional)


def _traffic(run: Finished, on_links: bool) -> Total | None:
    """Return the bytes of the figure, if there are any."""
    cost = "uplink+downlink" if on_links else "bytes"
    total = totals.of(run, cost)
    if not (total and total(np.array(run.summary["steps"]))):
        return None
    return total.times(1 / 8) if on_links else total


def _format_worker_range(
    metric: str, summary: dict[str, Any], factor: int | None = None
) -> str:
    if columns.workers_agree(summary, [f"eval/{metric}"]):
        return "same"
    low, high = (
        percent.text(summary[f"eval/{metric}_worker_{end}"], factor)
        for end in ("min", "max")
    )
    if low == high:
        return low
    span = f"{low.removesuffix('%')}–{high}"
    mean = summary.get(f"eval/{metric}_worker_mean")  # a stored run may lack it
    return span if mean is None else f"{percent.text(mean, factor)} ({span})"


def _of_a_simulation(config: ExperimentConfig, runs: Sequence[Finished]) -> list[str]:
    """Say what simulated workers cannot show."""
    note = "Bytes are those that the workers would send; steps/s are of this machine."
    return [rounds.worded(note, runs)] if config.where == "simulate" else []


def _describe_optimizers(results: Sequence[Result]) -> str:
    """Name the optimizers of the runs by their differences; empty if there are none."""
    chained = {
        r.label: {k: v for k, v in own.items() if k.startswith("optimizer.")}
        for r in results
        if "optimizer.name" in (own := used_settings(r.found))
    }
    labels: dict[str, list[str]] = {}
    for label, own in zip(chained, differences([*chained.values()]), strict=True):
        name = ", ".join(said(*pair) for pair in own.items()) or "defaults"
        labels.setdefault(name, []).append(label)
    listed = "; ".join(f"{name} for {', '.join(own)}" for name, own in labels.items())
    return f"The optimizers differ: {listed}." * (len(labels) > 1)


def _describe_own_fields(config: ExperimentConfig, results: Sequence[Result]) -> str:
    """Name the fields that entries have changed; empty if there are none."""
    described = []
    for result in results:
        own = {name: getattr(result.run, name) for name in own_fields.ALLOWED}
        if changed := [f"{k} {x}" for k, x in own.items() if x != getattr(config, k)]:
            described.append(f"{', '.join(changed)} for {result.label}")
    return f"The runs differ: {'; '.join(described)}." if described else ""


def _describe_left_out(compared: Comparison) -> Iterable[str]:
    """List runs of earlier commands that are not compared, by reason."""
    reasons: dict[str, list[str]] = {}
    for left in compared.left_out:
        reasons.setdefault(left.because, []).append(left.folder)
    for because, names in reasons.items():
        more = f" and {len(names) - 3} more" if len(names) > 3 else ""
        yield f"not compared: {', '.join(names[:3])}{more}: {because}"


# --- the figures ---


def _draw_figures(
    config: ExperimentConfig,
    title: str,
    results: Sequence[Result],
    folder: Path,
    seconds: Mapping[str, np.ndarray | None],
) -> list[Path]:
    metric = _first_metric(results)
    metric_name = words(metric, [result.found for result in results])
    sent = "would have sent" if config.where == "simulate" else "sent"
    axes = {
        "steps": rounds.worded("optimizer steps", (r.found for r in results)),
        "bytes": f"bytes that a worker {sent}",
        "seconds": "virtual seconds",
    }
    if traffic.has_nodes([result.found for result in results]):
        axes["bytes"] = f"bytes that a node {sent} to other nodes"
    runs = [result.found for result in results]
    on_links = traffic.records_links(runs) or simulated.has_clock(runs)
    on_links = on_links or traffic.has_server(runs)
    if simulated.has_clock(runs):
        axes["seconds"] = "seconds, simulated"
    cost = "bytes"
    if on_links:
        who = "client" if traffic.has_server(runs) else "worker"
        axes["bytes"] = f"uplink + downlink bytes per {who}"
        cost = "uplink+downlink"
    axes["bytes"] += origins.on_axis(runs, cost)
    axes["seconds"] += origins.on_axis(runs, "predicted")
    in_rounds = rounds.are_counted([r.found for r in results], bool(config.rounds))
    if in_rounds:
        axes["steps"] = "rounds"
    color = colors.of_labels([result.found for result in results])
    title, found = f"{config.experiment}: {title}", []
    for axis, name in axes.items():
        unit = "rounds" if in_rounds and axis == "steps" else axis
        absent = {
            result.label: reason
            for result in results
            if (reason := _why_absent(result, axis, seconds, on_links))
        }
        curves = [
            _make_curve(
                result, i, unit, metric, seconds.get(result.label), on_links
            )._replace(color=color[result.found.label])
            for i, result in enumerate(results)
            if result.label not in absent
        ]
        if curves:
            paths = [folder / f"loss_vs_{axis}.{suffix}" for suffix in ("png", "svg")]
            model = scored_model([x.found for x in results if x.label not in absent])
            notes = [f"{label}: {reason}" for label, reason in absent.items()]
            found.append(Figure(paths, title, name, metric_name, curves, model, notes))
    draw_all(found[0], found[1:])
    return [path for figure in found for path in figure.paths]


def _why_absent(
    result: Result, axis: str, seconds: Mapping[str, np.ndarray | None], on_links: bool
) -> str:
    """Say why a run has no curve against an axis; empty if it has one."""
    if axis == "seconds" and seconds.get(result.label) is None:
        return "no predicted time"
    if axis != "bytes" or _traffic(result.found, on_links):
        return ""
    is_counted = totals.of(result.found, "uplink+downlink" if on_links else "bytes")
    return "sends nothing" if is_counted else "bytes are not counted"


def _make_curve(
    result: Result,
    style: int,
    axis: str,
    metric: str,
    seconds: np.ndarray | None,
    on_links: bool = False,
) -> Curve:
    summary, lines = result.found.summary, result.found.metrics
    steps, losses = series.curve(lines, "train/loss")
    at, values = series.curve(lines, f"eval/{metric}")
    if summary.get("diverged"):  # large values would hide the other curves
        bounded = np.logical_and.accumulate(np.abs(losses) <= 10 * np.abs(losses[:1]))
        losses, steps = losses[bounded], steps[bounded]
    shown = visible(losses)
    steps = steps[shown]
    if axis == "bytes":
        sent = _traffic(result.found, on_links)
        # Runs without counted traffic are not plotted against bytes.
        assert sent
        steps, at = sent(steps), sent(at)
    elif axis == "rounds":
        counted = totals.of(result.found, "rounds")
        assert counted  # otherwise the axis has steps
        steps, at = counted(steps), counted(at)
    elif axis == "seconds" and seconds is not None:
        steps, at = seconds[steps], seconds[at]
    # Skip the evaluation at step 0 on the bytes axis, which is logarithmic and has no
    # 0. Also skip it if the metric is accuracy.
    first = int(axis == "bytes" or metric == "accuracy")
    trained = np.array([steps, losses[shown], trailing_median(losses, at=shown)])
    judged = np.array([at, values], float)[:, first:]
    return Curve(result.label, style, trained, judged[:, visible(judged[1])])
