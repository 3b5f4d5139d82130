"""Read the files of a stored run without checks, and tell which version wrote them."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

UNSTAMPED = "0.2.0"
"""The version of files of formats 1 and 2, which have no stamp."""

_MAX_BYTES = 2**28  # of a file that is read only to judge a run


def content(path: Path) -> bytes:
    """Return the bytes of a file; none if it is missing or very large."""
    try:
        return path.read_bytes() if path.stat().st_size <= _MAX_BYTES else b""
    except OSError:
        return b""


def document(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file, with its seal; empty if there is none."""
    return _object(content(path))


def records(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the objects of a JSON Lines file, up to the first damaged line."""
    if not path.is_file():
        return
    with open(path, "rb") as file:
        for line in file:
            if not (record := _object(line)):
                return
            yield record


def _object(text: bytes) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def begun_by(folder: Path) -> str:
    """Return the version that began the run in a folder; empty if it is unknown."""
    facts = document(folder / "environment.json")
    version = str(facts.get("versions", {}).get("bagua-jax", ""))
    # Formats 1 and 2 name the installed package, which a checkout need not be.
    is_unstamped = version and "format" not in facts and is_before(version, "0.4")
    return UNSTAMPED if is_unstamped else version


def is_before(version: str, other: str) -> bool:
    """Compare two versions.

    >>> is_before("0.9.0", "0.10"), is_before("0.10.0", "0.10")
    (True, False)
    """
    return _numbers(version) < _numbers(other)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
