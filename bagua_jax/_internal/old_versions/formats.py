"""The format number of all files that this library stores.

Run folders and checkpoints share one number, which increases when the format of a file
changes. Every version reads all formats up to its own.
"""

from collections.abc import Mapping
from typing import Any

from bagua_jax._version import __version__

__all__ = ["FORMAT", "newer", "stamp"]

FORMAT = 9
"""The format that this version writes.

CONTRIBUTING.md lists the versions that wrote each earlier format.
"""


def stamp() -> dict[str, Any]:
    """Return the entries that every stored JSON object carries.

    Example:
        >>> sorted(stamp())
        ['format', 'version']
    """
    return {"format": FORMAT, "version": __version__}


def newer(found: Mapping[str, Any]) -> str:
    """Explain why a file is too new to be read.

    Args:
        found: the file's :func:`stamp`. Files of formats 1 and 2 have none.

    Returns:
        The reason and the fix, to be appended to the file's name; empty if it can be
        read.

    Example:
        >>> newer({}), newer({"format": 3, "version": "0.3.0"})
        ('', '')
        >>> newer({"format": 1000, "version": "9.0"})[:46]
        'was written by bagua-jax 9.0 in format 1000, a'
    """
    number = found.get("format", FORMAT)
    if isinstance(number, int) and number <= FORMAT:
        return ""
    writer = f"bagua-jax {found.get('version', 'of a later version')}"
    return (
        f"was written by {writer} in format {number}, and this version, {__version__}, "
        f"reads formats up to {FORMAT}. Upgrade: pip install . in a newer clone of "
        "bagua_jax"
    )
