"""Judge whether a stored run is still the one that its config describes.

All commands ask here. There are two rules: no result of other code or data is reused or
mixed in silence, and no progress is dropped unless something that matters has changed.

Other code, files or precision, and an ancestor that was trained again, start a run
again. Other arrays or computed settings from the same code and files get a lasting
warning instead: a task that shuffles without a seed, or reads the clock, would
otherwise never finish a job that is requeued.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator, Sequence

import jax

from bagua_jax import processes
from bagua_jax._internal.warning import warn
from bagua_jax.experiments import tasks
from bagua_jax.experiments.config import Run
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.runs import trackers
from bagua_jax.experiments.runs._files import folders, origin, twins
from bagua_jax.experiments.runs._files.folders import SUMMARY
from bagua_jax.experiments.runs._files.origin import Origin
from bagua_jax.experiments.runs._training import ancestry, devices, float64, sources
from bagua_jax.experiments.runs._training.sources import Result
from bagua_jax.experiments.tasks import Data, Task, _fingerprint

Load = Callable[[str], Task]
"""Returns a task by its name. It is called only if needed, to spare a login node."""

_PRECISION = ("jax_enable_x64", "jax_default_matmul_precision")
_LEAK = "so the model may have been trained on test samples"
_SEED = "Give every shuffle and split of the task a seed, and use --overwrite."


# --- before a run is opened ---


def changes(run: Run, load: Load) -> str:
    """Say what has changed since a stored run began, such as ``a.py changed``.

    Args:
        run: the run, with its folder and key on disk.
        load: returns its task.

    Returns:
        An empty string if it is the same, or has no folder.
    """
    begun = origin.read(run.folder)
    if begun and begun.mixed:
        return begun.mixed
    return _changes_of_inputs(run, load, begun) or ancestry.changes(run)


def _changes_of_inputs(run: Run, load: Load, begun: Origin | None) -> str:
    with float64.if_asked(run):
        if then := sources.stored(run):
            task = load(run.task)  # its module may set the precision
            now = sources.current(run, task)
            then = then if begun else sources.upgraded(then, run)
            if begun and sources.differences(then, now):
                pair = sources.without_caches(then, begun, run, task)
                if pair != (then, now) and _has_same_data(run, task):
                    then, now = pair
            if change := sources.describe(then, now):
                return change
        precision = _precision()
    for name, value in begun.precision.items() if begun else ():
        if precision.get(name) != value:
            return f"{name} changed from {value} to {precision.get(name)}"
    return ""


def _precision() -> dict[str, str]:
    return {name: str(getattr(jax.config, name)) for name in _PRECISION}


def _has_same_data(run: Run, task: Task) -> bool:
    """Return whether a task still makes a stored run's data, as far as is known."""
    begun = origin.read(run.folder)
    if begun is None:
        return True
    with float64.if_asked(run):
        data = tasks.data_of(task, run.seed, run.workers)
    return _fingerprint.are_equal(begun.data, _fingerprint.of(data))


def _twin(run: Run, load: Load) -> Run | None:
    """Find the same run under another label, or from before an edit that was undone."""
    for twin in twins.of(run):
        if twins.has_progress(twin.folder) and not changes(twin, load):
            is_same = _has_same_data(twin, load(run.task))
            begun = origin.read(twin.folder)
            differs = begun and _other_values(begun, sources.values(run))
            return twin if is_same and not differs else None
    return None


def state(run: Run, load: Load, *, overwrite: bool, reuse: bool) -> str:
    """Say what a command would find, for ``--check``; nothing is written."""
    if overwrite:
        return "to run"
    try:
        change = changes(run, load)
        is_wanted = not reuse if change else not run.folder.exists()
        twin = _twin(run, load) if is_wanted else None
    except (ConfigError, RunError) as error:
        return f"cannot be compared here: {error}"
    word = "finished" if ((twin or run).folder / SUMMARY).exists() else "to run"
    if twin:
        return f"{word}, from {twin.folder}"
    if change:
        return f"{word}, although {change}" if reuse else f"to run again: {change}"
    return word


