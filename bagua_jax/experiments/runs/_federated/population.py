"""All clients of a run: their state between rounds, and in checkpoints."""

import collections
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.experiments.config import catalog
from bagua_jax.experiments.runs._federated import rounds
from bagua_jax.experiments.runs._federated.roles import (
    Leaf,
    Role,
    Roles,
    RoundState,
    is_key,
)
from bagua_jax.experiments.runs._federated.store import Store, require_room
from bagua_jax.experiments.runs._files.migrations import Writer
from bagua_jax.experiments.runs._training.step import model_state
from bagua_jax.experiments.runs._training.stepping import Source
from bagua_jax.saving import from_arrays, to_arrays


class _Checkpoint(NamedTuple):
    """A train state with one row of the server's leaves; inside a round, with m."""

    params: Any
    opt_state: Any
    task: Any = None
    server: Any = None  # as in RoundState, only inside a round
    clients: Any = None  # the contents of the store


class Population:
    """The clients of one run.

    Args:
        roles: the leaves of the run's state.
        source: its batches and cohorts.

    Attributes:
        weights: [n], each client's weight in the server's mean.
        store: the clients' state, after :meth:`begin`; ``None`` if it is on the device.
    """

    def __init__(self, roles: Roles, source: Source):
        require_room(roles)
        self.roles, self.source, run = roles, source, roles.run
        by_size = run.local_epochs and run.weighting != "equal"
        self.weights = source.feed.sizes if by_size else np.ones(run.workers)
        self.store: Store | None = None

    def begin(self, state: RoundState) -> None:
        """Give all clients the leaves of a state before its first step."""
        if self.roles.is_hosted:
            self.store = Store(self.roles, jax.tree.leaves(state.cohort), self.weights)

    def take(
        self, steps: Any, state: RoundState, step: int, most: int
    ) -> tuple[RoundState, Sequence[Any]]:
        """Call ``steps.take`` within a round, whose cohort is loaded and stored."""
        assert self.store is not None
        who, position = self.source.cohort(step)
        left = catalog._period(self.roles.run) - position
        if not position:
            state = self._replaced(state, self.store.get(who))
        state, reports = steps.take(state, step, min(most, left))
        if len(reports) == left:
            means = self.store.put(who, jax.tree.leaves(state.cohort))
            state = self._replaced(state, means)
        return state, reports

    def _replaced(self, state: RoundState, new: Mapping[int, Any]) -> RoundState:
        leaves = jax.tree.leaves(state.cohort)
        for i, x in new.items():
            leaves[i] = jnp.broadcast_to(x, leaves[i].shape)
        return state._replace(cohort=self.roles.structure.unflatten(leaves))

    def _is_left_out(self, leaf: Leaf, step: int) -> bool:
        is_stored = self.roles.is_hosted and not self.source.cohort(step)[1]
        return leaf.role is Role.RESET or (leaf.role is Role.CLIENT and is_stored)

    def to_checkpoint(self, state: RoundState, step: int) -> Any:
        """Return the tree to save after a step."""
        _, position = self.source.cohort(step)

        def kept(leaf: Leaf, x: Any) -> Any:
            if leaf.role in (Role.SERVER, Role.AVERAGED) and leaf.rows and not position:
                return x[:1]
            return None if self._is_left_out(leaf, step) else x

        leaves = map(kept, self.roles.leaves, jax.tree.leaves(state.cohort))
        return _Checkpoint(*self.roles.structure.unflatten(leaves))._replace(
            server=state.server if position else None,
            clients=self.store and self.store.contents(),
        )

    def from_checkpoint(
        self,
        arrays: Mapping[str, np.ndarray],
        step: int,
        like: RoundState,
        writer: Writer,
    ) -> RoundState:
        """Restore the state and the store from the arrays of a checkpoint.

        Raises:
            ValueError: if they belong to another state.
        """
        left, roles = dict(arrays), self.roles

        def read(path: str) -> np.ndarray:
            if path not in left:
                raise ValueError(f"it has no {path}")
            return left.pop(path)

        if self.store and ".clients['ids']" in left:
            self.store.load(lambda path: read(f".clients{path}"))
        elif writer.is_before_0_7:
            self._migrate(left, step)
        found: dict[str, Any] = to_arrays(like.cohort)
        for leaf in roles.leaves:
            if leaf.path not in found or self._is_left_out(leaf, step):
                left.pop(leaf.path, None)
            elif leaf.is_counter and leaf.path not in left:  # of a new schedule
                found[leaf.path] = np.int32(self.source.counter + step)
            else:
                x = read(leaf.path)
                is_once = leaf.rows and x.shape[:1] == (1,)
                found[leaf.path] = x.repeat(leaf.rows, 0) if is_once else x
        cohort = from_arrays(found, like.cohort)
        state = roles.between_rounds(jax.tree.leaves(cohort))
        if self.source.cohort(step)[1]:
            server = {path: read(f".server{path}") for path in to_arrays(like.server)}
            state = RoundState(cohort, from_arrays(server, like.server))
        for path, x in left.items():
            if x.ndim:  # but not the counter of a former schedule
                raise ValueError(f"{path} is there, and not here")
        return jax.tree.map(jnp.array, state)

    # --- checkpoints of version 0.6, in which every leaf has n rows or none ---

    def _has_all_rows(self, leaf: Leaf, x: np.ndarray) -> bool:
        has_rows = x.ndim > leaf.like.ndim + is_key(leaf.like)
        return has_rows and len(x) == self.roles.run.workers

    def _migrate(self, arrays: dict[str, Any], step: int) -> None:
        roles, source, n = self.roles, self.source, self.roles.run.workers
        who, position = source.cohort(step - 1)[0], source.cohort(step)[1]
        absent = np.setdiff1d(np.arange(n), who)[0]
        taken = np.zeros(n, np.int32)  # steps of each client
        for earlier in range(-source.counter, step):
            taken[source.cohort(earlier)[0]] += 1
        server, tables = (
            [],
            collections.defaultdict(lambda: np.zeros((n, 1))),
        )  # if empty
        for i, leaf in enumerate(roles.leaves):
            x: Any = arrays.get(leaf.path)
            server.append(x)
            if x is None or not leaf.rows:
                continue
            if not self._has_all_rows(
                leaf, x
            ):  # an optimizer's, such as Adam's counter
                is_count = x.dtype.kind == "i" and not x.ndim
                x = (
                    x - (source.counter + step) + taken
                    if is_count
                    else x[None].repeat(n, 0)
                )
            if leaf.role is Role.CLIENT:
                tables[i] = x[taken > 0]
                x = x[who] if self.store else x
            elif leaf.role is Role.AVERAGED:
                server[i] = np.asarray(rounds.average(jnp.asarray(x[who])))
                x = x[who] if position else server[i][None]
            else:
                server[i] = x[absent]
                x = x[: len(who)] if leaf.role is Role.PARTS else x[who]
            arrays[leaf.path] = x
        if self.store:
            self.store.put(np.flatnonzero(taken), tables)
        if position:
            own = roles.structure.unflatten(server)
            model = own.params, model_state(own)
            arrays |= to_arrays(_Checkpoint(None, None, server=model))
