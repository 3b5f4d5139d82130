"""All clients of a run: their state between rounds, and in checkpoints."""

import functools
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from bagua_jax._internal.old_versions import factors
from bagua_jax._internal.old_versions.runs import checkpoints
from bagua_jax.experiments._step import devices, own_models, stepping
from bagua_jax.experiments._step.federated.agreement import average
from bagua_jax.experiments._step.federated.parts import Tree, is_key, placed
from bagua_jax.experiments._step.federated.roles import Leaf, Role, Roles, RoundState
from bagua_jax.experiments._step.federated.store import Store
from bagua_jax.experiments._step.step import model_state
from bagua_jax.experiments._store.checkpoint import Arrays
from bagua_jax.saving import from_arrays, to_arrays


class _Checkpoint(NamedTuple):
    """A train state with one row of the server's leaves; inside a round, with m."""

    params: Tree
    opt_state: Tree
    task: Tree = None
    server: Tree = None  # as in RoundState, only inside a round
    clients: Tree = None  # the contents of the store
    versions: Tree = None  # as in RoundState


class Population:
    """The clients of one run.

    Attributes:
        roles: the leaves of the run's state.
        source: its batches and cohorts.
        store: the clients' state, after :meth:`begin`; ``None`` if it is on the device.
    """

    def __init__(self, roles: Roles, source: stepping.Source):
        self.roles = roles
        self.source = source
        self.store: Store | None = None

    def begin(self, state: RoundState) -> None:
        """Give all clients the leaves of a state before its first step."""
        if self.roles.is_hosted:
            sizes = self.source.feed.sizes
            weights = sizes if self.roles.run._is_by_size else np.ones(len(sizes))
            self.store = Store(self.roles, state.cohort, weights)

    def model(self, state: RoundState) -> tuple[Tree, Tree]:
        """Return the server's parameters and model state, each with one row."""
        return jax.tree.map(lambda x: x[None], self.roles.model(state))

    def own_models(self, state: RoundState) -> own_models.Models:
        """Return the clients' models, as the last whole round has left them."""
        assert self.store is not None
        leaves = self.roles.tree.params, model_state(self.roles.tree)
        shared = jax.tree.map(devices.to_host, self.roles.model(state))
        own = functools.partial(self.store.get, leaves=leaves)
        return own_models.Models(shared, own, self.store.clients)

    def _is_left_out(self, leaf: Leaf, position: int) -> bool:
        is_stored = leaf.role is Role.CLIENT and self.roles.is_hosted
        return not position and (is_stored or leaf.role is Role.RESET)

    def to_checkpoint(self, state: RoundState, step: int) -> Tree:
        """Return the tree to save after a step."""
        position = self.source.position(step)

        def kept(leaf: Leaf, x: jax.Array) -> jax.Array | None:
            if leaf.role in (Role.SERVER, Role.AVERAGED) and leaf.rows and not position:
                return jax.block_until_ready(x[:1])  # one collective at a time
            return None if self._is_left_out(leaf, position) else x

        return _Checkpoint(*self.roles.map(kept, state.cohort))._replace(
            server=state.server if position else None,
            clients=self.store and self.store.contents(),
            versions=state.versions,
        )

    def _from_rows_for_all(self, arrays: Arrays, step: int) -> Arrays:
        """Return the arrays of the cohort, and put the clients' rows into the store."""
        roles, source = self.roles, self.source
        leaves = [
            checkpoints.Leaf(
                x.path, x.role.name, x.like.ndim + is_key(x.like), x.is_param
            )
            for x in roles.leaves
            if x.rows
        ]
        arrays, seen, rows_of = checkpoints.of_cohort(
            arrays,
            leaves,
            (source.cohort(earlier)[0] for earlier in range(-source.counter, step)),
            clients=roles.run.workers,
            is_inside_a_round=bool(source.cohort(step)[1]),
            is_hosted=bool(self.store),
            average=lambda rows: average(jnp.asarray(rows)),
        )
        if self.store:
            own = roles.having(Role.CLIENT, roles.tree)
            self.store.put(seen, jax.tree.map(lambda leaf: rows_of(leaf.path), own))
        return arrays

    def from_checkpoint(
        self, arrays: Arrays, step: int, like: RoundState, checkpoint: Path
    ) -> RoundState:
        """Restore the state and the store from the arrays of a checkpoint.

        Raises:
            ValueError: if they belong to another state.
        """
        roles = self.roles
        position = self.source.position(step)
        unread = dict(arrays)

        def read(path: str) -> np.ndarray:
            if path not in unread:
                raise ValueError(f"it has no {path}")
            return unread.pop(path)

        if checkpoints.has_rows_for_all(
            checkpoint, needs_server=roles.run._needs_server
        ):
            unread = self._from_rows_for_all(arrays, step)
        elif self.store:
            self.store.load(lambda path: read(f".clients{path}"))
        values: dict[str, ArrayLike] = {**to_arrays(like.cohort)}
        unread = factors.recut(unread, values)
        for leaf in roles.leaves:
            if leaf.path not in values:  # it has no elements
                continue
            if self._is_left_out(leaf, position):
                unread.pop(leaf.path, None)
                values[leaf.path] = devices.to_host(values[leaf.path])
            elif leaf.is_counter and leaf.path not in unread:  # of a new schedule
                values[leaf.path] = np.int32(self.source.counter + step)
            else:
                x = read(leaf.path)
                is_once = leaf.rows and x.shape[:1] == (1,)
                values[leaf.path] = x.repeat(leaf.rows, 0) if is_once else x
        state = roles.between_rounds(from_arrays(values, like.cohort))
        if position:
            server = {path: read(f".server{path}") for path in to_arrays(like.server)}
            state = state._replace(server=from_arrays(server, like.server))
        if like.versions is not None:
            kept = {path: read(f".versions{path}") for path in to_arrays(like.versions)}
            state = state._replace(versions=from_arrays(kept, like.versions))
        for path, x in unread.items():
            if x.ndim:  # but not the counter of a former schedule
                raise ValueError(f"{path} is there, and not here")
        return jax.tree.map(placed, state, like)
