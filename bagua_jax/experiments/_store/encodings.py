"""``table.json``: the scaling and the names of a table, which a prediction needs."""

from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments.tasks._table_features import Encoding, encoding_of

_FILE = "table.json"


def record(run: Run, data: tasks.Data) -> None:
    """Store the encoding of a run's data, if they are a table or images."""
    if encoding := encoding_of(data):
        integrity.write_document(run.folder / _FILE, encoding, run.key)


def read(run: Run) -> Encoding | None:
    """Return a run's encoding, if it has one; raise ``RunError`` if it is damaged."""
    stored = integrity.read_document(run.folder / _FILE, run.key)
    return stored.value if stored else None
