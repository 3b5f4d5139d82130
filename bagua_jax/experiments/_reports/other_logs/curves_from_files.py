"""Read learning curves of other programs, to compare them with finished runs."""

import itertools
import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax._internal.text import tabular
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._costs.finished_run import STEP_UNIT
from bagua_jax.experiments._reports.other_logs import curve_fields, curve_stepless
from bagua_jax.experiments._reports.other_logs import curve_names as names
from bagua_jax.experiments._reports.other_logs import curve_records as json_logs
from bagua_jax.experiments._reports.other_logs.curve_series import Log, Points, choose
from bagua_jax.experiments.config.messages import RunError, quote
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished

_EVENT_FILE_GLOB = "*tfevents*"
_RUN_COLUMNS = ("run", "run_name", "run_id", "name", "dir_name", "experiment", "seed")
_TAG_COLUMNS = ("tag", "key", "metric")
_DATA_COLUMNS = ("dataset", "data_set", "data", "subset", "loader", "dataloader_idx")
_NOT_FINITE = re.compile(r"[-+]?(nan|inf|infinity)", re.IGNORECASE)
_MISSING = ("na", "n/a", "none", "null")
_EARLIEST_DATE = 1e9  # seconds since 1970; a smaller time is a duration

_Key = tuple[str, ...]
"""The cells that name the run, tag, split and data set of a row."""
_Entry = tuple[int, str, str, str]
"""Column, run, name and implied split of values in a table."""
_Scalars = dict[tuple[str, str], list[tuple[int, float, float]]]
"""Step, time and value of each event, by tag and implied split."""


def is_curve(path: Path) -> bool:
    """Return whether a path is a file, or a folder with events or a trainer's state."""
    if path.is_dir():
        return any(path.rglob(_EVENT_FILE_GLOB)) or bool(json_logs.trainer_state(path))
    return path.is_file()


def read_curves(path: Path) -> list[Finished]:
    """Read the learning curves in a CSV, TSV or JSON file, or in TensorBoard events.

    Columns and tags are recognized by their names: ``step``; ``train/loss`` or
    ``loss``; ``eval/accuracy``, ``test acc`` or ``val_loss``; and optionally
    ``seconds``. Only names or folders with a word such as val or test count as
    evaluations. Runs are told apart by subfolders, by a
    column ``run``, or by columns such as ``RUN - val/loss``. A column ``seed`` has
    seeds. If steps still repeat, a column such as ``alpha`` that gives each of its
    values a whole curve is the field ``file.alpha``.

    JSON may have records, or a list for each metric, at any depth next to settings. An
    evaluation without a step gets the last step that was logged before it. A single one
    is left out if the run has others.

    Args:
        path: path of the table, of an event file, of a folder with event files, or of
            an output folder of Hugging Face's Trainer.

    Returns:
        Runs without a config, labelled with their names, or that of the file or folder.

    Keras' events are converted to steps if it validated. An evaluation that counts
    epochs gets the last step that was logged before it. If TensorBoard's events
    evaluate one step twice without a restart, the first value counts, because the
    second may be of test data. Evaluations of 0 or -1 between real ones are left out.
    A loss of 0 is NaN if the gradient's norm or the evaluation is, as Hugging Face's
    Trainer logs it. An accuracy is in percent if it exceeds 1, has a ``%``, or fits
    another that does. Without a word for evaluation, it is ``train/accuracy`` if the
    run has no evaluation, and otherwise left out.

    Raises:
        RunError: if there are no steps or no known metrics, or the path has TensorBoard
            events and TensorBoard is not installed.
    """
    own = json_logs.run_name(path) if path.is_file() else path.resolve().name
    if path.is_dir() and not any(path.rglob(_EVENT_FILE_GLOB)):
        if state := json_logs.trainer_state(path):
            path, own = state, json_logs.run_name(state)
    is_events = path.is_dir() or "tfevents" in path.name
    try:
        logs = _read_events(path) if is_events else _read_table(path)
    except ValueError as error:
        raise RunError(str(error)) from None
    found, empty = [], []
    for label, log in logs.items():
        where = f"{path}, run {label}" if len(logs) > 1 else str(path)
        series, unit = choose(log, where)
        if series:
            identity = log.identity or curve_fields.Identity(label, {})
            label = identity.label if identity.label and len(logs) > 1 else own
            found.append(_as_run(path, label, series, log.seconds, where))
            found[-1].settings.update(identity.settings)
            if unit == "rounds":
                found[-1].summary["rounds"] = found[-1].summary["steps"]
            elif unit != "steps":
                found[-1].summary[STEP_UNIT] = unit
        else:
            empty.append(label)
    if not found:
        seen = dict.fromkeys(name for log in logs.values() for name, _ in log.series)
        raise RunError(
            f"{path}: has no learning curve. Name the columns or tags step, "
            "train/loss, eval/loss or eval/accuracy; got "
            f"{', '.join(seen)[:200] or 'none'}."
        )
    if empty:
        warn(f"{path}: left out, because they have no learning curve: {quote(empty)}.")
    return found


