"""Keep, continue or repeat a stored run by its verdict, and say why.

All commands ask here. :mod:`.verdicts` has the rules, and :mod:`.questions` asks the
user first where they leave a run open.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator, Sequence

from bagua_jax import processes
from bagua_jax._internal.old_versions.runs import corrections
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._costs import clock
from bagua_jax.experiments._jobs import slurm
from bagua_jax.experiments._reuse import ancestry, sources, verdicts
from bagua_jax.experiments._reuse.sources import Result
from bagua_jax.experiments._reuse.verdicts import Present, Verdict, judge
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._setup.data.inputs import Inputs
from bagua_jax.experiments._step import devices
from bagua_jax.experiments._store import (
    duplicates,
    folders,
    origin,
    stored_configs,
    trackers,
)
from bagua_jax.experiments._store.folders import SUMMARY
from bagua_jax.experiments._store.origin import Origin
from bagua_jax.experiments._store.traces import Trace
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.tasks import Task, _fingerprint

_LEAK = "so the model may have been trained on test samples"
_SEED = "Give every shuffle and split of the task a seed, and use --overwrite."
_REPEAT = "--overwrite repeats the run."
_KEPT = "a run is kept although its program or its data differ from today's"
_ROUNDED = "a run is kept although this processor rounds its data differently"
_EARLIER = "it has an earlier version's default,"
_CORRECTED = "This is corrected in new runs; --overwrite repeats the old ones."
_UNSEEDED = "If you have changed nothing, give every random draw a seed."
_DRAW = f"{_REPEAT} {_UNSEEDED}"


# --- before a run is opened ---


def changes(run: Run, task: Task) -> str:
    """Say why a stored run is outdated, also by its program; empty if it is not."""
    verdict = judge(run, verdicts.present(run, inputs.of(run, task)))
    if verdict.is_outdated or verdict.is_open:
        return f"{verdict} after it began"
    return next(iter(faults(run)), "")


def located(run: Run) -> Run:
    """Return a run in the folder from which a command would take its progress.

    That is a duplicate's after an edit of its label, or after an edit that was undone.
    It is the choice of :func:`must_start_again`, but nothing is written.
    The task is loaded only if there is a choice.

    Args:
        run: the result of :func:`.folders.find`.
    """
    if run.folder.exists() and not sources.edited(sources.stored(run) or {}):
        return run
    if not (
        others := [x for x in duplicates.of(run) if duplicates.has_progress(x.folder)]
    ):
        return run
    try:
        now = verdicts.present(clock.timed(run))
        duplicate = duplicate_of(now, judge(now.run, now), reuse=False)
    except (ConfigError, RunError):  # its data are elsewhere; `cautions` names edits
        renamed = (x for x in others if x.folder.parent == run.folder.parent)
        duplicate = next(renamed, None)
    return run.stored_in(duplicate.folder, duplicate.key) if duplicate else run


def duplicate_of(now: Present, verdict: Verdict, *, reuse: bool) -> Run | None:
    """Find the same run under another label, or from before an edit that was undone."""
    exists = now.run.folder.exists()
    if exists and verdict.is_same:
        return None
    for duplicate in duplicates.of(now.run):
        if duplicates.has_progress(duplicate.folder) and _fits_better(
            duplicate, now, verdict
        ):
            if exists and reuse and not judge(duplicate, now).is_open:
                return (
                    None  # `--reuse` keeps the run, unless it answers for the duplicate
                )
            return duplicate if now.has_data_of(origin.read(duplicate.folder)) else None
    return None


def _fits_better(duplicate: Run, now: Present, verdict: Verdict) -> bool:
    """Return whether it is the present run, or has what the stored run lacks."""
    found = judge(duplicate, now)
    if found.is_outdated or not found.obstacle:
        return found.is_same
    if found.is_same and verdict.parts and sources.traces(duplicate):
        return True
    # Only its files speak for it. A script may have a run for each of its calls.
    turn = now.trace.turn if isinstance(now.trace, Trace) else 0
    is_other_call = any(x.turn != turn for x in sources.traces(now.run)[:1])
    lacks = verdict.files or verdict.unknown or verdict.event
    has_files = sources.known(now.files) == now.files
    return has_files and bool(lacks or (is_other_call and sources.script_of(duplicate)))


def is_requeued(now: Present) -> bool:
    """Return whether a job meets its own run; it keeps that, or it might never end."""
    return slurm.has_opened(now.run.folder) and not now.is_later_call()


def must_start_again(
    run: Run,
    say: Callable[[str], None],
    *,
    reuse: bool = False,
    takes_duplicate: bool = True,
    given: Inputs | None = None,
) -> bool:
    """Decide about the folder of a run, and say why.

    Args:
        run: the run, with its folder and key on disk.
        say: prints a message.
        reuse: whether to keep the run in any case.
        takes_duplicate: whether a new or outdated run gets an equal one's progress.
            The caller must then not hold the lock of its folder.
        given: its task and data, unless it finds them itself.
    """
    if takes_duplicate:
        duplicates.respell(run)
    now = verdicts.present(run, given)
    verdict = judge(run, now)
    if takes_duplicate and (duplicate := duplicate_of(now, verdict, reuse=reuse)):
        with contextlib.suppress(RunError):  # it is in use or damaged, so train anew
            duplicates.copy(duplicate, run)
            if run.track:
                (run.folder / trackers._UNSENT_FILE).touch()
            if verdict.is_same:
                say(f"it is the same run as {duplicate.label}, whose progress it takes")
            else:
                place = duplicate.folder.parent
                say(f"{verdict}; this version's run returns from {place}")
            return False
    reuse = reuse or (verdict.is_outdated and is_requeued(now))
    reuse = reuse and verdict.can_be_kept
    if verdict.is_outdated and reuse:
        details = verdict.details if verdict.parts else ""
        say(f"{verdict} after the run began; the run is kept{details}")
    elif verdict.is_outdated:
        say(f"{verdict}, so the run starts again{verdict.details}")
        undo = "undo the change, or " if takes_duplicate and verdict.is_certain else ""
        if verdict.can_be_kept:
            say(f"to get the old run back, {undo}move it back and use --reuse")
        if verdict.parts and not verdict.files:
            say(_UNSEEDED)
    elif verdict.is_same and verdict.obstacle:
        say(f"only its files and data were compared, because {verdict.obstacle}")
    return verdict.is_outdated and not reuse


# --- when a run is open ---


def record(run: Run, given: Inputs | None = None, *, goes_on: bool = False) -> None:
    """Store what a run begins with, or compare that when it continues.

    Every process must call it.

    Args:
        run: an unfinished run, whose folder is open.
        given: its task and data, unless it finds them itself.
        goes_on: whether it may have progress that is not in its folder.

    Warns:
        UserWarning: of other data or code. The warning stays with the run.

    Raises:
        RunError: if the processes have different data.
    """
    now = verdicts.present(run, given)
    fingerprint = now.fingerprint
    first = processes.from_first(lambda: fingerprint)
    if devices.largest(not _fingerprint.are_equal(first, fingerprint)):
        raise RunError(
            "the task's data differ between processes, so the model would be trained "
            "on test samples. Give every shuffle and split of the task a seed."
        )
    if not processes.is_first():
        return
    files = sources.files_of(run, now.task)
    loading = files.since, time.time()
    test = (given or inputs.of(run)).test_fingerprint
    begun = Origin(
        now.precision, fingerprint, sources.caches(files), loading, test=test
    )
    if goes_on or duplicates.has_progress(run.folder):
        begun, sentences = _continued(now, begun)
    else:
        _store(now)
        sentences = [*_doubts_of_the_ancestor(run, now.task)]
    _warn_for_good(run, begun, sentences)
    now.take_turn()
    _warn_of_unloaded_edits(run)


def _store(now: Present) -> None:
    traces = [now.trace] if isinstance(now.trace, Trace) else []
    sources.write(now.run, now.files, traces, now.times)


def _warn_for_good(run: Run, begun: Origin | None, sentences: Sequence[str]) -> None:
    """Store warnings with a run. A command shows each once; tables name the runs."""
    if begun:
        lasting = tuple(dict.fromkeys([*begun.warnings, *sentences]))
        origin.write(run.folder, dataclasses.replace(begun, warnings=lasting))
    for sentence in sentences:
        folders.log(run.folder, sentence)
        warn(f"in the experiment {run.experiment}, {sentence}")


def _continued(now: Present, fresh: Origin) -> tuple[Origin, list[str]]:
    """Return the origin of a run that continues, and warnings of what differs."""
    run = now.run
    begun = origin.read(run.folder)
    verdict = verdicts.of_inputs(run, now)
    if (then := sources.stored(run)) is None:
        _store(now)
    elif begun is None:
        sources.write(run, sources.upgraded(then, run))
    sentences = _confirm(now, verdict)
    begun = begun or fresh
    if verdict.is_outdated:  # the user has asked for it, and was told so
        verb = "has" if verdict.is_certain else "may have"
        sentence = f"the run {verb} seen two versions: {verdict} before it continued."
        lasting = *begun.warnings, sentence
        begun = dataclasses.replace(begun, mixed=str(verdict), warnings=lasting)
    elif verdict.parts and not sentences:
        whose = {"task": "the task's initial weights or", "method": "the method's"}
        constants = [f"{whose[x]} constants" for x in verdict.parts if x != "data"]
        for what in constants or (["the data"] if now.has_data_of(begun) else []):
            sentences.append(f"{what} differed after a restart. {_DRAW}")
    if not now.has_data_of(begun):
        cure = _REPEAT if verdict.is_outdated else _SEED
        sentences.append(f"the task's data differed after a restart, {_LEAK}. {cure}")
    return begun, sentences


def _confirm(now: Present, verdict: Verdict) -> list[str]:
    """Record today's files and program for a run that passes; return any warning.

    The files can then decide after an upgrade, and the program again after that.
    """
    run = now.run
    then = sources.stored(run)
    begun = origin.read(run.folder)
    if then and not verdict.is_outdated:
        sources.write(run, then, times=now.times)
    differs = verdict.is_outdated or (verdict.parts and not verdict.obstacle)
    if differs and not verdict.is_outdated:
        is_rounding = verdicts.is_rounding(run, now, verdict.parts)
        return [f"{_ROUNDED}. {_REPEAT}"] if is_rounding else []
    if differs or not (then and now.has_data_of(begun)):
        return []
    if isinstance(trace := now.trace, Trace):
        old, new = verdicts.files_to_compare(then, begun, now)
        others = [x for x in sources.traces(run) if x.other_conditions(trace)]
        sources.write(run, sources.renewed(then, old, new), [trace, *others])
    return [f"{_KEPT}, because {verdict.obstacle}. {_REPEAT}"] if verdict.parts else []


def _doubts_of_the_ancestor(run: Run, task: Task) -> Iterator[str]:
    """Yield the warnings of a run's ancestor, and how its data and code differ."""
    folder = ancestry.folder_of(run)
    stored = folder and folders.read_run(folder)
    if not stored:
        return
    source = stored.run
    begun = origin.read(source.folder)
    for sentence in begun.warnings if begun else ():
        yield f"in its ancestor {folder}, {sentence}"
    for fault in faults(source):
        yield f"for its ancestor {folder}, {fault}."
    if ancestry.leak(run, task):  # the user has asked for it
        yield f"the task's data are not those of its ancestor {folder}, {_LEAK}."
    edited = sources.edited(sources.stored(source) or {})
    if run.resume_from and (code := ", ".join(filter(sources.is_code, edited))):
        yield f"its ancestor {folder} was trained with another version of {code}."


