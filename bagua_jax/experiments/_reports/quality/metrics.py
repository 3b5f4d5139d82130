"""Make any recorded number the metric of a comparison."""

import dataclasses
import functools
import itertools
import math
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.quality import direction, percent
from bagua_jax.experiments._setup import server
from bagua_jax.experiments._store import series, undefined
from bagua_jax.experiments.config.messages import ConfigError, unknown
from bagua_jax.experiments.runs.finished import Finished

TRAINING_LOSS = "training_loss"

_LARGEST_EXPONENT = 300  # the square in a standard error must be finite too
_OF_WORKERS = re.compile(r"eval/(.+)_worker_(min|max|mean)")
_LOSS = "train/loss"
_CONSENSUS = "consensus/distance_sq"
_OF_TRAINING = {_LOSS: TRAINING_LOSS, "train/accuracy": "training_accuracy"}
_NAMES = _OF_TRAINING | {_CONSENSUS: "consensus_distance_sq"}
_KEYS = {name: key for key, name in _NAMES.items()} | {
    "consensus": _CONSENSUS,
    "consensus_distance": _CONSENSUS,
    "train_loss": _LOSS,
    "train/loss_last_10": _LOSS,
}


@dataclasses.dataclass(frozen=True)
class Metric:
    """A recorded number.

    Attributes:
        key: its key in the records of ``runs``, which begins with ``eval/``.
        recorded: the key under which it was recorded.
        runs: copies of the runs that have it.
    """

    key: str
    recorded: str
    runs: list[Finished]

    @property
    def is_goal(self) -> bool:
        """Whether it ranks runs unasked; a step size, say, does not."""
        return self.recorded.startswith("eval/") or self.recorded in _OF_TRAINING


def find(runs: Sequence[Finished], name: str, better: str = "auto") -> Metric:
    """Find a number by its key, or by the part after the slash.

    Args:
        runs: of one task. Its metrics go before other numbers of the same name. Curves
            without an evaluation are left out of them.
        name: empty for the task's first metric. ``perplexity``, ``error`` and
            ``best_accuracy`` or the like follow from the task's metrics.
        better: the direction of a best value, if the name does not tell it.

    Raises:
        ConfigError: if no run has it, or only some have this metric of the task.
    """
    name = name.removeprefix("eval/")
    evaluated = [*map(_without_clients, filter(is_evaluated, runs))]
    if not (name or evaluated):
        has_loss = any(_LOSS in _last_numbers(run) for run in runs)
        name = TRAINING_LOSS if has_loss else "training_accuracy"
    numbers = dict.fromkeys(key for run in runs if name for key in _last_numbers(run))
    if f"eval/{name}" not in numbers:
        endings = (key for key in numbers if key.rpartition("/")[2] == name)
        for recorded in (f"method/{name}", _KEYS.get(name, name), *endings):
            if recorded in numbers and (recorded != _LOSS or name != "loss"):
                key = f"eval/{_NAMES.get(recorded, name)}"
                having = (run for run in runs if recorded in _last_numbers(run))
                return Metric(key, recorded, [_as(x, recorded, key) for x in having])
    others = [_NAMES.get(key, key) for key in numbers if not key.startswith("eval/")]
    if not evaluated:
        raise unknown("--metric", name, others, "metric")
    runs = _with_derived(evaluated, name, better)
    runs = [_with_worker_metric(run, f"eval/{name}") for run in runs]
    key = f"eval/{_of_task(runs, name, others)}"
    return Metric(key, key, runs)


def is_evaluated(run: Finished) -> bool:
    """Return whether a run has a metric of held-out data; another program's may not."""
    return any(key.startswith("eval/") for key in run.summary)


def _without_clients(run: Finished) -> Finished:
    """Hide the metrics of own models, if they only repeat those of a server."""
    if not _has_only_a_server_model(run):
        return run
    kept = {k: x for k, x in run.summary.items() if not _OF_WORKERS.fullmatch(k)}
    return run._replace(summary=kept)


def _has_server(run: Finished) -> bool:
    return run.run is not None and server.has_server(run.run)


def _has_only_a_server_model(run: Finished) -> bool:
    is_one_model = not run.summary.get(_CONSENSUS) and all(
        run.summary[key] == run.summary.get(key.removesuffix("min") + "max")
        for key in run.summary
        if key.endswith("_worker_min")
    )
    return is_one_model and _has_server(run)


def _last_numbers(run: Finished) -> dict[str, Any]:
    """Return the final value of each number; of the training loss, a mean of ten."""
    last = {
        key: next(record[key] for record in reversed(run.metrics) if key in record)
        for key in series.names(run.metrics)
        if "/" in key
    }
    last |= totals.numbers(run)
    if "train/loss_last_10" in last:
        last[_LOSS] = last.pop("train/loss_last_10")
    return {k: x for k, x in last.items() if "/" in k or type(x) in (int, float)}