def must_start_again(
    run: Run,
    load: Load,
    say: Callable[[str], None],
    *,
    reuse: bool = False,
    takes_twin: bool = True,
) -> bool:
    """Decide about the folder of a run, and say why.

    Args:
        run: the run, with its folder and key on disk.
        load: returns its task.
        say: prints a message.
        reuse: whether to keep the run in any case.
        takes_twin: whether a new or outdated run gets the progress of an equal one.
            The caller must then not hold the lock of its folder.
    """
    if takes_twin:
        twins.respell(run)
    change = changes(run, load)
    if change and reuse:
        say(f"{change} after the run began; the run is kept")
        return False
    is_wanted = takes_twin and (change or not run.folder.exists())
    if is_wanted and (twin := _twin(run, load)):
        with contextlib.suppress(RunError):  # it is in use or damaged, so train anew
            twins.copy(twin, run)
            if run.track:
                (run.folder / trackers._UNSENT_FILE).touch()
            if change:
                say(f"{change}; this version's run returns from {twin.folder.parent}")
            else:
                say(f"it is the same run as {twin.label}, whose progress it takes")
            return False
    if change:
        cure = " (--reuse keeps it)" if change.endswith(sources.UNCERTAIN) else ""
        say(f"{change}, so the run starts again{cure}")
    return bool(change)


# --- when a run is open ---


def record(run: Run, task: Task, data: Data, *, goes_on: bool = False) -> None:
    """Store what a run begins with, or compare that when it continues.

    Every process must call it.

    Args:
        run: an unfinished run, whose folder is open.
        task: its task.
        data: the data on which it will train.
        goes_on: whether it may have progress that is not in its folder.

    Warns:
        UserWarning: of other data or code. The warning stays with the run.
    """
    fingerprint = _fingerprint.of(data)
    first = processes.from_first(lambda: fingerprint)
    is_split = devices.largest(not _fingerprint.are_equal(first, fingerprint))
    if not processes.is_first():
        return
    files = sources.files_of(run, task)
    loading = files.since, time.time()
    caches = sources.caches(files)
    now = Origin(_precision(), fingerprint, caches, loading, values=sources.values(run))
    if goes_on or twins.has_progress(run.folder):
        now, sentences = _continued(run, task, now)
    else:
        sources.write(run, sources.current(run, task))
        sentences = [*_doubts_of_the_ancestor(run, task, now)]
    if is_split:
        sentences.append(f"the task's data differ between processes, {_LEAK}. {_SEED}")
    lasting = tuple(dict.fromkeys([*now.warnings, *sentences]))
    origin.write(run.folder, dataclasses.replace(now, warnings=lasting))
    for sentence in sentences:
        folders.log(run.folder, sentence)
        warn(f"{run.label}: {sentence}")
    _warn_of_unloaded_edits(run)


def _continued(run: Run, task: Task, now: Origin) -> tuple[Origin, list[str]]:
    """Return the origin of a run that continues, and warnings of what differs."""
    begun = origin.read(run.folder)
    change = _changes_of_inputs(run, lambda name: task, begun)
    if (then := sources.stored(run)) is None:
        sources.write(run, sources.current(run, task))
    elif begun is None:
        sources.write(run, sources.upgraded(then, run))
    begun = begun or now
    if change:  # the user has asked for it, and was told so
        verb = "may have" if change.endswith(sources.UNCERTAIN) else "has"
        sentence = f"the run {verb} seen two versions: {change} before it continued."
        lasting = *begun.warnings, sentence
        begun = dataclasses.replace(begun, mixed=change, warnings=lasting)
    if _fingerprint.are_equal(begun.data, now.data):
        names = "" if change else _other_values(begun, now.values)
        return begun, [
            f"the value of {names} differed after a restart."
        ] if names else []
    cure = "--overwrite repeats the run." if change else _SEED
    return begun, [f"the task's data differed after a restart, {_LEAK}. {cure}"]


def _other_values(begun: Origin, values: dict[str, str]) -> str:
    """Name the computed settings that differ from those of a run."""
    return ", ".join(k for k, x in begun.values.items() if values.get(k, x) != x)