def read_curve(path: Path) -> Finished:
    """Read a file or folder with one run, as :func:`read_curves` does.

    Raises:
        RunError: also if there are several runs.
    """
    first, *others = read_curves(path)
    if others:
        raise RunError(f"{path}: has {1 + len(others)} runs. Use read_curves.")
    return first


# --- from logs to runs ---


def _as_run(
    path: Path, label: str, series: dict[str, Points], seconds: Points, where: str
) -> Finished:
    # Some programs write NaN for a value that they did not compute in a step. A run has
    # diverged only if no loss of its last step is finite.
    losses = [points for name, points in series.items() if name.endswith("/loss")]
    end = max((max(points) for points in losses), default=None)
    ends = [points[end] for points in losses if end in points]
    records: dict[int, dict[str, Any]] = {}
    last = {}
    for name, points in series.items():
        for step in sorted(k for k in points if math.isfinite(points[k])):
            last[name] = points[step]
            records.setdefault(step, {"step": step})[name] = last[name]
    tests = [name for name in series if name.startswith("eval/")]
    if not last.keys() & (tests or series):
        raise RunError(f"{where}: has no finite value of {', '.join(series)}.")
    summary = {
        "label": label,
        "steps": max(records),
        "diverged": bool(ends) and not any(map(math.isfinite, ends)),
        "wire": None,
        **{name: last[name] for name in tests if name in last},
    }
    steps = sorted(step for step in seconds if math.isfinite(seconds[step]))
    times = [seconds[step] for step in steps]
    # Otherwise they count from the program's start, so the first row took time too.
    has_no_start = bool(times) and (steps[0] == 0 or times[0] >= _EARLIEST_DATE)
    took = np.diff(times, prepend=times[0] if has_no_start else 0.0)
    timing = [
        {"step": k, "seconds": float(x)} for k, x in zip(steps, took, strict=True)
    ]
    if (took < 0).any():
        warn(f"{where}: its times are left out, because they do not grow with steps.")
        timing = []
    metrics = [records[step] for step in sorted(records)]
    settings = {"where": FROM_FILE, "seed": 0}
    return Finished(path, settings, summary, metrics, timing, None)  # type: ignore[arg-type]


# --- tables ---


