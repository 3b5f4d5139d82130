"""The report of ``bagua-jax tune``: time, traffic and loss of the candidates."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.experiments._advice import baseline
from bagua_jax.experiments._advice.search import (
    Candidate,
    Priced,
    Scored,
    Workforce,
    metric_of,
)
from bagua_jax.experiments._reports.drawing import colors, figures
from bagua_jax.experiments._reports.drawing.figures import drawable
from bagua_jax.experiments._reports.quality.curves import words
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.terminal import Table, human_bytes

EXACT = "gradient_allreduce"


class Row(NamedTuple):
    """A candidate and its results.

    Attributes:
        candidate: the candidate.
        scored: result of its training trials, if any.
        workforce: its best number of workers, if requested.
    """

    candidate: Candidate
    scored: Scored | None = None
    workforce: Workforce | None = None

    @property
    def seconds(self) -> float:
        """Seconds to the target if there were trials, and otherwise of a step."""
        return self.scored.mean if self.scored else self.candidate.priced.step

    @property
    def estimate(self) -> Estimate:
        """The finite :attr:`seconds`, with the range that the trials allow."""
        if self.scored:
            return self.scored.estimates()[1]
        return Estimate(self.seconds, math.nan, self.seconds, self.seconds)


def exact_first(rows: Sequence[Row]) -> list[Row]:
    """Put the exact mean first, if it is among the rows and the best gains little."""
    exact = [row for row in rows if row.candidate.run.algorithm.name == EXACT]
    if exact and exact[0].seconds < baseline.MIN_GAIN * rows[0].seconds:
        return [exact[0], *(row for row in rows if row is not exact[0])]
    return list(rows)


def gains(chosen: Row, exact: Row, usual: Priced | None) -> dict[str, Estimate]:
    """Return how many times faster the choice is than each all-reduce, if known.

    Args:
        chosen: the first row.
        exact: the exact mean in float32.
        usual: the same run with the usual all-reduce, which needs as many steps.
    """
    if not math.isfinite(chosen.seconds + exact.seconds) or chosen.seconds == 0:
        return {}
    gain = exact.estimate.over(chosen.estimate)
    if chosen.candidate is exact.candidate:
        gain = gain._replace(low=1.0, high=1.0)
    found = {"exact mean in float32": gain}
    if usual is None:
        return found
    shorter = usual.step / exact.candidate.priced.step
    scaled = Estimate(*(shorter * x for x in gain[:4]), is_gain=True)
    return {baseline.NAME: scaled} | found


def verdict(chosen: Row, gain: Mapping[str, Estimate]) -> str:
    """State the gains of the choice, and whether they are worth a change."""
    if not gain:
        return "No gain is stated: the exact mean or the choice misses the target."
    what = "reaches the target" if chosen.scored else "takes a step"
    over = " and ".join(f"{_times(x)} as fast as the {k}" for k, x in gain.items())
    text = f"{chosen.candidate.run.label} {what} {over}."
    kept = min(gain, key=lambda name: gain[name].mean)
    if gain[kept].mean < baseline.MIN_GAIN:
        least = f"{baseline.MIN_GAIN - 1:.0%}"
        text += f" Keep the {kept}: a gain below {least} is not worth a change."
    elif gain[kept].low <= 1:
        text += (
            " The trials show no gain, because they reach the target within a few "
            "evaluations. Give fewer --steps, or a harder --target."
        )
    return text


def _times(gain: Estimate) -> str:
    if gain.is_range:
        return gain.text().replace("x", " times")
    return f"{gain.mean:.2f} times"


def settings(chosen: Mapping[str, Any]) -> str:
    """Return the chosen settings as text.

    >>> settings({"algorithms.bytegrad.bucket_bytes": 4194304, "per_node": 8})
    'bucket bytes 4194304, per node 8'
    """
    return ", ".join(
        f"{path.rpartition('.')[2].replace('_', ' ')} {value}"
        for path, value in chosen.items()
    )


def front(points: Sequence[tuple[float, float]]) -> list[int]:
    """Return the indices of Pareto-optimal points; smaller is better.

    >>> front([(1, 9), (2, 3), (3, 3), (4, 1)])
    [0, 1, 3]
    """
    best, found = math.inf, []
    for i in sorted(range(len(points)), key=lambda i: points[i]):
        if points[i][1] < best:
            best = points[i][1]
            found.append(i)
    return found


def table(rows: Sequence[Row], target: float | None) -> Table:
    """Tabulate candidates, the chosen one first.

    Args:
        rows: the candidates, the best first.
        target: target of the trials, if any.
    """
    between = " between nodes" * (rows[0].candidate.priced.between is not None)
    headers = ["algorithm", "settings", "ms /step", f"bytes{between} /step"]
    if rows[0].scored:
        metric = words(metric_of(rows[0].scored.trials[0]))
        headers += ["steps tried", metric, f"steps to {target:g}", "seconds to it"]
    if any(row.workforce for row in rows):
        headers.append("best number of workers")
    shown = []
    for row in rows:
        own, scored, scale = row
        cells = [own.run.label, settings(own.chosen) or "as written"]
        cells += [f"{1e3 * own.priced.step:.4g}", human_bytes(own.priced.slow_bytes)]
        if scored:
            last = [trial.summary[metric_of(trial)] for trial in scored.trials]
            cells += [
                str(scored.trials[0].summary["steps"]),
                f"{np.array(last, float).mean():.4g}",
            ]
            cells += _target_cells(scored)
        if scale:
            span = f" ({scale.low} to {scale.high})" * (scale.low < scale.high)
            cells.append(f"{scale.best}{span}")
        shown.append(cells)
    return Table(headers, shown, words=["settings"])


def _target_cells(scored: Scored) -> list[str]:
    if not math.isfinite(scored.mean):
        return ["not reached", ""]
    return [estimate.text() for estimate in scored.estimates()]


def facts(row: Row) -> dict[str, Any]:
    """Return the results of one candidate as a dict for JSON output."""
    own, scored, scale = row
    found: dict[str, Any] = {
        "algorithm": own.run.label,
        "settings": own.chosen,
        "step_seconds": own.priced.step,
        "bytes_per_worker": own.priced.sent,
        "bytes_between_nodes": own.priced.between,
    }
    if scored:
        reached = math.isfinite(scored.mean)
        found |= {
            "trials": [str(trial.folder) for trial in scored.trials],
            "steps_to_target": scored.steps.tolist() if reached else None,
            "seconds_to_target": scored.seconds.tolist() if reached else None,
            "least_mean_seconds_to_target": row.estimate.low if reached else None,
        }
    return found | ({"workers": scale._asdict()} if scale else {})


def draw(
    tried: Sequence[Candidate],
    rows: Sequence[Row],
    target: float | None,
    title: str,
    path: Path,
) -> None:
    """Plot each candidate's bytes and time per step, and the trials' learning curves.

    Args:
        tried: all candidates.
        rows: the candidates with results, the best first.
        target: target of the trials, if any.
        title: title of the figure.
        path: path of the PNG file.
    """
    finalists = [row.scored for row in rows if row.scored]
    with figures.styled():
        count = 2 if finalists else 1
        figure, panels = figures.subplots(
            1, count, figsize=(4.4 * count + 0.6, 3.8), squeeze=False
        )
        left = panels[0][0]
        labels = list(dict.fromkeys(own.run.label for own in tried))
        points = [(1e3 * own.priced.step, own.priced.slow_bytes) for own in tried]
        color = colors.in_folders(labels, [Path(tried[0].run.output)], keep=True)
        for label in labels:
            own = [
                p for p, c in zip(points, tried, strict=True) if c.run.label == label
            ]
            left.plot(
                *zip(*own, strict=True), "o", color=color[label], label=label, alpha=0.6
            )
        best = [points[i] for i in front(points)]
        left.step(*zip(*best, strict=True), where="post", color="0.5", zorder=0)
        chosen = rows[0].candidate.priced
        left.plot(
            1e3 * chosen.step, chosen.slow_bytes, "k*", markersize=12, label="chosen"
        )
        sender = "a worker sends" if chosen.between is None else "leave a node"
        left.set(xlabel="ms per step", ylabel=f"bytes that {sender} per step")
        times, sizes = np.array(points).T
        if times.max() > 5 * times.min():
            left.set_xscale("log")
        if sizes.max() > 100 * sizes.min():  # a shorter axis would have one label
            left.set_yscale("symlog", linthresh=1e3)  # a lone worker sends 0 bytes
        left.yaxis.set_major_formatter(lambda value, _: human_bytes(value))
        left.legend(fontsize=8)
        if finalists:
            right = panels[0][1]
            metric = metric_of(finalists[0].trials[0])
            for scored in finalists:
                trial, label = scored.trials[0], scored.candidate.run.label
                curve = [(r["step"], r[metric]) for r in trial.metrics if metric in r]
                steps, values = np.reshape(curve, (-1, 2)).T
                right.plot(
                    [scored.candidate.seconds(int(step)) for step in steps],
                    values,
                    color=color[label],
                    alpha=1 if scored.steps.size > 1 else 0.4,
                )
            right.axhline(target, color="0.5", linestyle=":")
            right.set(xlabel="seconds", ylabel=words(metric))
            right.set_xscale("log")
        figure.suptitle(drawable(title), wrap=True)
        figure.savefig(path)
