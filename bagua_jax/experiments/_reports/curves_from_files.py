"""Read learning curves of other programs, to compare them with finished runs."""

import math
import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bagua_jax._internal import tabular
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._reports import curve_names as names
from bagua_jax.experiments.config.messages import RunError, quote
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished

_EVENT_FILE_GLOB = "*tfevents*"
_RUN_COLUMNS = ("run", "run_name", "run_id", "name", "dir_name", "experiment", "seed")
_TAG_COLUMNS = ("tag", "key", "metric")
_SPLIT_COLUMNS = ("split", "phase", "mode", "set")
_NOT_FINITE = re.compile(r"[-+]?(nan|inf|infinity)", re.IGNORECASE)
_MISSING = ("na", "n/a", "none", "null")

Points = dict[int, float]


class _Log(NamedTuple):
    """The scalars that a run of another program logged.

    Attributes:
        series: values by step, for each name and the split that its place implies.
        seconds: the time of each step, from any origin; may be empty.
    """

    series: dict[tuple[str, str], Points]
    seconds: Points


def is_curve(path: Path) -> bool:
    """Return whether a path is a file, or a folder with TensorBoard events."""
    if path.is_dir():
        return any(path.rglob(_EVENT_FILE_GLOB))
    return path.is_file()


def read_curves(path: Path) -> list[Finished]:
    """Read the learning curves in a CSV or TSV file, or in TensorBoard events.

    Columns and tags are recognized by their names: ``step``; ``train/loss`` or
    ``loss``; ``eval/accuracy``, ``test acc`` or ``val_loss``; and optionally
    ``seconds``. Only names or folders with a word such as val or test count as
    evaluations. An accuracy above 1 counts as a percentage. Runs are told apart by
    subfolders, by a column ``run``, or by columns such as ``RUN - val/loss``.

    Args:
        path: path of the table, of an event file, or of a folder with event files.

    Returns:
        Runs without settings, labelled with their names, or that of the file or folder.

    Raises:
        RunError: if there are no steps or no known metrics, or the path has TensorBoard
            events and TensorBoard is not installed.
    """
    is_events = path.is_dir() or "tfevents" in path.name
    try:
        logs = _read_events(path) if is_events else _read_table(path)
    except ValueError as error:
        raise RunError(str(error)) from None
    own = path.stem if path.is_file() else path.resolve().name
    found, empty = [], []
    for label, log in logs.items():
        where = f"{path}, run {label}" if len(logs) > 1 else str(path)
        if series := _choose_series(log, where):
            label = label if label and len(logs) > 1 else own
            found.append(_as_run(path, label, series, log.seconds, where))
        else:
            empty.append(label)
    if not found:
        seen = dict.fromkeys(name for log in logs.values() for name, _ in log.series)
        raise RunError(
            f"{path}: has no learning curve. Name the columns or tags step, "
            "train/loss, eval/loss or eval/accuracy; got "
            f"{', '.join(seen)[:200] or 'none'}. An accuracy counts only if its name "
            "says that it is of validation or test data."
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


def _choose_series(log: _Log, where: str) -> dict[str, Points]:
    """Return training loss and evaluations by our names, the main ones first."""
    candidates: dict[str, list[tuple[str, Points]]] = defaultdict(list)
    unclear = []
    for (name, implied), points in sorted(log.series.items()):
        split, metric = names.parse(name, implied)
        if points and metric and split == names.EVAL:
            candidates[f"eval/{metric}"].append((name, points))
        elif points and metric == "loss":
            candidates["train/loss"].append((name, points))
        elif metric == "accuracy" and not split:
            unclear.append(name)
    if unclear and candidates and "eval/accuracy" not in candidates:
        warn(
            f"{where}: {quote(unclear[0])} is left out, because it may be of the "
            "training data. If it is of held-out data, name it val_accuracy."
        )
    order = ("train/loss", "eval/accuracy", "eval/loss", *sorted(candidates))
    found = {}
    for ours in dict.fromkeys(name for name in order if name in candidates):
        choices = candidates[ours]
        if ours.startswith("eval/"):  # Lightning's val_loss_step is of single batches
            whole = [c for c in choices if not {"step", "batch"} & {*names.words(c[0])}]
            choices = whole or choices
        name, found[ours] = max(choices, key=lambda each: len(each[1]))
        others = {other for other, _ in candidates[ours]} - {name}
        if others and ours.startswith("eval/"):
            warn(f"{where}: {ours} is {quote(name)}, not {quote(min(others))}.")
    return found


def _as_run(
    path: Path, label: str, series: dict[str, Points], seconds: Points, where: str
) -> Finished:
    if not any(name.startswith("eval/") for name in series):
        warn(f"{where}: has no evaluation; its training loss is used as the test loss.")
        series["eval/loss"] = series["train/loss"]
    # Some programs write NaN for a value that they did not compute in a step. A run has
    # diverged only if no loss of its last step is finite.
    losses = [points for name, points in series.items() if name.endswith("/loss")]
    end = max((max(points) for points in losses), default=None)
    ends = [points[end] for points in losses if end in points]
    records: dict[int, dict[str, Any]] = {}
    last = {}
    for name, points in series.items():
        finite = {k: points[k] for k in sorted(points) if math.isfinite(points[k])}
        is_percent = "accuracy" in name and max(finite.values(), default=0) > 1
        for step, value in finite.items():
            last[name] = value / 100 if is_percent else value
            records.setdefault(step, {"step": step})[name] = last[name]
    last = {name: value for name, value in last.items() if name.startswith("eval/")}
    if not last:
        raise RunError(f"{where}: has no finite value of {', '.join(series)}.")
    summary = {
        "label": label,
        "steps": max(records),
        "diverged": bool(ends) and not any(map(math.isfinite, ends)),
        "wire": None,
        **last,
    }
    steps = sorted(step for step in seconds if math.isfinite(seconds[step]))
    took = np.diff([seconds[step] for step in steps[:1] + steps])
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


def _read_table(path: Path) -> dict[str, _Log]:
    """Read a table with a column per metric and run, or with a row per value."""
    rows = tabular.read_rows(tabular.read_text(path), path)
    header, cells, lines = rows.cells[0], rows.cells[1:], rows.lines[1:]
    step = names.find_step(header)
    if step is None or not cells:
        raise RunError(
            f"{path}, line {rows.lines[0]}: needs a header with a column `step`; got "
            f"{', '.join(header)[:200]}."
        )
    plain = ["_".join(names.words(name)) for name in header]
    if "epoch" in plain[step]:
        warn(f"{path}: counts epochs, which tables and figures will show as steps.")
    runs, tags, splits = (
        [i for i, name in enumerate(plain) if name in known]
        for known in (_RUN_COLUMNS, _TAG_COLUMNS, _SPLIT_COLUMNS)
    )
    runs = [i for i in runs if len({row[i] for row in cells}) > 1]
    # W&B puts the run first, as in `a - loss`. `test - loss` names a split instead,
    # unless the other columns show that test is a run.
    parts = [name.rpartition(" - ")[::2] for name in header]
    if all(names.is_split(own) and not names.parse(x)[0] for own, x in parts if own):
        parts = [("", name) for name in header]

    def entries(row: list[str]) -> list[tuple[int, str, str, str]]:
        """Return column, run, name and implied split of each value in a row."""
        run = ", ".join(f"{'seed ' * (plain[i] == 'seed')}{row[i]}" for i in runs)
        split = names.parse(row[splits[0]])[0] if splits else ""
        found = []
        for i, name in enumerate(header):
            if plain[i] == "value" and tags:
                found.append((i, run, row[tags[0]], split))
            elif plain[i] == "value":
                found.append((i, run, *names.of_download(path.stem)))
            elif i != step and not name.endswith(("__MIN", "__MAX")):
                own, name = parts[i]
                is_main = names.parse(name)[1] in ("loss", "accuracy")
                found.append((i, own or run, name, split if is_main else ""))
        return found

    keys = [tuple(row[i] for i in (*runs, *tags, *splits)) for row in cells]
    by_key = {
        key: entries(row) for key, row in dict(zip(keys, cells, strict=True)).items()
    }
    wanted = {e for own in by_key.values() for e in own if _is_curve_name(*e[2:])}
    time = names.find_time(header)
    is_timed = time is not None and not any(
        re.search(r"\d[:/]\d", r[time]) for r in cells
    )
    chosen = [
        [step, *(e[0] for e in by_key[key] if e in wanted), *[time or 0] * is_timed]
        for key in keys
    ]
    values = _read_numbers(path, header, cells, lines, chosen)

    logs: dict[str, _Log] = defaultdict(lambda: _Log(defaultdict(dict), {}))
    repeated = 0
    for key, row, line in zip(keys, values, lines, strict=True):
        if not math.isfinite(row.get(step, math.nan)):
            raise ValueError(f"{path}, line {line}: {header[step]} has no value.")
        for i, run, name, split in by_key[key]:
            if (i, run, name, split) not in wanted or i not in row:
                continue
            points, at = logs[run].series[name, split], round(row[step])
            repeated = repeated or line * (abs(points.get(at, row[i]) - row[i]) > 0)
            points[at] = row[i]
            if time in row:
                logs[run].seconds[at] = row[time]
    if repeated:
        warn(
            f"{path}, line {repeated}: repeats a step, and replaces its earlier value. "
            "If the file has several runs, name them in a column `run`."
        )
    unknown = {(name, split): {} for own in by_key.values() for *_, name, split in own}
    return dict(logs) or {"": _Log(unknown, {})}


def _is_curve_name(name: str, implied: str) -> bool:
    split, metric = names.parse(name, implied)
    return metric in ("loss", "accuracy") or bool(metric and split == names.EVAL)


def _read_numbers(
    path: Path,
    header: Sequence[str],
    cells: Sequence[Sequence[str]],
    lines: Sequence[int],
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
        lambda i, _: f"{path}, line {lines[places[i][0]]}: {header[places[i][1]]}",
    )
    for (row, column), value in zip(places, values[:, 0].tolist(), strict=False):
        if not math.isnan(value):
            found[row][column] = value
    return found


# --- TensorBoard ---


def _read_events(path: Path) -> dict[str, _Log]:
    """Read each folder of events as a run; train and validation join their parent."""
    files = [path] if path.is_file() else sorted(path.rglob(_EVENT_FILE_GLOB))
    top = path.parent if path.is_file() else path
    logs: dict[str, _Log] = defaultdict(lambda: _Log({}, {}))
    for folder in dict.fromkeys(file.parent for file in files):
        scalars = _read_scalars(path if path.is_file() else folder)
        split = names.split_of_folder(folder.resolve().name, list(scalars))
        run = folder.parent if split and folder != top else folder
        for tag, points in scalars.items():
            log = logs["" if run == top else run.relative_to(top).as_posix()]
            log.series[tag, split] = {step: value for step, _, value in points}
            # Tags may count steps in different ways: take the longest one's times.
            if _is_curve_name(tag, split) and len(points) > len(log.seconds):
                log.seconds.clear()
                log.seconds.update((step, time) for step, time, _ in points)
    return dict(logs)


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
                own = point.step, point.wall_time, float(value.item())
                found.setdefault(tag, []).append(own)
    return found
