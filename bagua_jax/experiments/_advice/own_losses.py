"""Turn the user's runs into options with measured costs, for ``--loss-from``."""

import statistics
from collections.abc import Sequence

from bagua_jax.experiments._advice.advice import Option
from bagua_jax.experiments._advice.losses import Cost
from bagua_jax.experiments._reports.results import ranking
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs.finished import Finished

_METRIC = "eval/loss"
_BASELINES = ("gradient_allreduce", "plain", "baseline")  # an algorithm, or a curve
_ALIKE = ("workers", "per_node", "batch_size", "global_batch_size", "accumulate")


def measured(
    runs: Sequence[Finished], options: Sequence[Option]
) -> tuple[list[Option], list[str]]:
    """Replace the costs of options by those of runs, and add the runs' algorithms.

    A run is compared with the best all-reduce that has its steps and batches. Of the
    settings of one label, such as those of a sweep, the best counts. A learning curve
    from a file names no algorithm: it gives its cost to the option of its name.

    Returns:
        The options, and a sentence for each setting that was left out.

    Raises:
        ConfigError: if the runs have several tasks, or none can be compared.
    """
    if len(tasks := seeds.by_task(runs)) > 1:
        raise ConfigError(f"--loss-from: must have one task; got {', '.join(tasks)}.")
    groups = seeds.grouped(runs)
    exact = [own for own in groups.values() if _name(own[0]) in _BASELINES]
    found: dict[str, Option] = {}
    replaced, notes = set(), []
    for name, own in groups.items():
        if _name(run := own[0]) in _BASELINES:
            continue
        alike = [_losses(other) for other in exact if _work(other[0]) == _work(run)]
        reference = min(filter(None, alike), key=_mean, default=None)
        if run.run is None:
            names = [
                x for x in options if _name(run) in map(_plain, (x.label, x.algorithm))
            ]
            option = names[0] if names else None
        else:
            chosen = run.run.algorithm
            option = Option(f"{run.label} (yours)", chosen.name, chosen.arguments)
        if option is None:
            labels = "; ".join(x.label for x in options)
            notes.append(f"{name}: name the curve like one of these rows: {labels}")
        elif not _losses(own):
            replaced.add(option.algorithm)  # its published cost would mislead
            notes.append(f"{name}: it diverged, or has no {_METRIC} above 0")
        elif not reference:
            notes.append(f"{name}: no all-reduce has the same steps and batches")
        else:
            cost, before = _cost(own, reference), found.get(option.label)
            if not (before and before.loss and before.loss.likely < cost.likely):
                found[option.label] = option._replace(loss=cost, evidence="")
            replaced.add(option.algorithm)
    if not found:
        raise ConfigError(
            "--loss-from: needs a finished run of another algorithm and one of "
            "gradient_allreduce, or a curve named plain, with equal steps and batches. "
            + " ".join(f"{note}." for note in notes)
        )
    kept = (x for x in options if x.bits or x.algorithm not in replaced)
    return [*({x.label: x for x in kept} | found).values()], notes


def _cost(own: Sequence[Finished], reference: dict[int, float]) -> Cost:
    """Compare seed by seed, because a seed also chooses the test data."""
    losses = _losses(own)
    shared = [k for k in losses if k in reference] or losses
    each = [100 * (losses[k] / reference.get(k, _mean(reference)) - 1) for k in shared]
    run, count = own[0], len(each)
    facts = [f"{run.summary['steps']:,} steps", f"{count} seed{'s' * (count > 1)}"]
    if run.run is not None:
        facts = [run.run.task, f"{run.run.peers} workers", *facts]
    evidence = f"your runs ({', '.join(facts)}), whatever the size and workers here"
    return Cost(statistics.fmean(each), min(each), max(each), "your runs", evidence)


def _name(run: Finished) -> str:
    return run.run.algorithm.name if run.run is not None else _plain(run.label)


def _plain(name: str) -> str:
    return "_".join(name.lower().replace(",", " ").replace("-", " ").split())


def _work(run: Finished) -> tuple:
    return run.summary["steps"], *map(run.settings.get, _ALIKE)


def _losses(runs: Sequence[Finished]) -> dict[int, float]:
    found = ranking.by_seed(runs, _METRIC)
    return found if all(x is not None and x > 0 for x in found.values()) else {}


def _mean(losses: dict[int, float]) -> float:
    return statistics.fmean(losses.values())
