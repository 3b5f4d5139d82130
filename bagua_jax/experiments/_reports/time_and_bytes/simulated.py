"""What reports show of runs whose config has a clock."""

import math
from collections.abc import Iterable, Sequence

import numpy as np

from bagua_jax.experiments._config import Conditions, ConfigError
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.terminal import Definition
from bagua_jax.experiments._store import series
from bagua_jax.experiments.runs.finished import Finished

_POINTS = 500  # of a curve that has a value in every step


def has_clock(runs: Iterable[Finished]) -> bool:
    """Return whether some run has simulated seconds."""
    return any(map(totals.has_clock, runs))


def worded(text: str, runs: Iterable[Finished]) -> str:
    """Call the axis ``predicted`` simulated, if it is."""
    return text.replace("predicted", "simulated") if has_clock(runs) else text


def require_no_clock(config: Conditions | None) -> None:
    """Refuse to predict another time for a run."""
    if config and config.step_seconds is not None:
        raise ConfigError(
            f"--network: the runs of {config.experiment} have a simulated clock "
            "(step_seconds), which decides their updates, so no other time fits them. "
            "Remove the flag, and vary the config's link or step_seconds instead."
        )


def at_equal_times(
    runs: Sequence[Finished], key: str
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return times, [k], and each seed's newest step and value by then, [seeds, k].

    The runs have the same ``seconds``. The times end where one of them has diverged.
    """
    config = runs[0].run
    assert config.seconds is not None
    curves = [series.curve(run.metrics, key) for run in runs]
    times = [
        totals.simulated_seconds(run)[steps]
        for run, (steps, _) in zip(runs, curves, strict=True)
    ]
    interval = config.seconds / _POINTS
    if key.startswith(("eval/", "consensus/")):  # exact at multiples of eval_every
        interval = math.ceil(interval / config.eval_every) * config.eval_every
    begin = max(x[0] for x in times)
    end = min(
        x[-1] if run.summary["diverged"] else config.seconds
        for run, x in zip(runs, times, strict=True)
    )
    at = np.unique(np.append(np.arange(0, end, interval), end).round(9).clip(begin))
    if "accuracy" in key and at[0] == 0 < at[-1]:  # the untrained model
        at = at[1:]
    newest = (x.searchsorted(at, "right") - 1 for x in times)
    points = [np.array(curve)[:, k] for curve, k in zip(curves, newest, strict=True)]
    steps, values = np.stack(points, 1)
    return at, steps, values


def notes(runs: Sequence[Finished]) -> list[str]:
    """Say what the time consists of, what the columns mean, and who was not heard."""
    runs = [run for run in runs if has_clock([run])]
    if not runs:
        return []
    messages = "without a link, messages take no time"
    if links := dict.fromkeys(run.run.link for run in runs if run.run.link):
        messages = (
            "messages take the time of their bytes, as counted before training, on "
            f"each worker's own link of {' or '.join(links)}"
        )
    lines = [
        f"Time is simulated from step_seconds and slowdown; {messages}.",
        Definition("Staleness: the updates or exchanges during a job."),
        Definition("Unused jobs were cancelled, or still running at the last update."),
    ]
    if any(x.run.workers == 1 and (x.run.link or x.run.slowdown) for x in runs):
        lines.append("A worker alone has no link and no slowdown.")
    batches = {(run.run.step_seconds, run.run.batch_size) for run in runs}
    if len(batches) > len(dict(batches)):
        lines.append(
            "Batches of different sizes take the same step_seconds here; accumulate "
            "makes a larger one take longer."
        )
    unheard: dict[str, set[int]] = {}
    for run in runs:
        unheard.setdefault(run.label, set()).add(
            int(totals.of_clock(run, "unheard_workers") or 0)
        )
    spans = [
        f"{' to '.join(map(str, sorted({min(counts), max(counts)})))} in {label}"
        for label, counts in unheard.items()
        if any(counts)
    ]
    if spans:
        lines.append(f"Workers whose data were never used: {'; '.join(spans)}.")
    return lines
