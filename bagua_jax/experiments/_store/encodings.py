"""``table.json``: the scaling and the names of a table, which a prediction needs."""

from typing import Any

import numpy as np

from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._store import client_results, integrity
from bagua_jax.experiments.tasks import _owners
from bagua_jax.experiments.tasks._table_features import Encoding, encoding_of

_FILE = "table.json"
_ROUNDING = 1e-6  # relative; another machine may add in another order


def record(run: Run, data: tasks.Data) -> None:
    """Store the encoding of a run's data, if they are a table or images."""
    if encoding := encoding_of(data):
        integrity.write_document(run.folder / _FILE, encoding, run.key)


def read(run: Run) -> Encoding | None:
    """Return a run's encoding, if it has one; raise ``RunError`` if it is damaged."""
    stored = integrity.read_document(run.folder / _FILE, run.key)
    return stored.value if stored else None


def are_outdated(run: Run, data: tasks.Data) -> bool:
    """Return whether a run has stored other names or scales than some data have.

    Scaled data do not show a change of units, nor numbered clients one of names.
    """
    names = [*map(str, _owners.for_json(_owners.names_of(data)))]
    if any(names and stored != names for stored in client_results.names(run)):
        return True
    then = integrity.glance(run.folder / _FILE)
    now = encoding_of(data) or {}
    return not all(_are_equal(key, then, now) for key in then.keys() & now.keys())


def _are_equal(key: str, then: Encoding, now: Encoding) -> bool:
    old: Any = np.asarray(then[key])
    new: Any = np.asarray(now[key])
    if old.shape != new.shape or old.dtype.kind != "f" or new.dtype.kind != "f":
        return np.array_equal(old, new)
    unit = np.asarray(now["label_scale" if key.startswith("label") else "scale"])
    return bool((abs(old - new) <= _ROUNDING * unit + 1e-12 * abs(new)).all())
