"""Rounds in which all clients of a cohort take equally many steps.

A step runs the unchanged algorithm on an axis of m workers. So every mean is over the
cohort, and absent clients compute and send nothing.
"""

import dataclasses
import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, branches
from bagua_jax.experiments._setup import building
from bagua_jax.experiments._step.federated import old_models
from bagua_jax.experiments._step.federated.agreement import average, find_unequal
from bagua_jax.experiments._step.federated.parts import Tree, pick
from bagua_jax.experiments._step.federated.roles import Leaf, Role, Roles, RoundState
from bagua_jax.experiments._step.needs import AXIS
from bagua_jax.experiments._step.step import Turn
from bagua_jax.experiments.config.messages import RunError


@dataclasses.dataclass(frozen=True)
class Lockstep:
    """Maps the functions of a worker over a cohort; see ``program.Cohorts``."""

    roles: Roles

    def init(
        self, workers: Workers, init: Callable[..., Tree]
    ) -> Callable[..., RoundState]:
        """Return the jitted function that makes the first state of a run."""
        mapped = workers.spmd(init, in_specs=P())
        return jax.jit(
            lambda *args: self.roles.arrange(mapped(*args))._replace(
                versions=old_models.empty(self.roles.run, self.roles.server_params)
            ),
            out_shardings=self._shardings(workers)[0],
        )

    def step(
        self, workers: Workers, step: Callable[..., Tree], *more: P
    ) -> Callable[..., tuple[RoundState, jax.Array]]:
        """Map ``(train state, batch, *more) -> train state, report`` over a cohort."""
        roles = self.roles
        mapped = workers.spmd(
            step, in_specs=(self._specs(workers), workers.spec, *more)
        )

        def cohort_step(state: RoundState, turn: Turn, *more: Tree):
            def load(leaf: Leaf, x: jax.Array) -> jax.Array:
                return x[turn.who] if leaf.rows > workers.num_workers else x

            def store(leaf: Leaf, old: jax.Array, new: jax.Array) -> jax.Array:
                if leaf.rows > workers.num_workers:  # a table of all clients
                    return old.at[turn.who].set(new)
                if new.ndim > old.ndim and leaf.path in roles.unread:
                    return new[0]
                if new.ndim > old.ndim:
                    raise RunError(
                        f"a step of {roles.run.algorithm.name} may leave {leaf.path} "
                        "different on its clients. Mark it with worker_local in init. "
                        "If it is the server's, also name it in Sampling(server=...)."
                    )
                return jnp.broadcast_to(new, old.shape)

            if (kept := state.versions) is not None:
                newest, _ = roles.model(state)
                kept = old_models.with_newest(
                    kept, newest, turn.batch.facts.job.target[0]
                )
                facts = old_models.with_lag(kept, newest, turn.batch.facts)
                turn = turn._replace(batch=turn.batch._replace(facts=facts))
                state = state._replace(versions=None)
            cohort, numbers = mapped(roles.map(load, state.cohort), turn.batch, *more)
            state = state._replace(cohort=roles.map(store, state.cohort, cohort))
            weights = turn.batch.facts.weight if roles.run._is_by_size else None
            end = functools.partial(self._end_round, weights)
            state = branches.update_every(turn.is_last, roles.period, end, state)
            return state._replace(versions=kept), numbers

        if workers.mesh is None:
            return jax.jit(cohort_step)
        return jax.jit(
            cohort_step, out_shardings=self._shardings(workers), donate_argnums=0
        )

    def _end_round(self, weights: jax.Array | None, state: RoundState) -> RoundState:
        roles = self.roles
        paths = [leaf.path for leaf in roles.leaves]
        arrays = dict(zip(paths, jax.tree.leaves(state.cohort), strict=True))

        def renewed(leaf: Leaf, x: jax.Array) -> jax.Array:
            new = x
            if leaf.mean_of and not roles.is_hosted:
                new = jnp.average(arrays[leaf.mean_of], 0, weights).astype(x.dtype)
            elif leaf.role is Role.AVERAGED:
                new = average(x, weights, building.aggregator_of(roles.run))
            elif leaf.role is Role.SERVER and leaf.rows:
                new = x[0]
            return jnp.broadcast_to(new, x.shape)

        # The types prove that leaves without rows are equal.
        has_rows = roles.map(lambda leaf: leaf.role is Role.SERVER and leaf.rows > 0)
        unequal = jax.vmap(
            functools.partial(find_unequal, roles),
            axis_name=AXIS,
            axis_size=roles.run.taking,
        )(pick(has_rows, state.cohort))
        first = jnp.where(state.unequal, state.unequal, unequal[0])
        return roles.between_rounds(roles.map(renewed, state.cohort))._replace(
            unequal=first
        )

    def _specs(self, workers: Workers) -> Tree:
        return self.roles.map(lambda leaf: workers.spec if leaf.rows else P())

    def _shardings(self, workers: Workers) -> Tree:
        """Return the shardings of the state and of the reports."""
        if workers.mesh is None:
            return None, None
        whole: Tree = P()
        specs = RoundState(self._specs(workers), whole, whole), workers.spec
        return jax.tree.map(functools.partial(NamedSharding, workers.mesh), specs)
