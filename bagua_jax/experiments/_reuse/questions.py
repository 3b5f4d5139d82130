"""Stop a command before it trains, if only the user knows whether a stored run counts.

A command asks once for all its runs, and ``--reuse`` or ``--overwrite`` answers.
Nothing here writes to a folder.
"""

import contextlib
from collections.abc import Iterable

from bagua_jax._internal.old_versions.runs import old_defaults
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._jobs import slurm
from bagua_jax.experiments._reuse import ancestry, decisions, sources, verdicts
from bagua_jax.experiments._reuse.verdicts import Present, Verdict, judge
from bagua_jax.experiments._setup import annotation_advice, catalog
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._setup.data.inputs import Inputs
from bagua_jax.experiments._store import duplicates, folders, origin, stored_configs
from bagua_jax.experiments._store.folders import SUMMARY
from bagua_jax.experiments._store.traces import LOADER, Trace
from bagua_jax.experiments.config.messages import ConfigError, RunError

_OTHER_DATA = (
    "the task makes other data than the run began with, so it could be tested on "
    "samples that it was trained on. If you have changed nothing, give every shuffle "
    "and split a seed"
)
_UNSEEDED = "If you have changed nothing, give every random draw a seed"


def require_answers(
    runs: Iterable[Run],
    *,
    overwrite: bool = False,
    reuse: bool = False,
    is_judged: bool = False,
    takes_duplicate: bool = True,
    given: Inputs | None = None,
) -> None:
    """Raise one error for all runs that need a decision of the user.

    Args:
        runs: the runs of a command, with their folders and keys on disk.
        overwrite: whether the command has ``--overwrite``.
        reuse: whether it has ``--reuse``.
        is_judged: whether another process has decided to keep them. Only their data
            are then compared.
        takes_duplicate: as in :func:`.decisions.must_start_again`.
        given: their task and data, unless they find them themselves.

    Raises:
        RunError: with the runs, the reasons, and the flags that decide.
    """
    labels: dict[str, list[str]] = {}
    leaks: dict[str, None] = {}
    places: dict[str, None] = {}
    for run in runs:
        is_repeated = overwrite and not slurm.has_opened(run.folder)
        now = verdicts.present(run, given)
        with contextlib.suppress(ConfigError, RunError):  # its training reports them
            if is_repeated:
                reason = ""
            elif is_judged:
                reason = "" if reuse or _can_go_on(run, now) else _OTHER_DATA
            else:
                reason = _reason(now, reuse=reuse, takes_duplicate=takes_duplicate)
            if reason:
                folders.read_run(run.folder)  # a newer format has its own error
                labels.setdefault(reason, []).append(run.label)
                places[str(run.folder.parent / folders.REPLACED)] = None
            elif not reuse and ancestry.folder_of(run) and _begins(now, is_repeated):
                task = (
                    inputs.task_of(stored_configs.as_new(run))
                    if run._asked
                    else now.task
                )
                leaks[ancestry.leak(stored_configs.as_new(run), task)] = None
    lines = [f"{leak}." for leak in leaks if leak]
    if labels:
        lines.append("stored runs need your decision, so nothing was trained.")
        lines += (f"  {_listed(who)}: {reason}." for reason, who in labels.items())
        keep = "" if reuse else "--reuse keeps them, and continues the stopped ones. "
        lines.append(
            f"{keep}--overwrite trains the runs of the command again, and moves the "
            f"old ones to {', '.join(places)}."
        )
    if lines:
        raise RunError("\n".join(lines))


def _listed(labels: list[str]) -> str:
    counts = {label: labels.count(label) for label in dict.fromkeys(labels)}
    return ", ".join(k if n == 1 else f"{k} ({n} runs)" for k, n in counts.items())


def _begins(now: Present, is_repeated: bool) -> bool:
    """Return whether a run takes its first step in this command."""
    run = now.run
    if is_repeated or not duplicates.has_progress(run.folder):
        return True
    return judge(run, now).is_outdated and not decisions.is_requeued(now)


def state(run: Run, *, overwrite: bool, reuse: bool) -> str:
    """Say what a command would find, for ``--check``; nothing is written."""
    if overwrite:
        return "to run"
    try:
        now = verdicts.present(run)
        verdict = judge(run, now)
        duplicate = decisions.duplicate_of(now, verdict, reuse=reuse)
        if not reuse and (reason := of(run)):
            return f"needs --reuse or --overwrite: {reason}"
    except (ConfigError, RunError) as error:
        return f"cannot be compared here: {error}"
    word = "finished" if ((duplicate or run).folder / SUMMARY).exists() else "to run"
    if duplicate:
        return f"{word}, from {duplicate.folder}"
    is_kept = verdict.can_be_kept and (reuse or decisions.is_requeued(now))
    if verdict.is_outdated and not is_kept:
        return f"to run again: {verdict}{verdict.details}"
    return word if verdict.is_same else f"{word}, although {verdict}"


