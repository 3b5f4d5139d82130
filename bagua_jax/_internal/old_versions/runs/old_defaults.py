"""Write into a stored config what it meant in the version that trained it.

A changed default needs one row in :data:`DEFAULTS`.
"""

import json
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from bagua_jax._internal.old_versions import renamed_arguments
from bagua_jax._internal.old_versions.runs import calls, files


class Default(NamedTuple):
    """The default that an argument had before a version.

    Attributes:
        changed_in: the first version with another default.
        function: an algorithm, a task, or a compressor at any depth of an argument.
        argument: its name. The function may have lacked it, and behaved like ``value``.
        value: the old default, as a config writes it.
        position: of the argument, if a call may give it without its name.
        within: of a compressor, the only algorithms for which the default has changed.
        needs: of an algorithm, another argument without which this one has no effect.
    """

    changed_in: str
    function: str
    argument: str
    value: Any
    position: int | None = None
    within: tuple[str, ...] = ()
    needs: str = ""


_COCKTAIL = "chain(topk(0.5), blockwise(bits=8, block=128, rounding=nearest))"
_DIFFERENCES = "diana", "marina", "ef21", "ef21_sgdm"

DEFAULTS = (
    Default("0.2", "diloco", "plan", "scatter_reduce", needs="compressor"),
    Default("0.2", "diloco", "error_feedback", "both", needs="compressor"),
    Default("0.2", "streaming_diloco", "plan", "scatter_reduce", needs="compressor"),
    Default("0.2", "streaming_diloco", "error_feedback", "both", needs="compressor"),
    Default("0.3", "sparse_loco", "sparse_vectors", True),
    Default("0.3", "signum", "ties", "positive"),
    Default("0.3", "distributed_lion", "ties", "positive"),
    Default("0.8", "qadam", "revise_variance", False),
    Default("0.8", "one_bit_adam", "revise_variance", False),
    Default("0.8", "one_bit_lamb", "revise_variance", False),
    Default("0.8", "zero_one_adam", "revise_variance", False),
    Default("0.17", "bytegrad", "block", None),
    Default("0.17", "qadam", "compressor", "minmax_uint8"),
    Default("0.17", "cocktail_sgd", "compressor", _COCKTAIL),
    Default("0.17", "chain", "quantizer", "blockwise", position=1),
    Default("0.17", "blockwise", "keep_zero", False),
    Default("0.17", "randk", "mask", "shared", position=1, within=_DIFFERENCES),
)
"""They apply in this order, so a later row also completes the value of an earlier."""

_INHERITED_SINCE = "0.18"  # a method that is its own optimizer gets the config's decay
_FIRST = "0.1.0"  # it wrote format 1, and called itself 0.2.0
_STAMP = re.compile(r"^# bagua-jax (\S+), format (\d+), run \w+\r?$", re.MULTILINE)
_NOTED_VERSION = re.compile(r"^# has the meaning of version: (\S+)", re.MULTILINE)
_TABLE = re.compile(r".*\.(csv|tsv|txt)", re.IGNORECASE)  # short for table(path=...)

ID = r"(?i:([^'=]*[ _])?(id|idx)|(row[ _]?)?(index|nr|row))|[^'=]*[a-z]I[Dd]"
"""Matches the whole name of a table's column that probably numbers its rows."""


def today(config: Any, path: Path) -> Any:
    """Return the content of a config file, with its old meaning if a run stored it.

    Args:
        config: the content, as read from YAML.
        path: the file. If it is not the config in a run's folder, nothing changes.
    """
    folder = path.parent.parent if path.parent.name == "copies" else path.parent
    marks = "environment.json", "copies/config.yaml", "metrics.jsonl"
    if path.name != "config.yaml" or not any((folder / x).exists() for x in marks):
        return config
    entries = config.get("algorithms") if isinstance(config, dict) else None
    if not (isinstance(entries, list) and [*map(type, entries)] == [dict]):
        return config  # whoever parses it names the fault
    (entry,) = entries
    entry = renamed_arguments.translate(str(entry.get("name")), entry)
    config = config | {"algorithms": [entry]}
    version = _meant_by(files.content(path).decode(errors="replace"), folder)
    # Version 0.8 wrote its own default for this whenever it opened a folder.
    config = as_in(version, config, unset=["revise_variance"])
    return with_its_ids(version, config, folder)


def _meant_by(text: str, folder: Path) -> str:
    """Return the version whose meaning the text of a stored config has."""
    if not (stamp := _STAMP.search(text)):
        return files.UNSTAMPED if (folder / "copies").exists() else _FIRST
    if int(stamp[2]) >= 7:
        return stamp[1]
    if noted := _NOTED_VERSION.search(text):
        return noted[1]
    # Version 0.8 wrote the config again without training, so the last step decides.
    steps = [x for x in folder.glob("checkpoints/*") if x.name.isdecimal()]
    steps.sort(key=lambda step: int(step.name), reverse=True)
    for file in *(step / "seal.json" for step in steps), folder / "summary.json":
        if found := files.document(file):
            seal = found.get("seal", {})
            if seal.get("format", 2) <= 4:
                return seal.get("version", files.UNSTAMPED)
            break
    return stamp[1]