def _doubts_of_the_ancestor(run: Run, task: Task, now: Origin) -> Iterator[str]:
    """Yield the warnings of a run's ancestor, and how its data and code differ."""
    folder = ancestry.folder_of(run)
    stored = folder and folders.read_run(folder)
    if not stored:
        return
    source = stored.run
    begun = origin.read(source.folder)
    for sentence in begun.warnings if begun else ():
        yield f"in its ancestor {folder}, {sentence}"
    then = sources.stored(source) or {}
    edited = sources.edited(then)
    if begun is None:
        is_same = all(map(sources.is_code, edited))
    elif source.workers != run.workers and source.seed == run.seed:
        is_same = _has_same_data(source, task)  # data may depend on the workers
    else:
        is_same = _fingerprint.are_equal(begun.data, now.data)
    # Another task on other files is a fine-tuning, whose data are meant to differ.
    shared = then.keys() & sources.current(run, task).keys()
    is_related = source.task == run.task or not all(map(sources.is_code, shared))
    if is_related and not is_same:
        yield (
            f"the task's data are not those of its ancestor {folder}, {_LEAK}. Keep "
            "the test set in a file of its own, or train the ancestor again."
        )
    if run.resume_from and (code := ", ".join(filter(sources.is_code, edited))):
        yield f"its ancestor {folder} was trained with another version of {code}."


def check_finished(run: Run, task: Task, data: Data) -> None:
    """Warn if the task no longer makes the data of a finished run, for no known cause.

    A run of an earlier version gets today's digests, which tolerate more edits.
    """
    if not processes.is_first():
        return
    begun = origin.read(run.folder)
    if begun is None:
        sources.upgrade(run)
    elif not _fingerprint.are_equal(begun.data, _fingerprint.of(data)):
        if not changes(run, lambda name: task):
            warn(
                f"{run.label}: the task now makes other data than this result is of. "
                "--overwrite repeats the run. If you have not changed the data, give "
                "every shuffle and split a seed."
            )
    elif names := _other_values(begun, sources.values(run)):
        warn(
            f"{run.label}: this result was trained with another value of {names}. "
            "--overwrite repeats the run."
        )
    _warn_of_unloaded_edits(run)


def _warn_of_unloaded_edits(run: Run) -> None:
    for name in sources.not_reloaded(run):
        warn(
            f"{name} was edited after this process imported it, so the run has the "
            "earlier code. Use importlib.reload or %autoreload, or restart Python."
        )


# --- when results are read ---


def cautions(runs: Sequence[Result]) -> list[str]:
    """Return what a reader of these results must know; no task is loaded."""
    runs = [run for run in runs if run.run]  # curves of other programs have none
    origins = [(run, x) for run in runs if (x := origin.read(run.run.folder))]
    labels: dict[str, set[str]] = {}
    for run, begun in origins:
        change = ancestry.changes(run.run)
        outdated = [f"{change} after the run began."] if change else []
        for sentence in *begun.warnings, *outdated:
            labels.setdefault(sentence, set()).add(run.label)
    lines = [f"{', '.join(sorted(who))}: {text}" for text, who in labels.items()]
    return lines + sources.other_versions(runs) + [*dict.fromkeys(_unlike(origins))]


def _unlike(origins: Sequence[tuple[Result, Origin]]) -> Iterator[str]:
    """Name runs whose configs promise the same precision or data, but had others."""
    firsts: dict[tuple[object, ...], tuple[str, Origin]] = {}
    for finished, begun in origins:
        run = finished.run
        label, first = firsts.setdefault((run.task, run.compute), (run.label, begun))
        names = [k for k, x in begun.precision.items() if first.precision.get(k) != x]
        if not names:
            key = run.task, run.compute, run.seed, run.workers
            label, first = firsts.setdefault(key, (run.label, begun))
            if not _fingerprint.are_equal(first.data, begun.data):
                names = ["their data, although task and seed are equal"]
        if not names:
            key = run.task, run.algorithm.name, "values"
            label, first = firsts.setdefault(key, (run.label, begun))
            names = [*filter(None, [_other_values(first, begun.values)])]
        if names:
            who = " and ".join(sorted({label, run.label}))
            yield f"runs of {who} differ in {' and '.join(names)}."
