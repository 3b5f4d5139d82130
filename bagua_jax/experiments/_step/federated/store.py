"""The state of clients between their rounds, on the host."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building
from bagua_jax.experiments._step import devices
from bagua_jax.experiments._step.federated.parts import Part, Tree, is_key
from bagua_jax.experiments._step.federated.roles import Leaf, Role, Roles


class Store:
    """The leaves of every client that has had a turn, by their paths.

    Args:
        roles: the leaves of the state.
        initial: a train state before the first step.
        weights: [n], the weight of each client in the means over all.
    """

    def __init__(self, roles: Roles, initial: Tree, weights: np.ndarray):
        self._roles = roles
        self._shares = weights / weights.sum()
        self._blank: dict[str, np.ndarray] = {}
        self._generators = {}  # of the leaves that are keys
        for leaf, x in zip(roles.leaves, jax.tree.leaves(initial), strict=True):
            if leaf.role is Role.CLIENT:
                values = _to_host(x)
                self._blank[leaf.path] = np.array(values[0] if leaf.rows else values)
                if is_key(x):
                    self._generators[leaf.path] = jax.random.key_impl(x)
        # The system gives these arrays memory only where they are written.
        self._rows = {
            path: np.empty((most_clients(roles.run), *x.shape), x.dtype)
            for path, x in self._blank.items()
        }
        self._places: dict[int, int] = {}  # the row of each client
        self._means = {
            leaf.mean_of: self._blank[leaf.mean_of].astype(float)
            for leaf in roles.leaves
            if leaf.mean_of
        }

    def _of(self, client: int, path: str) -> np.ndarray:
        place = self._places.get(client)
        return self._blank[path] if place is None else self._rows[path][place]

    @property
    def clients(self) -> np.ndarray:
        """The clients that have had a turn."""
        return np.array([*self._places], np.int32)

    def get(self, clients: int | np.ndarray, leaves: Tree = None) -> Part:
        """Return the leaves of one client, or the stacked leaves of several.

        ``leaves`` is a part of the roles' tree, if only that is needed.
        """

        def read(leaf: Leaf) -> ArrayLike | None:
            if leaf.role is not Role.CLIENT:
                return None
            x = np.array([self._of(client, leaf.path) for client in np.ravel(clients)])
            x = x.reshape(np.shape(clients) + x.shape[1:])
            if leaf.path in self._generators:
                return jax.random.wrap_key_data(
                    jnp.asarray(x), impl=self._generators[leaf.path]
                )
            return x

        return jax.tree.map(read, leaves or self._roles.tree)

    def put(self, clients: np.ndarray, state: Part) -> Part:
        """Store the stacked leaves of clients; return the server's means of all."""
        leaves = jax.tree.leaves(self._roles.having(Role.CLIENT, state))
        new = dict(zip(self._blank, map(_to_host, leaves), strict=True))
        for k, client in enumerate(clients.tolist()):
            for path, mean in self._means.items():
                old = self._of(client, path)
                change = new[path][k].astype(float) - old.astype(float)
                mean += self._shares[client] * change
            place = self._places.setdefault(client, len(self._places))
            for path, rows in self._rows.items():
                rows[place] = new[path][k]
        return self._roles.map(
            lambda x: x.mean_of and self._means[x.mean_of].astype(x.like.dtype)
        )

    def contents(self) -> dict[str, Tree]:
        """Return all that a checkpoint needs, as views of the store's own arrays."""
        return {
            "ids": self.clients,
            "rows": {path: x[: len(self._places)] for path, x in self._rows.items()},
            "initial": self._blank,
            "means": self._means,
        }

    def load(self, read: Callable[[str], np.ndarray]) -> None:
        """Restore :meth:`contents`; ``read`` returns an array by its path in them."""
        self._places = {x: k for k, x in enumerate(read("['ids']").tolist())}
        for path, view in jax.tree.leaves_with_path(self.contents() | {"ids": None}):
            if view.size:
                view[...] = read(jax.tree_util.keystr(path)).view(view.dtype)


def _to_host(x: jax.Array) -> np.ndarray:
    return devices.to_host(jax.random.key_data(x) if is_key(x) else x)


def most_clients(run: Run) -> int:
    """Return how many clients can have had a turn when a run ends."""
    return min(run.workers, run.taking * -(-run.steps // building.period(run)))
