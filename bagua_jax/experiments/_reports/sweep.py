"""The report of a sweep: each setting over its seeds, and the best settings."""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from rich.console import Console
from rich.text import Text

from bagua_jax._internal.old_versions import formats
from bagua_jax.experiments._reports import (
    colors,
    direction,
    page,
    percent,
    ranking,
    rounds,
    traffic,
)
from bagua_jax.experiments._reports.curves import trailing_median
from bagua_jax.experiments._reports.figures import (
    band,
    legend_columns,
    line_style,
    scale_losses,
    styled,
    subplots,
)
from bagua_jax.experiments._reports.report import human_bytes, link_cell
from bagua_jax.experiments._reports.seeds import (
    by_value,
    computed,
    contenders,
    differences,
    over_seeds,
    said,
    used_settings,
    written,
)
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments.config import ExperimentConfig, Run
from bagua_jax.experiments.runs import _undefined
from bagua_jax.experiments.runs._files import integrity
from bagua_jax.experiments.runs._files.folders import SUMMARY, write_json
from bagua_jax.experiments.runs._training import sameness
from bagua_jax.experiments.runs.finished import Finished, read

_RATE = "optimizer.learning_rate"


class Setting(NamedTuple):
    """One setting of one algorithm.

    Attributes:
        label: label of the algorithm.
        values: values of the fields that vary, except the seed and fields that the
            algorithm does not use.
        runs: finished runs, one for each seed.
        metric: the task's first metric, such as ``eval/accuracy``.
    """

    label: str
    values: dict[str, Any]
    runs: list[Finished]
    metric: str

    @property
    def name(self) -> str:
        """Label and values, such as ``bytegrad, rate 0.1``."""
        return ", ".join([self.label, *(said(*pair) for pair in self.values.items())])

    @property
    def diverged(self) -> int:
        """Number of runs that diverged."""
        return sum(bool(run.summary["diverged"]) for run in self.runs)

    @property
    def is_ranked(self) -> bool:
        """Whether every run has ended with a value of the metric."""
        return bool(ranking.by_seed(self.runs, self.metric))

    def over_seeds(self, key: str) -> tuple[float, float]:
        """Return mean and standard error of a number in the summaries.

        Both are NaN if a run diverged or has no value; the error is NaN for one run.
        """
        if self.diverged or any(run.summary[key] is None for run in self.runs):
            return math.nan, math.nan
        return over_seeds([run.summary[key] for run in self.runs])


def settings(found: Iterable[Finished], fields: Collection[str]) -> list[Setting]:
    """Group finished runs that differ only in their seed.

    Args:
        found: finished runs.
        fields: paths of the config that vary.
    """
    groups: dict[str, list[Finished]] = {}
    for run in found:
        groups.setdefault(repr((run.label, _settings_of(run))), []).append(run)
    result = []
    for label in dict.fromkeys(runs[0].label for runs in groups.values()):
        alike = [runs for runs in groups.values() if runs[0].label == label]
        each = [_settings_of(runs[0]) for runs in alike]
        own = []
        for runs, all_of, differing in zip(alike, each, differences(each), strict=True):
            # A field of the algorithm replaces that of the experiment.
            paths = {_key_of(x, label): x for x in sorted(fields, key=len)}
            keys = [key for x in fields if (key := _key_of(x, label)) in all_of]
            values = {paths.get(key, key): all_of[key] for key in (*keys, *differing)}
            metric = next(key for key in runs[0].summary if key.startswith("eval/"))
            own.append(Setting(label, values, runs, metric))
        result += sorted(own, key=_sort_key)
    return result


def _settings_of(run: Finished) -> dict[str, Any]:
    """Return the settings of a run without its seed; every rate has the same key."""
    found = {k: v for k, v in used_settings(run).items() if k != "seed"}
    if "optimizer.name" in found:
        return found
    return {k.replace("algorithm.learning_rate", _RATE): v for k, v in found.items()}


def _key_of(path: str, label: str) -> str:
    """Return the key in :func:`_settings_of` for a path of the config."""
    key = path.removeprefix(f"algorithms.{label}.")
    if key == path or key.startswith("optimizer."):
        return key
    return _RATE if key == "learning_rate" else f"algorithm.{key}"


