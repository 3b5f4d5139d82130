"""``clients.json``: the final model's result on each client's own test samples."""

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments.tasks._scores import ByClient

_FILE = "clients.json"

Results = dict[str | int | float, float | None]


def record(run: Run, by_client: ByClient) -> None:
    """Store the results of the last evaluation, if its test samples have clients."""
    if columns := by_client.newest():
        integrity.write_document(run.folder / _FILE, columns, run.key)


def read(run: Run) -> dict[str, Results]:
    """Return a run's results by metric; raise ``RunError`` if they are damaged."""
    stored = integrity.read_document(run.folder / _FILE, run.key)
    columns = dict(stored.value) if stored else {}
    clients = columns.pop("clients", [])
    return {name: dict(zip(clients, x, strict=True)) for name, x in columns.items()}