def of(run: Run) -> str:
    """Say why a stored run needs a decision; empty if it needs none."""
    return _reason(verdicts.present(run), reuse=False, takes_duplicate=True)


def _reason(now: Present, *, reuse: bool, takes_duplicate: bool) -> str:
    run = now.run
    verdict = judge(run, now)
    if takes_duplicate and (
        duplicate := decisions.duplicate_of(now, verdict, reuse=reuse)
    ):
        run = duplicate
        verdict = judge(duplicate, now)
    if not duplicates.has_progress(run.folder):
        return ""
    is_finished = (run.folder / SUMMARY).exists()
    if not verdict.can_be_kept:
        return f"{verdict}, so it cannot continue"
    if not is_finished and (advice := _lacking_types(run)):
        return (
            f"its version built objects for arguments without a type.{advice} "
            "If it is text, annotate it as `str`"
        )
    if reuse:
        return ""
    if decisions.is_requeued(now):
        return "" if is_finished else _of_a_requeued_job(now, verdict)
    if verdict.is_outdated and not verdict.is_open:  # by an edit, so it starts again
        return ""
    if faults := decisions.faults(run):  # a correction may be why its data differ
        return f"{'; '.join(faults)}. This is corrected in new runs"
    if verdict.is_open:
        return _in_words(verdict) if _can_go_on(run, now) else _OTHER_DATA
    if is_finished and (kept := stored_configs.kept_in_words(now.run)):
        return f"it has an earlier version's default. To keep that, write {kept}"
    return _unseen(run, now, verdict)


def _can_go_on(run: Run, now: Present) -> bool:
    """Return whether a run has no checkpoint that would continue on other data."""
    if (run.folder / SUMMARY).exists() or not duplicates.has_progress(run.folder):
        return True
    return now.has_data_of(origin.read(run.folder))


def _of_a_requeued_job(now: Present, verdict: Verdict) -> str:
    """A job continues its own run if only its libraries or its devices are others."""
    if not _can_go_on(now.run, now):
        return _OTHER_DATA
    if verdict.touched:  # a job may copy its data to its node
        return ""
    is_edited = verdict.is_outdated or (verdict.is_open and not verdict.obstacle)
    if not (is_edited and verdict.is_certain):
        return ""
    changed = f"{verdict} since the job began"
    return f"{changed}. {_UNSEEDED}" if verdict.parts and not verdict.files else changed


def _in_words(verdict: Verdict) -> str:
    if verdict.touched:
        return f"{sources.listed(verdict.touched)} {sources.TOUCHED}"
    if verdict.files or not verdict.parts:
        return f"{verdict}, and {verdict.obstacle}"
    verb = "differs" if verdict.parts in (("task",), ("method",)) else "differ"
    differs = f"{verdict.named_parts} {verb} from today's"
    if verdict.obstacle:
        return f"{differs}, and {verdict.obstacle}"
    return f"{differs}. {_UNSEEDED}"


def _unseen(run: Run, now: Present, verdict: Verdict) -> str:
    """Name code whose edits neither a file nor the program would show."""
    if origin.read(run.folder) is None and (unknown := sources.unrecorded(run)):
        return f"{sources.listed(unknown)} {sources.UNCERTAIN}"
    if verdict.is_same and verdict.obstacle and isinstance(now.trace, Trace):
        if {*now.trace.opaque} - {LOADER} and now.is_later_call():
            return f"a setting may have changed since the last call: {verdict.obstacle}"
    return ""


def _lacking_types(run: Run) -> str:
    """Name the annotations with which a stopped run would continue as it began."""
    if not old_defaults.guessed_types(run.folder):
        return ""
    known = catalog.parameters(run.algorithm.name)
    given = run.algorithm.arguments
    return "".join(
        annotation_advice.advice(known[k], given[k]) for k in given if k in known
    )


def settled(run: Run) -> Run:
    """Find a short trial's folder, and move one that needs a decision to ``replaced``.

    Commands that train trials have no flags to decide with.
    """
    run = folders.find(run)
    if not of(run):
        return run
    with folders.locked(run.folder):
        folders.put_aside(run.folder)
    run = stored_configs.as_new(run)
    run.folder.mkdir(exist_ok=True)  # so the old run does not return as its duplicate
    return run
