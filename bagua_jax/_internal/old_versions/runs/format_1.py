"""Read run folders of format 1, which version 0.1.0 wrote.

Their files have no checksums, run keys or format numbers, and the records of
asynchronous runs use other field names.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from bagua_jax._internal.old_versions.runs import files

MARKER = "# bagua-jax: checksums are being added\n"
"""Last line of a config while its folder is being converted."""

_METRICS = "metrics.jsonl"
_TIMING = "timing.jsonl"


def is_in(folder: Path) -> bool:
    """Return whether a folder has format 1: no checksums and no copies."""
    if not (folder / "config.yaml").exists():
        return False
    text = (folder / "config.yaml").read_bytes()
    if b"# sha256: " in text:
        return False
    return not (folder / "copies").exists() or text.endswith(MARKER.encode())


def read(
    folder: Path, config: Mapping[str, Any]
) -> tuple[dict[str, Any] | None, dict[str, list[dict[str, Any]]]]:
    """Read a run in today's form, without changing its files.

    Args:
        folder: its folder.
        config: its settings, with one mapping under ``algorithm``.

    Returns:
        The summary, or ``None`` if it has not finished; and the records by file name.
    """
    summary = files.document(folder / "summary.json") or None
    if summary:
        summary.pop("seal", None)  # of an interrupted conversion
    metrics, timing = (records(folder / name) for name in (_METRICS, _TIMING))
    if any("steps/max" in record for record in metrics):  # asynchronous workers
        metrics = [_with_integer_step(record) for record in metrics]
        timing = timing or [
            {
                "step": after["step"],
                "steps": after["step"] - before["step"],
                "seconds": after["seconds"] - before["seconds"],
            }
            for before, after in pairwise(metrics)
        ]
        if summary is not None and "algorithm" not in summary:
            summary = _complete_async_summary(summary, metrics[-1], config, folder)
    return summary, {_METRICS: metrics, _TIMING: _drop_repeated_steps(timing)}


def records(path: Path) -> list[dict[str, Any]]:
    """Read the records of a JSON Lines file, up to the first incomplete line."""
    added = ("format", "run", "check")  # fields left by an interrupted conversion
    found = files.records(path)
    return [{k: v for k, v in each.items() if k not in added} for each in found]


def _with_integer_step(record: dict[str, Any]) -> dict[str, Any]:
    own = dict(record)
    return {"step": round(own.pop("steps/mean", own.get("step", 0)))} | own


def _drop_repeated_steps(timing: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Drop times of steps that were repeated after an interruption."""
    found: list[dict[str, Any]] = []
    for record in timing:
        while found and found[-1]["step"] > record["step"] - record["steps"]:
            found.pop()
        found.append(record)
    return found


def _complete_async_summary(
    summary: dict[str, Any],
    last: Mapping[str, Any],
    config: Mapping[str, Any],
    folder: Path,
) -> dict[str, Any]:
    """Add the missing fields to the summary of an asynchronous run."""
    own = {k: v for k, v in summary.items() if k not in ("label", "steps/mean")}
    return {
        "label": folder.name.removesuffix(f"-s{config['seed']}"),
        "algorithm": config["algorithm"]["name"],
        **own,
        "steps": last["step"],
        "diverged": False,
        "wire": None,
        "time/steps_per_s": last["step"] / last["seconds"],
        "async": _read_async_flags(folder),
        "waited_s": [0.0] * config["workers"],
    }


def _read_async_flags(folder: Path) -> dict[str, Any]:
    """Read the flags of `bagua-jax async` from the recorded command."""
    command = files.document(folder / "environment.json").get("command", [])
    given: dict[str, list[str]] = {"exchange": ["rounds"]}
    name = ""
    for word in command:
        if word.startswith("--"):
            name, _, value = word.removeprefix("--").partition("=")
            given[name] = [value] if value else []
        elif name:
            given[name].append(word)
    found: dict[str, Any] = {"exchange": given["exchange"][0]}
    if "compressor" in given:
        found["compressor"] = given["compressor"][0]
    if "pace" in given:
        found["pace"] = [float(word) for word in given["pace"]]
    times = (name for name in ("interval", "seconds") if name in given)
    return found | {name: float(given[name][0]) for name in times}
