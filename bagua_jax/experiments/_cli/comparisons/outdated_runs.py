"""Keep outdated runs from being ranked with current ones."""

from collections.abc import Callable, Iterator, Sequence

from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments._store import folders, origin
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.experiments.tasks import _fingerprint

_MOST_NAMED = 8


def chosen(
    runs: Sequence[Finished], warn: Callable[[str], None], *, keeps_outdated: bool
) -> list[Finished]:
    """Return the current runs, or all if none is; say what their reader must know.

    Args:
        runs: finished runs, and curves of other programs.
        warn: takes a sentence on each group of runs that is left out or doubtful.
        keeps_outdated: whether to keep all runs.
    """
    stored = [run for run in runs if run.run]
    reasons = {id(run): _reason(run) for run in stored}
    for run in _on_older_data([run for run in stored if not reasons[id(run)]]):
        reasons[id(run)] = "the task has made other data for a later run"
    kept = [*runs]
    if not (keeps_outdated or all(reasons.values())):
        kept = [run for run in runs if not reasons.get(id(run))]
        for reason in filter(None, dict.fromkeys(reasons.values())):
            left_out = [run for run in stored if reasons[id(run)] == reason]
            warn(
                f"left out as outdated: {_named(left_out)}: {reason}. Train again, or "
                "include such runs with --outdated."
            )
    for line in decisions.cautions(kept):
        warn(line)
    return kept


def _reason(run: Finished) -> str:
    is_replaced = run.folder.parent.name == folders.REPLACED
    return (
        decisions.why_outdated(run.run) or "a later run has replaced it" * is_replaced
    )


def _on_older_data(runs: Sequence[Finished]) -> Iterator[Finished]:
    """Yield the runs of an experiment from before its task's data changed.

    No file may show that, as in a notebook or on another machine.
    """
    begun = [(x, run) for run in runs if (x := origin.read(run.folder))]
    begun.sort(key=lambda pair: pair[0].loading[1], reverse=True)
    newest = {}
    changed = set()
    for record, done in begun:
        run = done.run
        task = done.folder.parent, run.task, run.start_from, run.resume_from
        key = task, run.seed, run.workers, run.compute
        if not _fingerprint.are_equal(newest.setdefault(key, record.data), record.data):
            changed.add(task)
        if task in changed:
            yield done


def _named(runs: Sequence[Finished]) -> str:
    names = [
        name + f" ({len(own)} seeds)" * (len(own) > 1)
        for name, own in seeds.grouped(runs).items()
    ]
    if len(names) > _MOST_NAMED + 1:
        names[_MOST_NAMED:] = [f"and {len(names) - _MOST_NAMED} more"]
    return "; ".join(names)