def _columns(found: Sequence[Setting]) -> dict[str, str]:
    """Return the headers of the settings that were varied or that differ, by key."""
    keys = [_key_of(path, own.label) for own in found for path in own.values]
    each = [_settings_of(own.runs[0]) for own in found]
    chained = [own for own in each if "optimizer.name" in own]
    for rows, prefix in ((each, _RATE), (chained, "optimizer.")):
        keys += [k for own in differences(rows) for k in own if k.startswith(prefix)]
    short = {key: _short(key) for key in keys}
    return {
        key: name
        if [*short.values()].count(name) == 1
        else key.removeprefix("algorithm.").replace("_", " ").replace(".", " ")
        for key, name in short.items()
    }


def _numbers(setting: Setting) -> dict[str, Any]:
    return {k: computed(setting.runs[0], v) for k, v in setting.values.items()}


def _sort_key(setting: Setting) -> list[tuple[float, str]]:
    return [
        (value, "") if isinstance(value, int | float) else (math.inf, str(value))
        for value in _numbers(setting).values()
    ]


def best(found: Sequence[Setting]) -> dict[str, Setting]:
    """Choose the setting with the best mean over seeds for each algorithm.

    Returns:
        Settings by label, which is followed by the condition if the problem varies.
        Settings with a diverged run are not chosen.
    """

    def score(own: Setting) -> float:
        return direction.sign(own.metric) * own.over_seeds(own.metric)[0]

    return {
        who: max(valid, key=score)
        for who, rivals in _by_contender(found).items()
        if (valid := [own for own in rivals if own.is_ranked])
    }


def _by_contender(
    found: Sequence[Setting], without: str = ""
) -> dict[str, list[Setting]]:
    """Group settings by :func:`.seeds.contenders`."""
    who = contenders({str(i): own.runs for i, own in enumerate(found)}, without)
    return {name: [found[int(i)] for i in own] for name, own in by_value(who).items()}


def write(
    config: ExperimentConfig,
    grid: Mapping[str, Any],
    runs: Sequence[Run],
    console: Console,
    better: str = "auto",
) -> None:
    """Print the table of a sweep, and save it with its page and its figure.

    Args:
        config: config of the experiment.
        grid: the fields that vary.
        runs: runs of the sweep; unfinished ones are left out.
        console: prints the table.
        better: "higher" or "lower" states the direction of the task's first metric.
    """
    folder = Path(config.output) / config.experiment
    done = (run.folder for run in runs if (run.folder / SUMMARY).exists())
    results = [*map(read, done)]
    found = settings(results, grid)
    metric = direction.stated(found[0].metric, better)
    found = [own._replace(metric=metric) for own in found]
    chosen, groups = best(found), {own.name: own.runs for own in found}
    who = contenders(groups)
    tops, behind = ranking.standings(groups, metric)
    console.print(_settings_table(found, chosen, behind))
    rule = "highest" if direction.sign(metric) > 0 else "lowest"
    among = " in its condition" * any(who[own.name] != own.label for own in found)
    winners = "; ".join(top.best for top in tops.values())
    console.print(
        "± is the standard error over seeds. *: the best setting of its algorithm"
        f"{among}, with the {rule} mean {_metric_name(metric)} and no diverged run."
        + f" The best of {'each condition' if any(tops) else 'all'} is {winners}. "
        f"{ranking.INTERVAL}" * bool(behind),
        style="dim",
    )
    console.print(direction.advice(metric), soft_wrap=True)
    for line in ranking.edges(groups, metric):
        console.print(line, soft_wrap=True)
    for line in sameness.cautions(results):
        console.print(f"warning: {line}", soft_wrap=True)
    color = colors.of_labels([own.runs[0] for own in found], keep=True)
    rows = [
        {
            "algorithm": own.label,
            "settings": own.values,
            "best": chosen.get(who[own.name]) is own,
            "tie": _is_tie(own, chosen.get(who[own.name])),
            "difference": _interval(behind.get(own.name)),
            "diverged": own.diverged,
            "metric": own.metric,
            "mean": _finite_or_none(own.over_seeds(own.metric)[0]),
            "standard_error": _finite_or_none(own.over_seeds(own.metric)[1]),
            "runs": [run.folder.name for run in own.runs],
        }
        for own in found
    ]
    before = integrity.glance(folder / "sweep.json")
    swept = {name for row in rows for name in row["runs"]}
    others = [*before.get("earlier", []), *before.get("settings", [])]
    content = {
        "format": formats.FORMAT,
        "settings": rows,
        "earlier": [row for row in others if swept.isdisjoint(row["runs"])],
    }
    write_json(folder / "sweep.json", content)
    page.write(
        [run for own in found for run in own.runs],
        folder / "report.html",
        better=better,
    )
    console.print(f"Open {folder / 'report.html'} in a browser.", soft_wrap=True)
    written = ["sweep.json", "report.html"]
    if chosen:
        console.print("Drawing the figure ...", style="dim")
        _draw_figure(found, chosen, folder / "sweep.png", config, color)
        written.append("sweep.png")
    names = ", ".join(written)
    console.print(f"In {folder}: {names}", soft_wrap=True)


