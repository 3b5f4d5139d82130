"""The state of clients between their rounds, on the host."""

import contextlib
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from bagua_jax.experiments.config import catalog
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs._federated.roles import Role, Roles, is_key


class Store:
    """The leaves of every client that has had a turn, by their index in the state.

    Args:
        roles: the leaves of the state.
        initial: the leaves of a state before the first step.
        weights: [n], the weight of each client in the means over all.
    """

    def __init__(self, roles: Roles, initial: list[Any], weights: np.ndarray):
        self._roles, self._weights = roles, weights / weights.sum()
        self._blank, self._generators = {}, {}
        for i in roles.having(Role.CLIENT):
            x = _to_host(initial[i])
            self._blank[i] = np.array(x[0] if roles.leaves[i].rows else x)
            if is_key(initial[i]):
                self._generators[i] = jax.random.key_impl(initial[i])
        # The system gives these arrays memory only where they are written.
        self._rows = {
            i: np.empty((most_clients(roles), *x.shape), x.dtype)
            for i, x in self._blank.items()
        }
        self._places: dict[int, int] = {}  # the row of each client
        self._means = {i: self._blank[i].astype(float) for i in roles.means.values()}

    def _of(self, client: int, i: int) -> np.ndarray:
        place = self._places.get(client)
        return self._blank[i] if place is None else self._rows[i][place]

    def get(self, clients: Any) -> dict[int, jax.Array]:
        """Return the leaves of one client, or the stacked leaves of several."""
        found = {}
        for i, blank in self._blank.items():
            x = np.array([self._of(client, i) for client in np.ravel(clients)])
            found[i] = jax.device_put(x.reshape(np.shape(clients) + blank.shape))
        for i, generator in self._generators.items():
            found[i] = jax.random.wrap_key_data(found[i], impl=generator)
        return found

    def put(self, clients: np.ndarray, leaves: Any) -> dict[int, np.ndarray]:
        """Store the stacked leaves of clients; return the server's means of all."""
        new = {i: _to_host(leaves[i]) for i in self._blank}
        for k, client in enumerate(clients.tolist()):
            for i, mean in self._means.items():
                change = new[i][k].astype(float) - self._of(client, i).astype(float)
                mean += self._weights[client] * change
            place = self._places.setdefault(client, len(self._places))
            for i, rows in self._rows.items():
                rows[place] = new[i][k]
        return {
            i: self._means[each].astype(self._roles.leaves[i].like.dtype)
            for i, each in self._roles.means.items()
        }

    def contents(self) -> dict[str, Any]:
        """Return all that a checkpoint needs, as views of the store's own arrays."""

        def by_path(arrays: Mapping[int, np.ndarray]) -> dict[str, np.ndarray]:
            return {self._roles.leaves[i].path: x for i, x in arrays.items()}

        count = len(self._places)
        return {
            "ids": np.array([*self._places], np.int32),
            "rows": by_path({i: x[:count] for i, x in self._rows.items()}),
            "initial": by_path(self._blank),
            "means": by_path(self._means),
        }

    def load(self, read: Callable[[str], np.ndarray]) -> None:
        """Restore :meth:`contents`; ``read`` returns an array by its path in them."""
        self._places = {x: k for k, x in enumerate(read("['ids']").tolist())}
        for path, view in jax.tree.leaves_with_path(self.contents() | {"ids": None}):
            if view.size:
                view[...] = read(jax.tree_util.keystr(path)).view(view.dtype)


def _to_host(x: Any) -> np.ndarray:
    return np.asarray(jax.random.key_data(x) if is_key(x) else x)


def most_clients(roles: Roles) -> int:
    """Return how many clients can have had a turn when a run ends."""
    run = roles.run
    return min(run.workers, run.taking * -(-run.steps // catalog._period(run)))


def require_room(roles: Roles) -> None:
    """Refuse a run whose clients' state cannot fit into this machine's memory."""
    run, each, count = roles.run, roles.client_bytes, most_clients(roles)
    if 2 * each * count > (memory := _memory_bytes()):
        raise ConfigError(
            f"algorithms.{run.label}: each client keeps {each / 1e6:,.3f} MB between "
            f"its rounds, so up to {count:,} clients need {each * count / 1e9:,.1f} GB "
            f"of memory, and twice that to resume. This machine has {memory / 1e9:,.1f}"
            " GB. Use fewer workers or rounds, or clients without state, such as "
            "local_sgd with local_epochs."
        )


def _memory_bytes() -> int:
    """Return the memory of this machine, or that of its container."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    with contextlib.suppress(OSError, ValueError):
        return min(memory, int(Path("/sys/fs/cgroup/memory.max").read_text()))
    return memory