def check_finished(run: Run, given: Inputs | None = None) -> None:
    """Warn if a finished run is kept although its program or its data differ.

    Otherwise it gets today's digests, also if an earlier version has trained it.
    """
    if not processes.is_first():
        return
    now = verdicts.present(run, given)
    begun = origin.read(run.folder)
    if begun is None:
        sources.upgrade(run)
    verdict = verdicts.of_inputs(run, now)
    sentences = _confirm(now, verdict)
    if verdict.is_outdated and not is_requeued(now):  # the user has asked for it
        if verdict.parts and not verdict.files:  # the table names a changed file
            sentence = f"{verdict}, and this result is from before that. {_REPEAT}"
            warn(f"{run.label}: {sentence}")
    elif not sentences:
        for part in verdict.parts or (() if now.has_data_of(begun) else ("data",)):
            other = f"{part} now has other constants"
            what = "task now makes other data" if part == "data" else other
            sentences.append(f"the {what} than this result is of. {_DRAW}")
    if sentences:
        _warn_for_good(run, begun, sentences)
    now.take_turn()
    _warn_of_unloaded_edits(run)


def check_launched(run: Run) -> None:
    """Warn for good if a finished run that a launcher has kept is outdated here.

    The launcher has other threads than its processes, so it may take an edit for
    rounding. Nobody sees the output of a process, but the tables show this warning.
    """
    now = verdicts.present(run)
    if not (run.folder / SUMMARY).exists() or is_requeued(now):
        return
    verdict = judge(run, now)
    if verdict.is_outdated and verdict.parts and not verdict.files:
        _warn_for_good(run, origin.read(run.folder), [f"{_KEPT}. {_DRAW}"])