def _finite_or_none(value: float) -> float | None:
    return value if math.isfinite(value) else None


def _metric_name(metric: str) -> str:
    return metric.removeprefix("eval/").replace("_", " ")


def _format_metric(factor: int | None, mean: float, error: float) -> str:
    """Format a mean with its error; empty if the mean is not finite.

    >>> _format_metric(100, 0.97123, 0.0021)
    '97.12 ± 0.21%'
    >>> _format_metric(None, 0.5, math.nan)
    '0.5'
    """
    if not math.isfinite(mean):
        return ""
    if factor:
        return written(factor * mean, factor * error) + "%"
    return written(mean, error)


def _diverged_note(setting: Setting) -> str:
    """Return how many of a setting's runs diverged."""
    count = len(setting.runs)
    return "diverged" + f" ({setting.diverged} of {count})" * (setting.diverged < count)


def _is_tie(setting: Setting, top: Setting | None) -> bool:
    """Return whether a setting may be as good as the best one of its algorithm."""
    if not setting.is_ranked or top is None or top is setting:
        return False
    finals = (ranking.by_seed(each.runs, setting.metric) for each in (setting, top))
    return ranking.is_tie(*finals)


def _interval(found: ranking.Difference | None) -> dict[str, float] | None:
    if found is None:
        return None
    mean, margin, _ = found
    return {"mean": mean, "low": mean - margin, "high": mean + margin}


def _settings_table(
    found: Sequence[Setting],
    chosen: Mapping[str, Setting],
    differences: Mapping[str, ranking.Difference],
) -> Table:
    metric = found[0].metric
    columns = _columns(found)
    rows = []
    placed = traffic.on_same_nodes([own.runs[0] for own in found])
    costs = traffic.usual_costs(placed)
    factor = percent.factor(metric, (run for own in found for run in own.runs))
    for own, first in zip(found, placed, strict=True):
        label = Text(own.label + " *" * any(own is x for x in chosen.values()), "bold")
        values = (_settings_of(own.runs[0]).get(key, "") for key in columns)
        cells = [f"{v:g}" if isinstance(v, float) else str(v) for v in values]
        gap = (
            differences[own.name].text(metric, factor or 1)
            if own.name in differences
            else ""
        )
        rows.append(
            [
                label,
                *cells,
                str(len(own.runs)),
                _format_metric(factor, *own.over_seeds(own.metric))
                or (_diverged_note(own) if own.diverged else _undefined.WORD),
                *[gap] * bool(differences),
                _format_metric(None, *own.over_seeds("train/loss_last_10")),
                *(_cost_cell(first, cost) for cost in costs),
            ]
        )
    numbers = ["seeds", _metric_name(metric), *[ranking.DIFFERENCE] * bool(differences)]
    names = (traffic.header(placed) if cost == "bytes" else cost for cost in costs)
    numbers += ["training loss", *(rounds.worded(f"{x} /step", placed) for x in names)]
    return Table(
        ["algorithm", *columns.values(), *numbers],
        rows,
        optional=["training loss", "seeds"],
    )


def _cost_cell(run: Finished, cost: str) -> str:
    if cost != "bytes":
        return link_cell(run.summary, cost)
    sent = traffic.sent(run)
    return human_bytes(sent["steady"]) if sent else "not counted"


# --- the figure ---


