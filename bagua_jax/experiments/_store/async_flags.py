"""The flags of ``bagua-jax async`` that decide a result, but are not in its config."""

import dataclasses
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from bagua_jax.experiments._store import folders, integrity, origin
from bagua_jax.experiments.config.messages import RunError

_KEY = "async"  # in the summary, and in the environment
Flags = Mapping[str, Any]
"""The flags that do not have their default, by name."""


def words(flags: Flags) -> list[str]:
    """Write flags as on the command line."""
    written = []
    for name, value in flags.items():
        values = value if isinstance(value, tuple | list) else (value,)
        written += [f"--{name.replace('_', '-')}", *map(str, values)]
    return written


def of_result(folder: Path, given: Flags) -> Flags:
    """Return the flags of a run whose workers have all finished.

    Raises:
        RunError: if a given flag had another value.
    """
    then = integrity.glance(folder / integrity.SUMMARY).get(_KEY) or _stored(folder)
    if then and (other := _differences(then, given, given)):
        raise RunError(
            f"it has finished with {other}. Use --experiment NAME to keep both runs, "
            "or --overwrite."
        )
    return then or given


def record(folder: Path, given: Flags, *, continues: bool) -> str:
    """Store the flags of a run; return a warning if they have changed."""
    sentence = ""
    then = _stored(folder) if continues else {}
    # A time limit ends a run, and changes none of its steps.
    names = sorted({*then, *given} - {"seconds"})
    if then and (other := _differences(then, given, names)):
        sentence = f"the run began with {other}, and continued with other flags."
        # Another pace alone is like another machine, so that warning does not last.
        lasts = _differences(then, given, {*names} - {"pace"})
        if lasts and (begun := origin.read(folder)):
            lasting = *begun.warnings, sentence
            origin.write(folder, dataclasses.replace(begun, warnings=lasting))
    path = folder / "environment.json"
    folders.write_json(path, integrity.glance(path) | {_KEY: given})
    return sentence


def _stored(folder: Path) -> Flags:
    return integrity.glance(folder / "environment.json").get(_KEY, {})


def _differences(then: Flags, given: Flags, names: Iterable[str]) -> str:
    """Describe the earlier values of the named flags that differ now."""
    now = json.loads(json.dumps(given))
    other = {x: then.get(x, "unset") for x in names if then.get(x) != now.get(x)}
    return " ".join(words(other))