def _read_table(path: Path) -> dict[str, Log]:
    """Read a table with a column per metric and run, or with a row per value."""
    text = tabular.read_text(path)
    is_json = json_logs.is_json(text, path)
    rows = (json_logs if is_json else tabular).read_rows(text, path)
    header, cells = rows.cells[0], rows.cells[1:]
    first, *lines = (
        f"{path}, {'record' if is_json else 'line'} {k}" for k in rows.lines
    )
    if not (steps := names.find_steps(header)) or not cells:
        needs = "JSON with a field" if is_json else "a header with a column"
        raise RunError(f"{first}: needs {needs} `step`; got {', '.join(header)[:200]}.")
    # NeMo fills its column global_step only in the rows of training.
    step = max(steps, key=lambda i: all(row[i] for row in cells))
    plain = ["_".join(names.words(name)) for name in header]
    unit = names.ENTRIES if names.NUMBERED in header else f"{names.unit(header[step])}s"
    described = (i for i, name in enumerate(header) if not names.is_curve(name))
    curve_fields.fill_down(cells, step, described)
    runs, tags, splits, data = (
        [i for i, name in enumerate(plain) if name in known]
        for known in (_RUN_COLUMNS, _TAG_COLUMNS, names.SPLIT_COLUMNS, _DATA_COLUMNS)
    )
    runs = [i for i in runs if len({row[i] for row in cells}) > 1]
    # A column `data` may also hold the seconds that loading took.
    data = [
        i for i in data if "idx" in plain[i] or not any(_is_number(r[i]) for r in cells)
    ]
    splits += [i for i in data if any(names.is_split(row[i]) for row in cells)]
    # W&B puts the run first, as in `a - loss`. `test - loss` names a split instead,
    # unless the other columns show that test is a run.
    parts = [name.rpartition(" - ")[::2] for name in header]
    if all(names.is_split(own) and not names.parse(x)[0] for own, x in parts if own):
        parts = [("", name) for name in header]

    download = _tag_of_download(path) if "value" in plain and not tags else ("", "")
    if download[0] and unit == "steps":
        unit, _ = names.axis(download[0])

    fields = _fields(header, cells, step, [*runs, *tags, *splits, *data])
    identities = {}

    def entries(row: list[str]) -> list[_Entry]:
        """Describe each value in a row."""
        named, valued = ({plain[i]: row[i] for i in x} for x in (runs, fields))
        run = ", ".join(
            f"{plain[i]} {row[i]}" if i in fields or plain[i] == "seed" else row[i]
            for i in (*runs, *fields)
        )
        identities[run] = curve_fields.identity(named, valued)
        split = names.parse(row[splits[0]])[0] if splits else ""
        found = []
        for i, name in enumerate(header):
            if plain[i] == "value" and tags:
                found.append((i, run, row[tags[0]], split))
            elif plain[i] == "value":
                found.append((i, run, *download))
            elif i != step and not name.endswith(("__MIN", "__MAX")):
                own, name = parts[i]
                is_main = names.is_loss_or_accuracy(name)
                found.append((i, own or run, name, split if is_main else ""))
        return found

    keys = [
        tuple(row[i] for i in (*runs, *fields, *tags, *splits, *data)) for row in cells
    ]
    by_key = {
        key: entries(row) for key, row in dict(zip(keys, cells, strict=True)).items()
    }
    sources = _sources(by_key, len(runs) + len(fields) + len(tags), len(splits))
    by_key = _named_by_data(by_key, keys, cells, sources)
    wanted, texts = _curves(header, [by_key[key] for key in keys], cells, lines)
    time = names.find_time(header)
    is_timed = time is not None and _are_times(header[time], cells, time, lines)
    chosen = [
        [step, *(e[0] for e in by_key[key] if e in wanted), *[time or 0] * is_timed]
        for key in keys
    ]
    values = _read_numbers(header, cells, lines, chosen)

    logs: dict[str, Log] = defaultdict(Log.empty)
    finite: dict[str, dict[int, bool]] = defaultdict(dict)
    repeated = ""
    norms = {
        (i, run, name, split)
        for own in by_key.values()
        for i, run, name, split in own
        if names.is_gradient_norm(names.parse(name)[1])
    }
    stepless = []
    latest: dict[str, int] = {}  # the step of each run; the last run is the newest
    records = zip(keys, cells, values, lines, strict=True)
    for number, (key, own, row, line) in enumerate(records):
        for i, run, name, split in by_key[key]:
            is_norm = (i, run, name, split) in norms and _is_number(own[i])
            if is_norm and math.isfinite(row.get(step, math.nan)):
                is_finite = not _NOT_FINITE.fullmatch(own[i])
                finite[run][round(row[step])] = is_finite
            if (i, run, name, split) not in wanted or i not in row:
                continue
            if not math.isfinite(row.get(step, math.nan)):
                if not is_json:
                    raise ValueError(f"{line}: {header[step]} has no value.")
                owner = run if run in latest else next(reversed(latest), None)
                stepless.append(
                    curve_stepless.Value(
                        name=name,
                        split=split,
                        value=row[i],
                        is_percent=own[i].endswith("%"),
                        record=number,
                        after=None if owner is None else (owner, latest[owner]),
                    )
                )
                continue
            points, at = logs[run].series[name, split], round(row[step])
            latest.pop(run, None)
            latest[run] = at
            repeated = repeated or line * (abs(points.get(at, row[i]) - row[i]) > 0)
            points[at] = row[i]
            logs[run].moments[name, split][at] = number
            if own[i].endswith("%"):
                logs[run].percentages.add(name)
            if time in row:
                logs[run].seconds[at] = row[time]
    if stepless and not logs:
        raise ValueError(f"{path}: no record with a metric has a {header[step]}.")
    curve_stepless.place(stepless, logs, str(path))
    if repeated:
        warn(
            f"{repeated}: repeats a step, and replaces its earlier value. If the file "
            "has several runs, name them in a column `run`."
        )
    for _, run, name, split in texts:
        if run in logs:
            logs[run].series[name, split] = {}  # a warning names it
    unknown = {(name, split): {} for own in by_key.values() for *_, name, split in own}
    is_trainer = is_json and '"log_history"' in text
    return {
        run: log._replace(
            finite_gradients=finite[run],
            is_trainer=is_trainer,
            unit=unit,
            identity=identities.get(run),
        )
        for run, log in logs.items()
    } or {"": Log.empty()._replace(series=unknown)}