def _warn_of_unloaded_edits(run: Run) -> None:
    for name in sources.not_reloaded(run):
        warn(
            f"{name} was edited after this process imported it, so the run has the "
            "earlier code. Use importlib.reload or %autoreload, or restart Python."
        )


# --- when results are read ---


def faults(run: Run) -> list[str]:
    """Describe the known faults of the version that began a stored run."""
    return corrections.of(run.folder, run.identity | {"experiment": run.experiment})


def why_outdated(run: Run) -> str:
    """Say from its files why a stored run is not the one that would be trained now.

    This imports none of the user's code, and loads no data.

    Args:
        run: the run, with its folder and key on disk.

    Returns:
        A clause such as ``x.csv changed after it began``; empty for a current run.
    """
    if known := faults(run):
        return known[0]
    if kept := stored_configs.kept_in_words(run):
        return f"{_EARLIER} {kept}"
    begun = origin.read(run.folder)
    if begun and begun.mixed:
        return f"{begun.mixed} before it continued"
    edited = sources.edited(sources.stored(run) or {})
    if files := [x for x in edited if not (begun and x in begun.caches)]:
        return f"{sources.listed(files)} changed after it began"
    change = ancestry.changes(run)
    return change and f"{change} after it began"


def cautions(runs: Sequence[Result]) -> list[str]:
    """Return what a reader of these results must know; no task is loaded."""
    runs = [run for run in runs if run.run]  # curves of other programs have none
    origins = [(run, x) for run in runs if (x := origin.read(run.run.folder))]
    labels: dict[str, set[str]] = {}
    for run in runs:
        lines = [f"{fault}. {_CORRECTED}" for fault in faults(run.run)]
        if kept := stored_configs.kept_in_words(run.run):
            lines.append(f"{_EARLIER} {kept}.")
        for sentence in lines:
            labels.setdefault(sentence, set()).add(run.label)
    for run, begun in origins:
        change = ancestry.changes(run.run)
        outdated = [f"{change} after the run began."] if change else []
        if touched := sources.touched(run.run, begun):
            outdated.append(f"{sources.listed(touched)} {sources.TOUCHED}.")
        for sentence in *begun.warnings, *outdated:
            labels.setdefault(sentence, set()).add(run.label)
    lines = [f"{', '.join(sorted(who))}: {text}" for text, who in labels.items()]
    return lines + sources.other_versions(runs) + [*dict.fromkeys(_unlike(origins))]


