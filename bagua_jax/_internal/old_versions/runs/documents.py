"""Give today's keys to the JSON files of a stored run."""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bagua_jax._internal.old_versions.runs import files

# --- environment.json ---


def _begun_in(folder: Path) -> int | None:
    """Return the format in which a run began, if it has begun."""
    facts = files.document(folder / "environment.json")
    return facts.get("format", 2) if facts else None


def has_digests(folder: Path) -> bool:
    """Return whether a run's version stored digests of the user's files."""
    return (_begun_in(folder) or 0) >= 5


def parts_of_the_task(folder: Path) -> dict[str, Any]:
    """Return the fields of a ``Task`` that were different when a run began.

    Formats 1 and 2 had neither sample weights nor stacked layers, and their optimizer
    state does not fit a task that has them.
    """
    return {"weight": None, "layers": ()} if _begun_in(folder) in (1, 2) else {}


def origin(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the digests of settings, which only version 0.10 compared."""
    return {key: value for key, value in dict(stored).items() if key != "values"}


# --- sources.json ---


def traces(sources: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the fields of each traced program.

    Format 6 kept the coarse digests in a list of their own, and version 0.11 wrote the
    processor after the kind of the devices.
    """
    coarse = iter(sources.get("coarse", ()))
    return [
        {"coarse": next(coarse, ""), **x, "devices": x["devices"].partition(",")[0]}
        for x in sources.get("traces", ())
    ]


# --- ancestry.json ---


def ancestry(stored: Mapping[str, Any], *, is_resumed: bool) -> dict[str, Any]:
    """Complete the record of a run's ancestors.

    Returns:
        The record with ``counter``, the step counter in the run's first state. Before
        0.6 a resumed run counted its schedule and its batches from 0 all the same; it
        gets ``counts_from_0``, and ends as it began.
    """
    if not stored or "counter" in stored:
        return dict(stored)
    steps = sum(ancestor["step"] for ancestor in stored["ancestors"])
    return {**stored, "counter": steps * is_resumed, "counts_from_0": is_resumed}


# --- partition.json ---


def has_drawn_own_partition(folder: Path) -> bool:
    """Return whether a run began before 0.19, when only its own seed dealt samples."""
    version = files.begun_by(folder)
    return bool(version) and files.is_before(version, "0.19")


# --- summary.json ---


def even_period(summary: Mapping[str, Any], local_steps: int | None) -> int:
    """Return the steps between exchanges; summaries before 0.11 have no timetable."""
    sent = summary["wire"]
    if all(x["weight"] >= 1 for x in sent["collectives"]):
        return 1
    stated = local_steps or 1
    rounds = (summary.get("rounds") or 0) - sent["warmup_steps"]
    if rounds <= 0:
        return stated
    return max(stated, round((summary["steps"] - sent["warmup_steps"]) / rounds))


def expected_costs(
    summary: Mapping[str, Any], settings: Mapping[str, Any]
) -> tuple[str, ...]:
    """Name the costs that a coin decides; summaries before 0.13 do not mark them."""
    if "samples" in summary or settings.get("algorithm.probability") in (None, 1):
        return ()
    traffic = "bytes", "uplink", "downlink"
    of_methods = {"scaffnew": (*traffic, "rounds"), "marina": (*traffic, "epochs")}
    return of_methods.get(settings["algorithm.name"], ())


def rounds_per_step(
    summary: Mapping[str, Any], settings: Mapping[str, Any]
) -> float | None:
    """Return the mean rounds per step; summaries before 0.7 do not count them.

    Args:
        summary: of a finished run.
        settings: its flattened settings, such as ``algorithm.local_steps``.
    """
    if ":" not in settings["algorithm.name"]:
        return _by_arguments(settings)
    period = settings.get("algorithm.local_steps")
    return _by_collectives(summary) or (1 / period if period else None)


def _by_arguments(settings: Mapping[str, Any]) -> float | None:
    def argument(name: str) -> Any:
        return settings.get(f"algorithm.{name}")

    period = argument("local_steps") or 1
    match argument("name"):
        case "scaffnew" if argument("probability"):
            return argument("probability") / period
        case "streaming_diloco":
            return min(1, argument("fragments") / period)
        case "hierarchical_averaging":
            at = "algorithm.periods."
            keys = (key for key in settings if key.startswith(at))
            return _of_nested([int(key.removeprefix(at)) for key in keys])
        case "des_loc":
            moments = filter(None, map(argument, ("mu_steps", "nu_steps")))
            return _of_nested([period, *moments])
        case "zero_one_adam":  # its period grows
            return None
    return 1 / period


def _of_nested(periods: list[int]) -> float | None:
    """Return the share of steps that end a period, if the shortest divides all."""
    return None if any(x % min(periods) for x in periods) else 1 / min(periods)


def _by_collectives(summary: Mapping[str, Any]) -> float | None:
    """Read how often the collectives run. The records omit which run together."""
    shares = [x["weight"] for x in (summary["wire"] or {}).get("collectives", ())]
    if max(shares, default=0) >= 1 or math.isclose(sum({*shares}), 1):
        return 1.0
    return shares[0] if len(shares) == 1 else None