def _fields(
    header: Sequence[str],
    cells: Sequence[Sequence[str]],
    step: int,
    keys: Sequence[int],
) -> list[int]:
    """Return the further columns without which curves would replace each other."""
    others = [i for i in range(len(header)) if i not in (step, *keys)]
    curves = [
        i for i in others if names.is_curve(header[i]) or header[i].lower() == "value"
    ]
    if not curve_fields.repeats_steps(cells, [step, *keys], curves):
        return []
    return [
        i
        for i in others
        if i not in curves
        and not names.find_steps([header[i]])  # steps may start again in each epoch
        and curve_fields.is_field(cells, i, step)
    ]


def _sources(keys: Iterable[_Key], start: int, splits: int) -> dict[_Key, str]:
    """Name the data of each kind of row, from its cells for splits and data sets."""
    found = {}
    for key in keys:
        own = [x for x in key[start:][:splits] if names.parse(x)[0] == names.EVAL]
        own += [x for x in key[start + splits :] if x]
        found[key] = " ".join(dict.fromkeys(x.lower() for x in own))
    return found


def _named_by_data(
    by_key: dict[_Key, list[_Entry]],
    keys: Sequence[_Key],
    cells: Sequence[Sequence[str]],
    sources: dict[_Key, str],
) -> dict[_Key, list[_Entry]]:
    """Tell apart the evaluations in a column that are of different data."""
    seen: dict[_Entry, set[str]] = defaultdict(set)
    for key, row in zip(keys, cells, strict=True):
        for entry in by_key[key] if sources[key] else ():
            if row[entry[0]]:
                seen[entry].add(sources[key])

    def named(key: _Key, entry: _Entry) -> _Entry:
        i, run, name, split = entry
        is_mixed = len(seen[entry]) > 1 and names.parse(name, split)[0] == names.EVAL
        return i, run, names.of_data(name, sources[key]) if is_mixed else name, split

    return {key: [named(key, entry) for entry in own] for key, own in by_key.items()}


def _curves(
    header: Sequence[str],
    entries: Sequence[Sequence[_Entry]],
    cells: Sequence[Sequence[str]],
    lines: Sequence[str],
) -> tuple[set[_Entry], set[_Entry]]:
    """Return the curves to read, and the columns of text that are named like curves.

    A column with some text is left out if the main curves do not need it.
    """
    wanted = {e for e in set().union(*entries) if names.is_curve(*e[2:])}
    # A column such as loss_function may hold text.
    texts = {e for e in wanted if _is_doubtful(*e[2:])}
    unreadable: dict[_Entry, str] = {}
    for own, row, line in zip(entries, cells, lines, strict=True):
        for e in filter(wanted.__contains__, own):
            if _is_number(cell := row[e[0]]):
                texts.discard(e)
            elif not _is_readable(cell) and e not in unreadable:
                unreadable[e] = f"{line}: {header[e[0]]}: {quote(cell)}"
    wanted -= texts
    readable = wanted - unreadable.keys()
    for e, cell in unreadable.items():
        if e in wanted and _is_dispensable(e, readable):
            warn(f"{cell} is not a number, so {quote(e[2])} is left out.")
            wanted.remove(e)
    return wanted, texts


def _are_times(
    name: str, cells: Sequence[Sequence[str]], column: int, lines: Sequence[str]
) -> bool:
    """Return whether a column has seconds; warn if some cells have, and one has not."""
    texts = [row[column] for row in cells]
    if any(re.search(r"\d[:/]\d", text) for text in texts):  # a date or a time of day
        return False
    unreadable = [k for k, text in enumerate(texts) if not _is_readable(text)]
    if unreadable and any(map(_is_number, texts)):
        cell = f"{lines[unreadable[0]]}: {name}: {quote(texts[unreadable[0]])}"
        warn(f"{cell} is not a number, so the file's times are left out.")
    return not unreadable


