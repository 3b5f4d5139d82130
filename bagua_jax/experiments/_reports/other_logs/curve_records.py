"""Read logs in JSON as tables: Hugging Face's trainer state, and those of scripts."""

import json
import re
from pathlib import Path
from typing import Any

from bagua_jax._internal.text import tabular
from bagua_jax.experiments._reports.other_logs import curve_lists
from bagua_jax.experiments._reports.other_logs import curve_names as names
from bagua_jax.experiments._reports.other_logs.curve_columns import NUMBER, Record

TRAINER_STATE = "trainer_state.json"
_CHECKPOINT = re.compile(r"checkpoint-\d+")


def is_json(text: str, path: Path) -> bool:
    """Return whether a file is named like JSON, or begins like records of it."""
    is_named = path.suffix.lower() in (".json", ".jsonl", ".ndjson")
    return is_named or bool(re.match(r"\s*(\[\s*)?\{", text))


def trainer_state(folder: Path) -> Path | None:
    """Return the state of Hugging Face's Trainer in a folder or its last checkpoint."""
    saved = folder.glob(f"checkpoint-*/{TRAINER_STATE}")
    last_first = sorted(saved, key=tabular.natural, reverse=True)
    return next((x for x in (folder / TRAINER_STATE, *last_first) if x.is_file()), None)


def run_name(path: Path) -> str:
    """Return the stem of a file; for a trainer's state, the name of its run."""
    if path.name != TRAINER_STATE:
        return path.stem
    folder = path.resolve().parent
    return (folder.parent if _CHECKPOINT.fullmatch(folder.name) else folder).name


def read_rows(text: str, path: Path) -> tabular.Rows:
    r"""Return a header, and a row for each record. ``lines`` numbers the records.

    Raises:
        ValueError: if the text is not JSON, or has no records.

    Example:
        >>> text = '{"step": 1, "loss": 2.5}\n{"step": 2, "val": {"loss": 2}}'
        >>> read_rows(text, Path("log.jsonl")).cells
        [['step', 'loss', 'val/loss'], ['1', '2.5', ''], ['2', '', '2']]
    """
    try:
        found = _records(_documents(text, path), path)
    except RecursionError:
        raise ValueError(f"{path}: is nested too deeply for a log.") from None
    records = {
        number: each
        for number, each in enumerate(found, 1)
        if each and not _is_running_evaluation(each)
    }
    _drop_summaries([*records.values()])
    _drop_settings([*records.values()])
    header = [*dict.fromkeys(name for each in records.values() for name in each)]
    if not header:
        raise ValueError(
            f"{path}: has no learning curve. A file of JSON needs records such as "
            '{"step": 1, "loss": 2.3}, one per line or in a list; or a list for each '
            'metric, such as {"step": [1, 2], "loss": [2.3, 1.9]}.'
        )
    cells = [[each.get(name, "") for name in header] for each in records.values()]
    return tabular.Rows([header, *cells], [1, *records], "")


def _records(documents: list[Any], path: Path) -> list[Record]:
    match documents:
        case [{"log_history": [*listed]}]:
            return [*map(curve_lists.flat, listed)]
        case [{"title": _, "where": _, "results": _}]:
            return []  # our results.json lists runs, and not steps
        case [[*listed]]:
            documents = listed
    return curve_lists.records(documents, str(path))


def _documents(text: str, path: Path) -> list[Any]:
    """Parse the values of JSON that follow one another in a text."""
    found, end, decoder, start = [], 0, json.JSONDecoder(), re.compile(r"\S")
    while following := start.search(text, end):
        try:
            document, end = decoder.raw_decode(text, following.start())
        except json.JSONDecodeError as error:
            raise ValueError(
                f"{path}, line {error.lineno}: is not valid JSON: {error.msg}."
            ) from None
        found.append(document)
    return found


def _is_running_evaluation(record: Record) -> bool:
    """Return whether MaxText logged this within an evaluation; its step is a batch."""
    return "eval/step_time_seconds" in record and "eval/total_loss" not in record


def _drop_summaries(records: list[Record]) -> None:
    """Remove the values of Hugging Face's Trainer that are no points of a curve.

    Its closing train_loss is a mean over the run. Later evaluations of an evaluated
    step are of the best model, or of other data.
    """
    has_ended, seen = False, set()
    for record in records:
        if {"train_runtime", "train_loss"} <= record.keys():
            del record["train_loss"]
            has_ended = True
        own = {(record.get("step"), x) for x in record if x.startswith("eval_")}
        for _, name in own & seen if has_ended else ():
            del record[name]
        seen |= own


def _drop_settings(records: list[Record]) -> None:
    """Remove from the records without a step what only looks like a step or a metric.

    Examples are ``"epochs": 10``, ``"loss": "mse"`` and a closing ``"step": "final"``.
    """
    if not (step := curve_lists.counter(records)):
        return
    if records[1:] and not re.search(r"\d", records[-1].get(step, "0")):
        del records[-1][step]
    next_to_steps = set().union(*(each for each in records if step in each))
    for record in (each for each in records if step not in each):
        for name, cell in [*record.items()]:
            is_text = names.is_curve(name) and not NUMBER.match(cell)
            if is_text or (names.unit(name) and name not in next_to_steps):
                del record[name]