def _unlike(origins: Sequence[tuple[Result, Origin]]) -> Iterator[str]:
    """Name runs whose configs promise one precision, data or program, but had two."""
    firsts: dict[tuple[object, ...], tuple[str, Origin]] = {}
    programs: dict[tuple[object, ...], tuple[str, Trace]] = {}
    for finished, begun in origins:
        run = finished.run
        label, first = firsts.setdefault((run.task, run.compute), (run.label, begun))
        names = [k for k, x in begun.precision.items() if first.precision.get(k) != x]
        if not names:
            key = run.task, run.compute, run.seed, run.workers
            label, first = firsts.setdefault(key, (run.label, begun))
            if not _fingerprint.are_equal(first.data, begun.data):
                names = ["their data, although task and seed are equal"]
        for trace in [] if names else sources.traces(run)[:1]:
            of_task = run.task, run.compute, run.accumulate, run.workers
            for part, key in ("task", of_task), ("method", trace.setting):
                who, old = programs.setdefault((key, trace.inputs), (run.label, trace))
                if part in trace.differences(old) and not trace.other_conditions(old):
                    label = who
                    names = [f"the program of their {part}"]
        if names:
            who = " and ".join(sorted({label, run.label}))
            yield f"runs of {who} differ in {' and '.join(names)}."