def _is_dispensable(entry: _Entry, readable: set[_Entry]) -> bool:
    """Return whether the main curves of a run are the same without a column."""
    split, metric = names.parse(*entry[2:])
    others = [names.parse(*e[2:]) for e in readable if e[1] == entry[1]]
    rank = names.loss_rank(metric)
    if rank is not None and (split != names.EVAL or rank <= names.NAMED_LOSS):
        is_eval = split == names.EVAL
        ranks = [names.loss_rank(x) for s, x in others if (s == names.EVAL) == is_eval]
        return any(other is not None and other <= rank for other in ranks)
    if metric == "accuracy" and split == names.EVAL:
        return (split, metric) in others
    if metric == "accuracy" and not split:
        return any(s == names.EVAL for s, _ in others)
    return bool(others)


def _tag_of_download(path: Path) -> tuple[str, str]:
    """Return tag and split of the column Value, which only the file's name tells."""
    tag, split = names.of_download(path.stem)
    if "tag-" not in path.stem and not (names.is_curve(tag, split) or split):
        warn(
            f"{path}: its column of values is used as the training loss. If it is "
            "another metric, name the column or the file, such as val_accuracy."
        )
        return "loss", names.TRAIN
    return tag, split


def _is_doubtful(name: str, implied: str) -> bool:
    """Return whether a column may be something else than its name suggests."""
    rank = names.loss_rank(metric := names.parse(name, implied)[1])
    return metric != "accuracy" and (rank is None or rank > names.NAMED_LOSS)


def _is_number(text: str) -> bool:
    return bool(_NOT_FINITE.fullmatch(text)) or tabular.is_number(text.rstrip("%"))


def _is_readable(text: str) -> bool:
    """Return whether a cell has a number, or says that it has none."""
    return text.lower() in (*_MISSING, "", "-", "\u2013", "\u2014") or _is_number(text)


def _read_numbers(
    header: Sequence[str],
    cells: Sequence[Sequence[str]],
    lines: Sequence[str],
    chosen: Sequence[Sequence[int]],
) -> list[dict[int, float]]:
    """Return the numbers in each row's chosen columns, without empty cells."""
    found: list[dict[int, float]] = [{} for _ in cells]
    places, texts = [], []
    for row, columns in enumerate(chosen):
        for column in columns:
            text = cells[row][column]
            if _NOT_FINITE.fullmatch(text):
                found[row][column] = float(text)
            elif text and text.lower() not in _MISSING:
                places.append((row, column))
                texts.append([text.removesuffix("%")])
    values, _ = tabular.numbers(
        texts or [[""]],
        lambda i, _: f"{lines[places[i][0]]}: {header[places[i][1]]}",
    )
    for (row, column), value in zip(places, values[:, 0].tolist(), strict=False):
        if not math.isnan(value):
            found[row][column] = value
    return found


# --- TensorBoard ---


def _read_events(path: Path) -> dict[str, Log]:
    """Read each folder of events as a run; train and validation join their parent."""
    files = [path] if path.is_file() else sorted(path.rglob(_EVENT_FILE_GLOB))
    top = path.parent if path.is_file() else path
    found = []
    for folder in dict.fromkeys(file.parent for file in files):
        scalars = _read_scalars(path if path.is_file() else folder)
        split = names.split_of_folder(folder.resolve().name, list(scalars))
        run = folder.parent if split and folder != top else folder
        found += [((run, tag, split), folder, own) for tag, own in scalars.items()]
    runs: dict[Path, _Scalars] = defaultdict(dict)
    times = Counter(key for key, *_ in found)
    for (run, tag, split), folder, points in found:
        is_mixed = times[run, tag, split] > 1  # as in the folders validation and test
        runs[run][names.of_data(tag, folder.name) if is_mixed else tag, split] = points
    logs = {}
    for run, own in runs.items():
        log = logs["" if run == top else run.relative_to(top).as_posix()] = Log.empty()
        own = _without_closing_evaluations(own, str(run))
        own, units = _by_steps(own)
        log.units.update(units)
        for (tag, split), points in own.items():
            if names.is_gradient_norm(names.parse(tag)[1]):
                log.finite_gradients.update((k, math.isfinite(x)) for k, _, x in points)
            log.series[tag, split] = {step: value for step, _, value in points}
            log.moments[tag, split] = {step: time for step, time, _ in points}
            # Tags may count steps in different ways: take the longest one's times.
            if names.is_curve(tag, split) and len(points) > len(log.seconds):
                log.seconds.clear()
                log.seconds.update((step, time) for step, time, _ in points)
    return logs


