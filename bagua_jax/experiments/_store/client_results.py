"""The final results by client, and the workers that have the clients' own models.

``clients.json`` has the result on each client's own test samples. If clients have their
own models, ``holders.json`` names the worker of each.
"""

from collections.abc import Mapping

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments.config.messages import AGAIN, RunError
from bagua_jax.experiments.tasks._owners import Name
from bagua_jax.experiments.tasks._scores import ByClient

_FILE = "clients.json"
_HOLDERS = "holders.json"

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


def record_holders(run: Run, holders: Mapping[Name, int]) -> None:
    """Store each client's worker; it is negative for a client without training rows."""
    columns = {"clients": [*holders], "workers": [*holders.values()]}
    integrity.write_document(run.folder / _HOLDERS, columns, run.key)


def read_holders(run: Run) -> dict[Name, int]:
    """Return the argument of :func:`record_holders`; ``RunError`` if it is damaged."""
    stored = integrity.read_document(run.folder / _HOLDERS, run.key)
    if stored is None:
        raise RunError(f"{run.folder / _HOLDERS} is missing. {AGAIN}")
    return dict(zip(stored.value["clients"], stored.value["workers"], strict=True))


def names(run: Run) -> list[list[str]]:
    """Return each list of the task's clients that a run has stored, as texts."""
    tested = integrity.glance(run.folder / _FILE).get("clients")
    holders = integrity.glance(run.folder / _HOLDERS)
    held = holders.get("clients")
    are_workers = held == holders.get("workers")  # numbered, and not the task's
    return [[*map(str, x)] for x in (tested, not are_workers and held) if x]
