"""Read learning curves of other programs, to compare them with finished runs."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax._internal import tabular
from bagua_jax._internal.warning import warn
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished

_EVENT_FILE_GLOB = "*tfevents*"
_STEP_NAMES = ("step", "steps", "global_step", "iteration", "iter", "epoch")
_TIME_NAMES = ("seconds", "time", "wall time", "wall_time", "_runtime", "relative time")
_TRAIN_WORDS = ("train", "training", "tr")
_EVAL_WORDS = ("eval", "test", "val", "valid", "validation", "dev")


def is_curve(path: Path) -> bool:
    """Return whether a path is a file, or a folder with TensorBoard events."""
    if path.is_dir():
        return any(path.glob(_EVENT_FILE_GLOB))
    return path.is_file()


def read_curve(path: Path) -> Finished:
    """Read one learning curve from a CSV or TSV file, or from TensorBoard events.

    Columns and tags are recognized by their names: ``step``; ``train/loss`` or
    ``loss``; ``eval/accuracy``, ``test acc`` or ``val_loss``; and optionally
    ``seconds``. An accuracy above 1 counts as a percentage.

    Args:
        path: path of the table, of an event file, or of a folder with event files.

    Returns:
        A run without settings, labelled with the name of the file or folder.

    Raises:
        RunError: if there are no steps or no known metrics, or the path has TensorBoard
            events and TensorBoard is not installed.
    """
    is_events = path.is_dir() or "tfevents" in path.name
    try:
        columns = _read_events(path) if is_events else _read_table(path)
    except ValueError as error:
        raise RunError(str(error)) from None
    records: dict[int, dict[str, Any]] = {}
    for name, points in columns.items():
        for step, value in points:
            if np.isfinite(value):
                records.setdefault(int(step), {"step": int(step)})[name] = float(value)
    metrics = [records[step] for step in sorted(records)]
    times = [(r["step"], r.pop("seconds")) for r in metrics if "seconds" in r]
    known = dict.fromkeys(name for record in metrics for name in record if "/" in name)
    if not known:
        raise RunError(
            f"{path}: has no learning curve. Name the columns or tags step, "
            "train/loss, eval/loss or eval/accuracy; got "
            f"{', '.join(columns) or 'none'}."
        )
    if not any(name.startswith("eval/") for name in known):
        warn(f"{path}: has no evaluation; its training loss is used as the test loss.")
        for record in metrics:
            record["eval/loss"] = record["train/loss"]
        known["eval/loss"] = None
    last = {name: [r[name] for r in metrics if name in r][-1] for name in known}
    took = np.diff([0.0, *(seconds for _, seconds in times)])
    summary = {
        "label": path.stem if path.is_file() else path.name,
        "steps": metrics[-1]["step"],
        "diverged": False,
        "wire": None,
        **{name: value for name, value in last.items() if name.startswith("eval/")},
    }
    timing = [
        {"step": step, "seconds": float(own)}
        for (step, _), own in zip(times, took, strict=True)
    ]
    settings = {"where": FROM_FILE, "seed": 0}
    return Finished(path, settings, summary, metrics, timing, None)  # type: ignore[arg-type]


def _metric_name(name: str) -> str:
    """Return our metric name for the name of a column or tag, or an empty string.

    >>> [*map(_metric_name, ("val_loss", "loss", "run 3 - test/acc", "epoch_time"))]
    ['eval/loss', 'train/loss', 'eval/accuracy', '']
    """
    words = re.findall(r"[a-z0-9]+", name.rpartition(" - ")[2].lower())
    words = ["accuracy" if word in ("acc", "top1") else word for word in words]
    kinds = [word for word in words if word in (*_TRAIN_WORDS, *_EVAL_WORDS)]
    rest = "_".join(word for word in words if word not in kinds and word != "epoch")
    if rest == "loss" and (not kinds or kinds[0] in _TRAIN_WORDS):
        return "train/loss"
    is_tested = kinds and kinds[0] in _EVAL_WORDS
    return f"eval/{rest}" if rest and (is_tested or rest == "accuracy") else ""


def _read_table(path: Path) -> dict[str, Iterator[tuple[float, float]]]:
    rows = tabular.read_rows(tabular.read_text(path), path)
    header, cells = rows.cells[0], rows.cells[1:]
    names = [name.casefold() for name in header]
    steps = next((names.index(name) for name in _STEP_NAMES if name in names), None)
    if steps is None or not cells:
        raise RunError(
            f"{path}, line {rows.lines[0]}: needs a header with a column `step`; got "
            f"{', '.join(header)[:200]}."
        )
    chosen: dict[str, int] = {"step": steps}
    for i, name in enumerate(header):
        ours = "seconds" if name.casefold() in _TIME_NAMES else _metric_name(name)
        if name.casefold() == "value":  # TensorBoard exports: the file name has the tag
            ours = _metric_name(path.stem.rpartition("tag-")[2]) or "train/loss"
        if ours and not name.endswith(("__MIN", "__MAX")):
            chosen.setdefault(ours, i)
    values, _ = tabular.numbers(
        [[row[i] for i in chosen.values()] for row in cells],
        lambda i, j: f"{path}, line {rows.lines[i + 1]}: {[*chosen][j]}",
    )
    found = dict(zip(chosen, values.T, strict=True))
    return _to_series({k: (found["step"], v) for k, v in found.items() if k != "step"})


def _read_events(path: Path) -> dict[str, Iterator[tuple[float, float]]]:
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
    found: dict[str, tuple[np.ndarray, np.ndarray]] = {}
    first = np.inf
    clock: dict[int, float] = {}
    for kind, read in (("scalars", events.Scalars), ("tensors", events.Tensors)):
        for tag in events.Tags()[kind]:
            points = read(tag)
            first = min(first, points[0].wall_time)
            clock |= {point.step: point.wall_time for point in points}
            if ours := _metric_name(tag):
                values = [
                    point.value
                    if kind == "scalars"
                    else float(tensor_util.make_ndarray(point.tensor_proto))
                    for point in points
                ]
                steps = np.array([point.step for point in points], float)
                found.setdefault(ours, (steps, np.array(values, float)))
    if clock:
        times = np.array(sorted(clock.items()), float).T
        found["seconds"] = times[0], times[1]
    return _to_series(found)


def _to_series(
    found: Mapping[str, tuple[np.ndarray, np.ndarray]],
) -> dict[str, Iterator[tuple[float, float]]]:
    """Return (step, value) pairs; times start at 0, and accuracies are in [0, 1]."""
    series = {}
    for name, (steps, values) in found.items():
        if name == "seconds":
            values = values - np.nanmin(values)
        elif "accuracy" in name and np.nanmax(values) > 1:
            values = values / 100
        series[name] = zip(steps.tolist(), values.tolist(), strict=True)
    return series