def _without_closing_evaluations(scalars: _Scalars, where: str) -> _Scalars:
    """Drop a further evaluation of one step, unless a restart trained that step again.

    After training, Megatron and Hugging Face's Trainer evaluate the test set or the
    best model under the tag of the validation.
    """
    tested = [key for key in scalars if names.parse(*key)[0] == names.EVAL]
    restarts = [
        after[:2]
        for key, points in scalars.items()
        if key not in tested and names.is_curve(*key)
        for before, after in itertools.pairwise(points)
        if after[0] < before[0]
    ]
    found, notes = dict(scalars), []
    for key in (x for x in tested if names.is_curve(*x)):
        kept, further = {}, {}
        for step, time, value in scalars[key]:
            _, then, first = kept.setdefault(step, (step, time, value))
            if math.isnan(first) or any(
                k <= step and then < t <= time for k, t in restarts
            ):
                kept[step] = step, time, value
            elif value != first:
                further[step] = value
        # If the step before it is repeated too, the last one is not special.
        *_, previous, step = None, None, *sorted(kept)
        if len(further) == 1 or (step in further and previous not in further):
            step, value = max(further.items())
            others = (x for x in scalars[key] if x[0] != step)
            found[key] = sorted([*others, kept[step]], key=lambda point: point[1])
            notes.append(
                f"{quote(key[0])} repeats step {step:,}. Its first value, "
                f"{kept[step][2]:g}, is used, because {value:g} may be of test data or "
                "of the best model."
            )
        elif further:
            notes.append(
                f"{quote(key[0])} repeats {len(further):,} steps, up to step "
                f"{max(further):,}. The last value of each is used."
            )
    if notes:
        others = f" {len(notes) - 1} more tags repeat steps." * (len(notes) > 1)
        warn(f"{where}: {notes[0]}{others}")
    return found


def _by_steps(scalars: _Scalars) -> tuple[_Scalars, dict[str, str]]:
    """Drop tags that repeat another on a different axis, and turn epochs into steps.

    Keras logs each evaluation by epoch and by step, which tells the length of an epoch.
    The second result says what the other tags count.
    """
    axes = {key: names.axis(key[0]) for key in scalars}
    twins = {
        (metric, key[1]): scalars[key]
        for key, (axis, metric) in axes.items()
        if axis == "steps"
    }
    kept, lengths = {}, set()
    for key, (axis, metric) in axes.items():
        twin = twins.get((metric, key[1])) if axis != "steps" else None
        if twin is None:
            kept[key] = scalars[key]
        elif axis == "epochs":
            pairs = zip(scalars[key], twin, strict=False)
            lengths |= {step / (epoch + 1) for (epoch, *_), (step, *_) in pairs}
    length = lengths.pop() if len(lengths) == 1 else 0
    if length:
        for key in (x for x in kept if axes[x][0] == "epochs"):
            kept[key] = [(round((k + 1) * length), t, x) for k, t, x in kept[key]]
    others = [key for key in kept if not (length and axes[key][0] == "epochs")]
    return kept, {key[0]: axes[key][0] for key in others}


def _read_scalars(path: Path) -> dict[str, list[tuple[int, float, float]]]:
    """Return step, time and value of the scalars in a file or folder, by tag."""
    try:
        from tensorboard.backend.event_processing.event_accumulator import (  # pyright: ignore[reportMissingImports]
            EventAccumulator,
        )
        from tensorboard.util import tensor_util  # pyright: ignore[reportMissingImports]
    except ImportError:
        raise RunError(
            f"{path}: reading TensorBoard's events needs tensorboard, which is not "
            "installed: pip install tensorboard."
        ) from None
    events = EventAccumulator(str(path), {"scalars": 0, "tensors": 0}).Reload()
    found = {
        tag: [(x.step, x.wall_time, x.value) for x in events.Scalars(tag)]
        for tag in events.Tags()["scalars"]
    }
    for tag in events.Tags()["tensors"]:  # also texts, images and histograms
        for point in events.Tensors(tag):
            value = tensor_util.make_ndarray(point.tensor_proto)
            if value.size == 1 and value.dtype.kind in "fiu":
                own = point.step, point.wall_time, value.astype(float).item()
                found.setdefault(tag, []).append(own)
    return found