def _as(run: Finished, recorded: str, key: str) -> Finished:
    """Copy a number to another key; one of the summary belongs to the last step."""
    final = _last_numbers(run)[recorded]
    records = [
        record | {key: record[recorded]}
        # All workers begin with one model, which says nothing about their consensus.
        if recorded in record and (record["step"] or recorded != _CONSENSUS)
        else record
        for record in run.metrics
    ]
    if final is not None and not any(key in record for record in records):
        records.append({"step": run.summary["steps"], key: final})
    return run._replace(summary=run.summary | {key: final}, metrics=records)


def _with_derived(runs: Sequence[Finished], name: str, better: str) -> list[Finished]:
    """Add a metric that follows from another one, if the name asks for it."""
    key = f"eval/{name}"
    if name == "perplexity":
        return [_derived(run, "eval/loss", key, _exponentials) for run in runs]
    if name == "error" and (factor := percent.factor("eval/accuracy", runs)):

        def errors(accuracies: list[float]) -> list[float]:
            return [100 / factor - accuracy for accuracy in accuracies]

        return [_derived(run, "eval/accuracy", key, errors) for run in runs]
    if name.startswith("best_"):
        plain = name.removeprefix("best_")
        runs = _with_derived(runs, plain, better)
        if all(key in x.summary or f"eval/{plain}" not in x.summary for x in runs):
            return runs
        sign = direction.require_known(
            direction.stated(key, better, runs), "--metric: a best value"
        )
        so_far = functools.partial(itertools.accumulate, func=max if sign > 0 else min)
        return [_derived(run, f"eval/{plain}", key, so_far) for run in runs]
    return [*runs]


def _exponentials(losses: list[float]) -> list[float | None]:
    return [math.exp(x) if x < _LARGEST_EXPONENT else None for x in losses]


def _derived(
    run: Finished,
    source: str,
    key: str,
    convert: Callable[[list[float]], Iterable[float | None]],
) -> Finished:
    """Convert the curve of a metric to a new one, unless the task has recorded that."""
    if key in run.summary or source not in run.summary:
        return run
    records = [*map(dict, run.metrics)]
    summary: dict[str, Any] = run.summary | {key: None}
    defined = [x for x in (*records, summary) if x.get(source) is not None]
    values = convert([record[source] for record in defined])
    for record, value in zip(defined, values, strict=True):
        record[key] = value
    return run._replace(summary=summary, metrics=undefined.left_out(records))


def _of_task(runs: Sequence[Finished], name: str, others: Sequence[str]) -> str:
    """Return a metric of the task, which all runs must have."""
    common = [
        key.removeprefix("eval/")
        for key in runs[0].summary
        if key.startswith("eval/") and all(key in run.summary for run in runs)
    ]
    if not common:
        names = (run.settings.get("task", run.folder.name) for run in runs)
        tasks = ", ".join(dict.fromkeys(map(str, names)))
        raise ConfigError(
            f"compare: the runs need a common metric, but the runs of {tasks} share "
            "none. Name runs of one task."
        )
    if name and name not in common:
        plain = _OF_WORKERS.fullmatch(f"eval/{name}")
        if plain and (served := next(filter(_has_only_a_server_model, runs), None)):
            raise ConfigError(
                f"--metric: {served.label} has no {name}, because its server has the "
                f"only model. Use {plain[1]}. For results by client, give the task "
                "`clients=`, or evaluate run.model() on run.clients() in Python."
            )
        lacking = [r for r in runs if f"eval/{name}" not in r.summary]
        if len(lacking) < len(runs):
            raise ConfigError(
                f"--metric: {len(lacking)} of {len(runs)} runs did not record "
                f"{name}, such as {lacking[0].folder}. Leave them out, train them "
                f"again with --overwrite, or use one of {', '.join(common)}."
            )
        if "_worker_" in name and not runs[0].settings.get("eval_workers", True):
            raise ConfigError(
                f"--metric: {name} is not recorded with eval_workers: false. "
                f"Run without that setting, or use one of {', '.join(common)}."
            )
        raise unknown("--metric", name, [*common, *others], "metric")
    return name or common[0]


def _with_worker_metric(run: Finished, key: str) -> Finished:
    """Add a metric of the workers' own models to a run whose workers share a model."""
    plain, _, statistic = key.rpartition("_worker_")
    if statistic not in ("mean", "min", "max"):
        return run
    has_one_model = (
        run.summary.get("consensus/distance_sq") == 0
        and not _has_server(run)
        and run.settings.get("eval_workers", True)
        and run.summary.get(f"{plain}_worker_min")
        == run.summary.get(f"{plain}_worker_max")
        and not any(record.get("consensus/distance_sq") for record in run.metrics)
    )
    if not has_one_model:
        return run
    summary, *records = (
        own | {key: own.get(key, own[plain])} if plain in own else own
        for own in (run.summary, *run.metrics)
    )
    return run._replace(summary=summary, metrics=records)