def earlier_versions(folder: Path) -> tuple[str, ...]:
    """Return the versions that may have begun a run, if a default has changed since."""
    version = files.begun_by(folder)
    changes = _INHERITED_SINCE, *(row.changed_in for row in DEFAULTS)
    if not version or not any(files.is_before(version, x) for x in changes):
        return ()
    return (version, _FIRST) if version == files.UNSTAMPED else (version,)


def guessed_types(folder: Path) -> bool:
    """Return whether a run's version built objects for arguments without a type."""
    return files.begun_by(folder).startswith("0.7.")


def as_in(
    version: str, config: Mapping[str, Any], unset: Collection[str] = ()
) -> dict[str, Any]:
    """Write the config of one run so that it means today what it meant in a version.

    Args:
        version: that version.
        config: the fields, with one mapping in ``algorithms``.
        unset: arguments of the algorithm that have a value, but only as a default.

    Example:
        >>> entry = {"name": "ef21", "compressor": "chain(topk(0.1))"}
        >>> as_in("0.16.0", {"algorithms": [entry]})["algorithms"][0]["compressor"]
        'chain(topk(0.1), quantizer=blockwise(keep_zero=False))'
    """
    config = dict(config)
    (entry,) = config["algorithms"]
    for row in DEFAULTS:
        if files.is_before(version, row.changed_in):
            entry = _with_default(entry, row, unset)
            if isinstance(config.get("task"), str):
                config["task"] = _task_with_default(config["task"], row)
    if files.is_before(version, "0.8") and _takes_everyone(config):
        del config["participation"]  # the workers had no server
    return config | {"algorithms": [entry]}


def with_its_ids(
    version: str, config: Mapping[str, Any], folder: Path
) -> dict[str, Any]:
    """Keep a table's columns of ids, if the run in a folder had them as features."""
    features = files.document(folder / "table.json").get("features", ())
    ids = [name for name in features if re.fullmatch(ID, name)]
    row = Default("0.17", "table", "keep", json.dumps(ids, ensure_ascii=False))
    task = config.get("task")
    if ids and isinstance(task, str) and files.is_before(version, row.changed_in):
        return {**config, "task": _task_with_default(task, row)}
    return dict(config)


def without_inheritance(
    version: str, config: Mapping[str, Any], defaults: Mapping[str, Any]
) -> dict[str, Any]:
    """Restore the defaults that the experiment's optimizer did not replace yet."""
    (entry,) = config["algorithms"]
    restored = defaults if files.is_before(version, _INHERITED_SINCE) else {}
    return {**config, "algorithms": [{**entry, **restored}]}


def _with_default(
    entry: Mapping[str, Any], row: Default, unset: Collection[str]
) -> Mapping[str, Any]:
    name = str(entry.get("name"))
    if name == row.function:
        is_set = row.argument in entry and row.argument not in unset
        if is_set or (row.needs and not entry.get(row.needs)):
            return entry
        return {**entry, row.argument: row.value}
    if row.within and name not in row.within:
        return entry

    def may_be_compressor(key: str, value: Any) -> bool:
        # A custom algorithm names its arguments freely, and "chain" may be a graph.
        is_custom = ":" in name and key not in ("name", "label") and value != "chain"
        return "compressor" in key or is_custom

    return {
        key: _with_argument(value, row) if may_be_compressor(key, value) else value
        for key, value in entry.items()
    }


def _task_with_default(task: str, row: Default) -> str:
    if row.function == "table" and _TABLE.fullmatch(task):
        task = f"table(path={json.dumps(task, ensure_ascii=False)})"
    if task.partition("(")[0].strip() != row.function:
        return task
    return _with_argument(task, row)


def _with_argument(written: Any, row: Default) -> Any:
    return calls.with_argument(
        written, row.function, row.argument, row.value, row.position
    )


def _takes_everyone(config: Mapping[str, Any]) -> bool:
    """Return whether ``participation`` is set, and nothing else asks for a server."""
    if config.get("local_epochs") or config.get("weighting") == "size":
        return False
    return is_everyone(config.get("participation"), config.get("workers", 8))


def is_everyone(participation: Any, workers: int) -> bool:
    """Return whether a value of ``participation`` takes all workers.

    >>> [is_everyone(x, 4) for x in (None, 1, 1.0, "100%", "cyclic(4)", 0.5)]
    [False, False, True, True, True, False]
    """
    return cohort(participation, workers) == workers


def cohort(participation: Any, workers: int) -> int | None:
    """Return the workers that a value of ``participation`` takes, if it has one."""
    if not (found := re.search(r"(\d[\d.e-]*|\.\d+)\s*(%?)", str(participation))):
        return None
    number, percent = found.groups()
    whole = 100 if percent else workers if number.isdecimal() else 1
    return max(1, round(float(number) / whole * workers))