def _draw_figure(
    found: Sequence[Setting],
    chosen: Mapping[str, Setting],
    path: Path,
    config: ExperimentConfig,
    color: Mapping[str, str],
) -> None:
    """Plot the best settings, and the final metric against the field that varies."""
    metric = found[0].metric
    varies = _varying_numeric_field([own for own in found if own.is_ranked])
    runs = [own.runs[0] for own in chosen.values()]
    in_rounds = rounds.are_counted(runs, bool(config.rounds))
    with styled():
        figure, panels = subplots(1, 2 + bool(varies), squeeze=False)
        panels = panels[0]
        figure.set_figwidth(figure.get_figwidth() * len(panels) / 2)
        looks = _looks(_by_contender(found), color)
        for who, own in chosen.items():
            for panel, key in zip(panels, ("train/loss", metric), strict=False):
                _plot_mean(panel, own, key, looks[who], in_rounds)
        for panel, name in zip(
            panels, ("training loss", _metric_name(metric)), strict=False
        ):
            panel.set_xlabel(
                "rounds" if in_rounds else rounds.worded("optimizer steps", runs)
            )
            panel.locator_params("x", integer=True)
            panel.set_title(f"{name}, best settings")
            scale_losses(panel, name)
        if varies:
            _plot_metric_vs_field(panels[2], found, varies, metric, color)
        figure.suptitle(
            f"{config.experiment}: mean over seeds, ± one standard error", fontsize=10
        )
        handles, labels = panels[0].get_legend_handles_labels()
        columns = legend_columns(labels, figure)
        rows = math.ceil(len(labels) / columns)
        figure.set_figheight(figure.get_figheight() + 0.22 * (rows - 1))
        figure.legend(handles, labels, loc="outside lower center", ncols=columns)
        figure.savefig(path)


def _looks(
    lines: Mapping[str, Sequence[Setting]], color: Mapping[str, str]
) -> dict[str, dict[str, Any]]:
    """Return the style of each line; further lines of a label are lighter."""
    labels, looks = [own[0].label for own in lines.values()], {}
    for i, (who, label) in enumerate(zip(lines, labels, strict=True)):
        share = 0.7 * labels[:i].count(label) / labels.count(label)
        looks[who] = line_style(i, colors.lighter(color[label], share))
    return looks


def _plot_mean(
    panel: Any, own: Setting, key: str, look: Mapping[str, Any], in_rounds: bool
) -> None:
    """Plot the mean of a curve over seeds with its standard error."""
    curves = [{r["step"]: r[key] for r in run.metrics if key in r} for run in own.runs]
    steps = sorted(set.intersection(*map(set, curves)))
    if "accuracy" in key and len(steps) > 2:
        steps = steps[1:]  # skip the untrained model
    table = np.array([[curve[step] for step in steps] for curve in curves])
    if key == "train/loss":
        table = np.apply_along_axis(trailing_median, 1, table)
    unit = rounds.of_a_step(own.runs[0]) if in_rounds else 1
    band(panel, unit * np.array(steps), table, look, own.name)


def _short(field: str) -> str:
    return field.removesuffix(".name").rpartition(".")[2].replace("_", " ")


def _varying_numeric_field(found: Sequence[Setting]) -> str:
    """Return the numeric field that varies; empty unless there is exactly one."""
    tried: dict[str, list[Any]] = {}
    for own in found:
        for path, value in _numbers(own).items():
            tried.setdefault(_key_of(path, own.label), []).append(value)
    numeric = [
        key
        for key, values in tried.items()
        if all(isinstance(v, int | float) for v in values) and len({*values}) > 1
    ]
    return numeric[0] if len(numeric) == 1 else ""


def _plot_metric_vs_field(
    panel: Any,
    found: Sequence[Setting],
    field: str,
    metric: str,
    color: Mapping[str, str],
) -> None:
    everything, lines = [], _by_contender(found, without=field)
    for who, look in _looks(lines, color).items():
        rows = sorted(
            (value, *own.over_seeds(metric))
            for own in lines[who]
            for path, value in _numbers(own).items()
            if _key_of(path, own.label) == field and own.is_ranked
        )
        if rows:
            at, means, errors = np.array(rows).T
            errors = np.nan_to_num(errors)
            panel.plot(at, means, marker="o", **look)
            panel.vlines(at, means - errors, means + errors, color=look["color"])
            everything += at.tolist()
    at = np.unique(everything)
    if at[0] > 0 and at[-1] >= 9 * at[0]:
        panel.set_xscale("log")
        panel.minorticks_off()
    along = np.log(at) if panel.get_xscale() == "log" else at
    if len(at) == 1 or np.diff(along).min() > (along[-1] - along[0]) / 8:
        # The values are far enough apart to label each one.
        formulas = {
            _numbers(own)[path]: value
            for own in found
            for path, value in own.values.items()
            if _key_of(path, own.label) == field and isinstance(value, str)
        }
        panel.set_xticks(at, [formulas.get(x, f"{x:.4g}") for x in at])
    scale_losses(panel, metric)
    panel.set_xlabel(_short(field))
    panel.set_title(f"final {_metric_name(metric)}")
