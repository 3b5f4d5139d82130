"""What a run began with, beside its config and its files' digests.

It is stored in ``environment.json``.
"""

import dataclasses
from pathlib import Path

from bagua_jax._internal.old_versions import formats
from bagua_jax._internal.old_versions.runs import documents
from bagua_jax.experiments._store import folders, integrity

KEY = "origin"
_FILE = "environment.json"


@dataclasses.dataclass(frozen=True)
class Origin:
    """The origin of a run.

    Attributes:
        precision: JAX's settings that change numbers, by name.
        data: fingerprint of the task's arrays.
        caches: digests of the files that the task wrote, by path.
        loading: the times between which the task was loaded, in seconds since 1970.
        mixed: what had changed when the run was continued all the same.
        warnings: sentences that go with its results.
        test: fingerprint of the test data alone.
    """

    precision: dict[str, str]
    data: tuple[str, float, float]
    caches: dict[str, str]
    loading: tuple[float, float]
    mixed: str = ""
    warnings: tuple[str, ...] = ()
    test: tuple[str, float, float] | None = None


def read(folder: Path) -> Origin | None:
    """Read the origin of the run in a folder; ``None`` if it is missing or damaged."""
    try:
        return Origin(**documents.origin(integrity.glance(folder / _FILE)[KEY]))
    except (KeyError, TypeError, ValueError, NotADirectoryError):
        return None


def write(folder: Path, origin: Origin) -> None:
    """Store the origin of the run in a folder."""
    facts = integrity.glance(folder / _FILE) or {"format": formats.FORMAT}
    folders.write_json(folder / _FILE, facts | {KEY: dataclasses.asdict(origin)})
